//! Waits for a node that has just been started.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use conclave_config::NodeConfig;
use conclave_status::{CauseCode, ClusterStatus, NodeStatus, Severity};

use super::systemd;
use crate::cluster::fetch_status;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const READY_TIMEOUT: Duration = Duration::from_secs(300);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
const VIRTUAL_IP_TIMEOUT: Duration = Duration::from_secs(60);
/// The causes that a node has while it starts its servers and copies the data.
const STARTUP_CAUSES: [CauseCode; 12] = [
    CauseCode::NodeStarting,
    CauseCode::NodeMarkedDown,
    CauseCode::MembershipChange,
    CauseCode::ReplicationChange,
    CauseCode::StandbyNotStreaming,
    CauseCode::ReplicationLag,
    CauseCode::PostgresUnhealthy,
    CauseCode::FilesMissing,
    CauseCode::BrokerUnavailable,
    CauseCode::ConsumerDisconnected,
    CauseCode::MetricsUnavailable,
    CauseCode::ComponentUnhealthy,
];

/// Waits until this node serves requests.
pub(super) async fn until_ready(config: &NodeConfig) -> Result<()> {
    let is_ready = |status: &ClusterStatus| !status.minority && status.own_report().is_some_and(|own| own.ready);
    match poll(config, READY_TIMEOUT, is_ready).await? {
        Some(reason) => bail!("timed out waiting for this node ({reason}): run this command again to keep waiting"),
        None => Ok(()),
    }
}

/// Waits for this node's servers, and for its place in the quorum. A timeout is no error, because a node also works
/// without an optional server, or while it copies a large database. The summary lists the remaining causes.
pub(super) async fn until_settled(config: &NodeConfig) -> Result<()> {
    let is_settled = |status: &ClusterStatus| is_settled(status, &config.node.name);
    poll(config, SETTLE_TIMEOUT, is_settled).await.map(drop)
}

/// Returns whether more time cannot improve the status. The other nodes' faults are not this command's business.
fn is_settled(status: &ClusterStatus, name: &str) -> bool {
    let mut own_causes = status.node(name).into_iter().flat_map(|node| &node.causes);
    if own_causes.any(|cause| STARTUP_CAUSES.contains(&cause.code)) {
        return false;
    }
    let is_healthy = |node: &NodeStatus| node.causes.iter().all(|cause| cause.severity == Severity::Warning);
    let expects_redundancy = status.nodes.len() >= 3 && status.nodes.iter().all(is_healthy);
    let lacks_redundancy = status.causes.iter().any(|cause| cause.code == CauseCode::NoRedundancy);
    !(expects_redundancy && lacks_redundancy)
}

/// Waits until a node has the virtual IP.
pub(super) async fn until_held(config: &NodeConfig, address: IpAddr) -> Result<()> {
    let is_held = |status: &ClusterStatus| {
        let current = status.virtual_ip.as_ref();
        current.is_some_and(|current| current.address == address && current.holder.is_some())
    };
    match poll(config, VIRTUAL_IP_TIMEOUT, is_held).await? {
        Some(reason) => bail!("timed out waiting for a node to take {address} ({reason})"),
        None => Ok(()),
    }
}

/// Returns `None` once the condition holds, and a description of the last status after the timeout.
async fn poll(
    config: &NodeConfig,
    timeout: Duration,
    condition: impl Fn(&ClusterStatus) -> bool,
) -> Result<Option<String>> {
    let started = Instant::now();
    loop {
        let reason = match fetch_status(config).await {
            Ok(status) if condition(&status) => return Ok(None),
            Ok(status) => {
                let causes = status
                    .causes
                    .iter()
                    .map(|cause| format!("{}: {}", cause.what, cause.why));
                causes.collect::<Vec<_>>().join("; ")
            }
            Err(error) => {
                systemd::check_manager_runs()?;
                format!("{error:#}")
            }
        };
        if started.elapsed() >= timeout {
            return Ok(Some(reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use conclave_status::{Cause, example};

    use super::*;

    #[test]
    fn setup_waits_for_its_own_start_and_not_for_a_degraded_cluster() {
        for (node, code, expected) in [
            (None, CauseCode::NoRedundancy, false),
            (Some(0), CauseCode::StandbyNotStreaming, false),
            (Some(0), CauseCode::BrokerUnavailable, false),
            (Some(0), CauseCode::DiskLow, true),
            (Some(0), CauseCode::NetworkLink, true),
            (Some(1), CauseCode::StandbyNotStreaming, true),
            (Some(1), CauseCode::NodeUnreachable, true),
        ] {
            let mut status = example::assessed(3, |_, _| ());
            assert!(is_settled(&status, "node1"));
            let cause = |code| Cause::new(code, "subject", "reason", None);
            status.causes.push(cause(CauseCode::NoRedundancy));
            if let Some(index) = node {
                status.nodes[index].causes.push(cause(code));
            }
            assert_eq!(is_settled(&status, "node1"), expected, "{code:?} on {node:?}");
        }
    }
}
