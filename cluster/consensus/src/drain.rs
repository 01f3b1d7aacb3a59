//! Marks the nodes that must not get new work, for example before a reboot.

use conclave_cluster_state::{ClusterState, Command, NodeId};

use crate::{AdminClient, ConsensusError};

fn setting_key(node: NodeId) -> String {
    format!("drained.{node}")
}

/// Returns whether an operator has drained a node.
pub fn is_drained(state: &ClusterState, node: NodeId) -> bool {
    state
        .settings()
        .get(&setting_key(node))
        .is_some_and(|value| *value == true)
}

impl AdminClient {
    /// Marks a node as drained, or removes the mark.
    ///
    /// # Errors
    /// The same as [`Self::propose`].
    pub async fn set_drained(&self, node: NodeId, is_drained: bool) -> Result<(), ConsensusError> {
        let (key, value) = (setting_key(node), is_drained.into());
        self.propose(Command::PutSetting { key, value }).await.map(drop)
    }
}
