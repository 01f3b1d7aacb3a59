//! The steps that other commands take for the virtual IP.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_cluster_state::ClusterState;
use conclave_config::NodeConfig;
use conclave_consensus::AdminClient;
use conclave_status::details::Eligibility;
use conclave_status::{Cause, CauseCode, Reachability};
use conclave_virtual_ip::VirtualIpError;

use super::fetch_status;

/// The leader forces a move well before this timeout.
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Fails if `address` does not fit this node's network, or if a machine uses it.
pub(super) fn check_unused(config: &NodeConfig, address: IpAddr) -> Result<()> {
    if config.virtual_ip.never_hold {
        return Ok(());
    }
    match conclave_virtual_ip::check_unused(address, config.virtual_ip.interface.as_deref()) {
        Err(VirtualIpError::NotPermitted) => {
            eprintln!("this account cannot probe {address}; the managers will, so check `conclave status`");
            Ok(())
        }
        result => Ok(result?),
    }
}

/// Checks a new virtual IP before it is stored.
pub(super) fn check_change(before: &NodeConfig, after: &NodeConfig, state: &ClusterState) -> Result<()> {
    match after.virtual_ip.address {
        Some(address) if before.virtual_ip.address != Some(address) => {
            check_unused(after, address).context("virtual_ip.address")?;
            for node in state.nodes().values() {
                check_not_member(address, &node.name, &node.address)?;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Fails if `address` is that of the member at `host`. A member that is down does not respond to a probe.
fn check_not_member(address: IpAddr, name: &str, host: &str) -> Result<()> {
    let resolved = conclave_net::resolve_uncached(host);
    let addresses = resolved.unwrap_or_else(|_| conclave_net::last_known_addresses(host));
    ensure!(
        !addresses.contains(&address),
        "virtual_ip.address: {address} is the address of {name}: choose an unused address"
    );
    Ok(())
}

/// Lets the cluster try the virtual IP on every node again, and expect only the ports that respond from now on.
pub(super) async fn forget_failures(config: &NodeConfig, admin: &AdminClient) -> Result<()> {
    if config.virtual_ip.address.is_none() {
        return Ok(());
    }
    let status = fetch_status(config).await?;
    let is_forgotten = |cause: &Cause| {
        matches!(
            cause.code,
            CauseCode::VirtualIpAvoidsNode | CauseCode::VirtualIpImpaired | CauseCode::VirtualIpUnconfirmed
        )
    };
    if status.causes.iter().any(is_forgotten) {
        admin.propose(Reachability::SETTING.clear()).await?;
    }
    Ok(())
}

/// Waits until the virtual IP has left a node that is drained or leaving, unless no other node is ready to take it.
pub(super) async fn wait_until_moved_from(config: &NodeConfig, name: &str) -> Result<()> {
    if config.virtual_ip.address.is_none() {
        return Ok(());
    }
    let started = Instant::now();
    loop {
        let status = fetch_status(config).await?;
        let others = status.reports().filter(|report| report.name != name);
        let is_avoided = |other: &str| {
            let mut causes = status.causes.iter();
            causes.any(|cause| cause.code == CauseCode::VirtualIpAvoidsNode && cause.subject() == other)
        };
        let others = others.filter(|report| !is_avoided(&report.name));
        let others: Vec<_> = others.filter_map(|report| report.virtual_ip()).collect();
        let has_moved = others.iter().any(|other| other.held_in_epoch.is_some());
        if has_moved || others.iter().all(|other| other.eligibility >= Eligibility::Drained) {
            return Ok(());
        }
        ensure!(
            started.elapsed() < MOVE_TIMEOUT,
            "timed out waiting for the virtual IP to leave {name}: see `conclave status`"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::check_not_member;

    #[test]
    fn member_address_cannot_be_the_virtual_ip() {
        for (address, host, is_accepted) in [
            ("192.0.2.10", "192.0.2.12", true),
            ("192.0.2.12", "192.0.2.12", false),
            ("2001:db8::12", "2001:DB8:0::12", false),
            ("127.0.0.1", "localhost", false),
        ] {
            let result = check_not_member(address.parse().unwrap(), "node2", host);
            assert_eq!(result.is_ok(), is_accepted, "{address} and {host}");
        }
    }
}
