//! `conclave cluster upgrade`: controls when an upgrade of Conclave becomes final.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use conclave_cluster_state::settings::{CLUSTER_VERSION, UPGRADE_HELD};
use conclave_config::NodeConfig;
use conclave_runtime::FailureTimeout;
use conclave_status::{ClusterStatus, UpgradeStatus};
use conclave_types::PREVIOUS_CLUSTER_VERSION;
use serde_json::json;

use super::NodeArgs;
use super::status::fetch_status;
use crate::state_copy::fetch_state;

const TIMEOUT: FailureTimeout = FailureTimeout::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Keep the next upgrade from being finalized, so that all nodes can go back to this release.
    ///
    /// Run it before the last node is upgraded.
    Hold(NodeArgs),
    /// End the hold. If all nodes are upgraded, no node can go back afterwards.
    Finalize(NodeArgs),
}

pub(super) async fn run(command: UpgradeCommand) -> Result<()> {
    let (UpgradeCommand::Hold(node) | UpgradeCommand::Finalize(node)) = &command;
    // The status may be a cached one from before the last command.
    let before = fetch_state(node).await?;
    let upgrade = match &command {
        UpgradeCommand::Hold(_) => hold(node).await?,
        UpgradeCommand::Finalize(_) => finalize(node).await?,
    };
    let was_held = before.setting_or_default(&UPGRADE_HELD);
    let is_changed = upgrade.held != was_held || upgrade.cluster_version != before.cluster_version();
    node.print_change(is_changed, json!(upgrade), &upgrade.describe());
    Ok(())
}

async fn hold(node: &NodeArgs) -> Result<UpgradeStatus> {
    let (config, admin) = node.connect()?;
    let before = upgrade_of(&fetch_status(&config).await?)?;
    ensure!(
        before.cluster_version >= PREVIOUS_CLUSTER_VERSION,
        "an upgrade that skips a release cannot be rolled back or held; upgrade the remaining nodes"
    );
    admin.propose(UPGRADE_HELD.put(&true)).await?;
    let after = wait_until(&config, |upgrade| upgrade.held).await?;
    ensure!(
        after.cluster_version == before.cluster_version,
        "the upgrade to version {} was finalized just before the hold, which applies to the next one",
        after.cluster_version
    );
    Ok(after)
}

async fn finalize(node: &NodeArgs) -> Result<UpgradeStatus> {
    let (config, admin) = node.connect()?;
    let status = fetch_status(&config).await?;
    let before = upgrade_of(&status)?;
    let remaining = status.nodes_without_version(before.cluster_version.max(PREVIOUS_CLUSTER_VERSION) + 1);
    let has_begun = !before.upgraded_nodes.is_empty() || remaining.len() < status.nodes.len();
    ensure!(
        !has_begun || remaining.is_empty(),
        "these nodes are down or not upgraded: {}; nothing has changed",
        remaining.join(", ")
    );
    admin.propose(UPGRADE_HELD.clear()).await?;
    // An upgrade may skip versions.
    let reports = status.nodes.iter().filter_map(|node| node.report.as_ref());
    let supported = reports.filter_map(|report| report.max_cluster_version).min();
    if has_begun && let Some(version) = supported {
        // The leader would also wait for all nodes to be healthy.
        admin.propose(CLUSTER_VERSION.put(&version)).await?;
    }
    let is_final = |upgrade: &UpgradeStatus| !has_begun || upgrade.cluster_version > before.cluster_version;
    wait_until(&config, |upgrade| !upgrade.held && is_final(upgrade)).await
}

fn upgrade_of(status: &ClusterStatus) -> Result<UpgradeStatus> {
    let upgrade = status.upgrade.clone();
    upgrade.context("the status has no cluster version: restart this node's manager")
}

async fn wait_until(config: &NodeConfig, is_done: impl Fn(&UpgradeStatus) -> bool) -> Result<UpgradeStatus> {
    let started = Instant::now();
    loop {
        let upgrade = upgrade_of(&fetch_status(config).await?)?;
        if is_done(&upgrade) {
            return Ok(upgrade);
        }
        ensure!(
            started.elapsed() < TIMEOUT.get(),
            "the change is stored, but has not taken effect yet; see `conclave status` ({})",
            upgrade.describe()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
