//! The health report that a node produces about itself.

use std::collections::BTreeMap;

use conclave_cluster_state::NodeId;
use serde::{Deserialize, Serialize};

use super::CauseCode;

/// A node's own view of its components, served to its peers on port 8300.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodeReport {
    /// The reporting node.
    #[cfg_attr(test, schemars(with = "u64"))]
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// Version of the manager.
    pub version: String,
    /// Process id of the manager.
    pub pid: u32,
    /// The time at which the manager started. A different value means that it has restarted.
    #[serde(default)]
    pub started_at: Option<jiff::Timestamp>,
    /// The node's wall clock when it responded. It is used to show clock skew to operators.
    pub clock: jiff::Timestamp,
    /// Whether the node accepts write requests.
    pub ready: bool,
    /// The node's components by name, such as `raft`, `postgres`, `files`, `broker`, `store` and `executor`.
    pub parts: BTreeMap<String, ComponentHealth>,
}

/// The health of one component of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ComponentHealth {
    /// Whether the component works.
    pub healthy: bool,
    /// The reason why the component is unhealthy, and the action that is being taken.
    pub cause: Option<String>,
    /// The code of the cause.
    #[serde(default)]
    pub code: Option<CauseCode>,
    /// The time at which the component entered its current state.
    pub since: jiff::Timestamp,
    /// Component-specific data, such as role, timeline, lag or backlog.
    pub details: serde_json::Value,
}

/// The details of the `postgres` component that the status depends on.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PostgresDetails {
    pub(crate) role: String,
    pub(crate) streaming: bool,
    pub(crate) lsn: Option<u64>,
    pub(crate) timeline: Option<u32>,
    /// The epoch in which this primary accepts clients.
    pub(crate) serving: Option<u64>,
    /// On the primary, the lag of each connected standby.
    pub(crate) lag: BTreeMap<String, StandbyLag>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct StandbyLag {
    pub(crate) bytes: f64,
    pub(crate) seconds: f64,
}

/// The details of the `raft` component that the status depends on.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct RaftDetails {
    /// How often the node has lost its leadership unintentionally in the last five minutes.
    pub(crate) recent_leadership_losses: u32,
    pub(crate) leader_changes: u64,
}

/// The details of the `archive` component that the status depends on. Only the primary's node reports them.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ArchiveDetails {
    pub(crate) backup: BackupDetails,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct BackupDetails {
    pub(crate) count: Option<u64>,
    pub(crate) age_seconds: Option<f64>,
}

impl NodeReport {
    /// Decodes a component's details. The result is the default if the node does not report them.
    pub(crate) fn details<'a, T: Deserialize<'a> + Default>(&'a self, component: &str) -> T {
        let details = self
            .parts
            .get(component)
            .map(|component| T::deserialize(&component.details));
        details.and_then(Result::ok).unwrap_or_default()
    }

    pub(crate) fn is_healthy(&self, component: &str) -> bool {
        self.parts.get(component).is_some_and(|component| component.healthy)
    }
}
