//! The state of an upgrade of Conclave.

use conclave_cluster_state::ClusterState;
use serde::{Deserialize, Serialize};

use crate::ClusterStatus;

/// The cluster version, and whether an upgrade can be undone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct UpgradeStatus {
    /// The version whose formats the nodes write. It rises when an upgrade is finalized.
    pub cluster_version: u32,
    /// The names of the nodes that support a newer version.
    pub upgraded_nodes: Vec<String>,
    /// Whether an operator keeps the upgrade from being finalized.
    pub held: bool,
    /// Whether the upgraded nodes can go back to the previous release.
    pub rollback_possible: bool,
}

impl UpgradeStatus {
    pub fn of(state: &ClusterState) -> Self {
        let cluster_version = state.cluster_version();
        let nodes = state.nodes().values();
        // In an upgrade that skips a release, a node may have reported the version in between.
        let newest = state.nodes().keys().map(|node| state.node_version(*node)).max();
        let outdated = cluster_version.max(newest.unwrap_or_default().saturating_sub(1));
        let upgraded = nodes.filter(|node| state.node_version(node.id) > outdated);
        Self {
            cluster_version,
            upgraded_nodes: upgraded.map(|node| node.name.clone()).collect(),
            held: state.is_upgrade_held(),
            rollback_possible: state.can_roll_back(),
        }
    }

    /// Returns whether an upgrade has begun or is held.
    pub fn is_pending(&self) -> bool {
        self.held || !self.upgraded_nodes.is_empty()
    }

    pub fn describe(&self) -> String {
        let upgraded = self.upgraded_nodes.join(", ");
        let progress = if upgraded.is_empty() {
            "no upgrade is in progress, so there is nothing to roll back".to_owned()
        } else if !self.rollback_possible {
            format!("upgraded: {upgraded}; a rollback is not possible, so upgrade the remaining nodes")
        } else {
            format!("upgraded: {upgraded}; a rollback is possible")
        };
        let hold = if self.held { "; finalization is held" } else { "" };
        format!("cluster version {}: {progress}{hold}", self.cluster_version)
    }
}

impl ClusterStatus {
    /// Returns the names of the nodes that do not currently run a build that supports a cluster version.
    pub fn nodes_without_version(&self, version: u32) -> Vec<&str> {
        let supports = |name: &str| self.report(name).and_then(|report| report.max_cluster_version) >= Some(version);
        let names = self.nodes.iter().map(|node| node.name.as_str());
        names.filter(|name| !supports(name)).collect()
    }
}
