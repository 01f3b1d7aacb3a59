//! What each node reports about its fitness for the cluster's roles.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::settings::NODE_CONDITION;
use crate::{ClusterState, Command, NodeId};

/// What a node reports about its fitness for the cluster's roles.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeCondition {
    /// The node's configuration excludes it from being the primary or the leader.
    pub never_primary: bool,
    /// The node's data disk is nearly full.
    pub low_disk: bool,
    /// The node cannot query the primary, replicate files or write to its disk, so it must not own executions.
    pub cannot_commit: bool,
    /// The node's database has a damaged page, or an operator has requested its rebuild.
    pub needs_rebuild: bool,
}

impl NodeCondition {
    /// Returns the condition that a node last reported.
    pub fn of(state: &ClusterState, node: NodeId) -> Self {
        state.setting_or_default(&NODE_CONDITION.of(node))
    }

    /// Returns the command that reports this condition for a node.
    pub fn report(self, node: NodeId) -> Command {
        NODE_CONDITION.of(node).put(&self)
    }

    /// Returns why the node should be neither the primary nor the leader, if it should not.
    pub fn reason_to_avoid(self) -> Option<&'static str> {
        if self.needs_rebuild {
            Some("its database must be rebuilt")
        } else if self.never_primary {
            Some("its configuration sets database.never_primary")
        } else {
            self.low_disk.then_some("its disk is nearly full")
        }
    }
}

impl ClusterState {
    /// Returns the nodes whose reported condition satisfies `predicate`.
    pub fn nodes_with(&self, predicate: impl Fn(NodeCondition) -> bool) -> BTreeSet<NodeId> {
        let nodes = self.nodes().keys().copied();
        nodes.filter(|node| predicate(NodeCondition::of(self, *node))).collect()
    }
}
