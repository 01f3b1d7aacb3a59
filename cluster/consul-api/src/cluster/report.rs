//! The health report that a node produces about itself.

use std::collections::BTreeMap;

use conclave_cluster_state::NodeId;
use serde::{Deserialize, Serialize};

/// A node's own view of its components, served to its peers on port 8300.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The reporting node.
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
    /// The node's components by name: `raft`, `postgres`, `files`, `broker`, `store`, `executor`.
    pub parts: BTreeMap<String, ComponentHealth>,
}

/// The health of one component of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ComponentHealth {
    /// Whether the component works.
    pub healthy: bool,
    /// The reason why the component is unhealthy, and the action that is being taken.
    pub cause: Option<String>,
    /// The time at which the component entered its current state.
    pub since: jiff::Timestamp,
    /// Component-specific data, such as role, timeline, lag or backlog.
    pub details: serde_json::Value,
}
