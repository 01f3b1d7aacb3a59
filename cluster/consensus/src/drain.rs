//! Marks the nodes that must not get new work, for example before a reboot.

use conclave_cluster_state::settings::NODE_DRAINED;
use conclave_cluster_state::{ClusterState, NodeId};

use crate::{AdminClient, ConsensusError};

/// Returns whether an operator has drained a node, or another node has taken its place.
pub fn is_drained(state: &ClusterState, node: NodeId) -> bool {
    state.setting_or_default(&NODE_DRAINED.of(node)) || state.data_nodes().is_replaced(node)
}

impl AdminClient {
    /// Marks a node as drained, or removes the mark.
    ///
    /// # Errors
    /// The same as [`Self::propose`].
    pub async fn set_drained(&self, node: NodeId, is_drained: bool) -> Result<(), ConsensusError> {
        self.propose(NODE_DRAINED.of(node).put(&is_drained)).await.map(drop)
    }
}
