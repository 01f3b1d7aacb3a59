//! The replicated inputs that decide where the primary and the leadership may go: the conditions that nodes report about
//! themselves, and the operator's pause of automatic failover.
//!
//! Both are cluster settings, which every release stores in the same way.

use std::collections::BTreeSet;

use conclave_cluster_state::{ClusterState, Command, NodeId};
use serde::{Deserialize, Serialize};

use crate::{AdminClient, ConsensusError};

const PAUSED_SETTING: &str = "failover.paused";

/// What a node reports about its fitness for the cluster's roles.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeCondition {
    /// The node's configuration excludes it from being the primary or the leader.
    pub never_primary: bool,
    /// The node's data disk is nearly full.
    pub low_disk: bool,
    /// The node cannot query the primary or replicate files, so it must not own executions.
    pub cannot_commit: bool,
}

impl NodeCondition {
    /// Returns the condition that a node last reported.
    pub fn of(state: &ClusterState, node: NodeId) -> Self {
        let stored = state.settings().get(&condition_key(node));
        stored
            .and_then(|value| Self::deserialize(value).ok())
            .unwrap_or_default()
    }

    /// Returns the command that reports this condition for a node.
    pub fn report(self, node: NodeId) -> Command {
        Command::PutSetting {
            key: condition_key(node),
            value: serde_json::to_value(self).unwrap_or_default(),
        }
    }

    /// Returns why the node should be neither the primary nor the leader, if it should not.
    pub fn reason_to_avoid(self) -> Option<&'static str> {
        if self.never_primary {
            Some("its configuration sets database.never_primary")
        } else {
            self.low_disk.then_some("its disk is nearly full")
        }
    }
}

fn condition_key(node: NodeId) -> String {
    format!("condition.{node}")
}

/// Returns the nodes that should be neither the primary nor the leader.
pub fn avoided_nodes(state: &ClusterState) -> BTreeSet<NodeId> {
    let is_avoided = |node: &NodeId| NodeCondition::of(state, *node).reason_to_avoid().is_some();
    state.nodes().keys().copied().filter(is_avoided).collect()
}

/// Returns whether an operator has paused automatic failover.
pub fn is_failover_paused(state: &ClusterState) -> bool {
    state.settings().get(PAUSED_SETTING).is_some_and(|value| *value == true)
}

impl AdminClient {
    /// Pauses or resumes automatic failover.
    ///
    /// # Errors
    /// The same as [`Self::propose`].
    pub async fn set_failover_paused(&self, is_paused: bool) -> Result<(), ConsensusError> {
        let (key, value) = (PAUSED_SETTING.to_owned(), is_paused.into());
        self.propose(Command::PutSetting { key, value }).await.map(drop)
    }
}
