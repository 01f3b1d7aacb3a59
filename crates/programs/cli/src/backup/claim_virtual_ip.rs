//! The part of `conclave backup claim` that concerns the virtual IP.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use conclave_config::NodeConfig;
use conclave_runtime::FailureTimeout;
use conclave_status::details::Eligibility;
use conclave_status::{Cause, CauseCode, ClusterStatus, NodeReport, VirtualIpStatus};
use serde_json::json;

use super::claim::Report;
use super::local_cluster::LocalCluster;
use crate::cluster::settings::Change;
use crate::cluster::{NodeArgs, fetch_status};

/// A cluster that still has the address gives it up within this time after it has lost its claim.
const TAKEOVER_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Stores the address, and returns whether it is new. A copy does not use it before the rest of the claim.
pub(super) async fn set_virtual_ip(node: &NodeArgs, local: &LocalCluster, address: IpAddr) -> Result<bool> {
    ensure!(
        local.admin.is_some(),
        "only a running node can change the address: start it, and try again"
    );
    let mut change = Change::begin(node).await?;
    if change.config.virtual_ip.address == Some(address) {
        return Ok(false);
    }
    change.set("virtual_ip.address", json!(address))?;
    // A copy has no agents that could acknowledge the new address.
    if local.is_copy {
        change.allow_stranded_agents();
    }
    change.validate(false).await?;
    let committed = change.commit().await?;
    for note in change.wait(committed.revision).await? {
        eprintln!("note: {note}");
    }
    Ok(committed.is_changed)
}

/// Reports which node has the address. The claim stands without one, because users can reach the nodes directly.
pub(super) async fn report_virtual_ip(config: &NodeConfig, address: IpAddr, is_running: bool, report: &mut Report) {
    let name = config.virtual_ip.name.as_ref();
    report.value["virtual_ip"] = json!({"address": address, "name": name, "holder": null});
    if !is_running {
        report.lines.push(format!(
            "this node tries to take the virtual IP {address} when it starts: check `conclave status` then"
        ));
        return;
    }
    match wait_for_holder(config, address).await {
        Ok(status) => {
            report.value["virtual_ip"]["holder"] = json!(status.holder);
            report.lines.push(status.describe());
            let advice = name.map(|name| format!("users and agents follow when {name} resolves to {address}"));
            report.lines.extend(advice);
        }
        Err(reason) => report.lines.push(format!(
            "warning: no node has the virtual IP {address} ({reason:#}). To use another address, repeat this command \
             with --virtual-ip ADDRESS"
        )),
    }
}

/// Waits until a node has `address`. The error says why no node has it.
async fn wait_for_holder(config: &NodeConfig, address: IpAddr) -> Result<VirtualIpStatus> {
    let started = Instant::now();
    loop {
        let status = fetch_status(config).await?;
        let current = status.virtual_ip.clone().filter(|current| current.address == address);
        if let Some(held) = current.clone().filter(|current| current.holder.is_some()) {
            return Ok(held);
        }
        let is_hopeless = current.is_some() && can_no_node_hold(&status);
        ensure!(
            !is_hopeless && started.elapsed() < TAKEOVER_TIMEOUT.get(),
            "{}",
            describe_obstacles(&status)
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A conflict does not count, because the other machine may be about to give the address up.
fn can_no_node_hold(status: &ClusterStatus) -> bool {
    let has_conflict = status
        .causes
        .iter()
        .any(|cause| cause.code == CauseCode::VirtualIpConflict);
    let mut details = status.reports().map(NodeReport::virtual_ip);
    !has_conflict && details.all(|details| details.is_some_and(|details| details.eligibility == Eligibility::Unable))
}

fn describe_obstacles(status: &ClusterStatus) -> String {
    let is_obstacle = |cause: &&Cause| {
        matches!(
            cause.code,
            CauseCode::VirtualIpUnavailable | CauseCode::VirtualIpConflict
        )
    };
    match status.causes.iter().find(is_obstacle) {
        Some(cause) => format!("{}: {}", cause.what, cause.why),
        None => "check `conclave status`".to_owned(),
    }
}
