//! The replicated inputs that decide where the primary and the leadership may go: the conditions that nodes report
//! about themselves, and the operator's pause of automatic failover.

use std::collections::BTreeSet;

use conclave_cluster_state::settings::FAILOVER_PAUSED;
use conclave_cluster_state::{ClusterState, NodeId};

use crate::{AdminClient, ConsensusError};

/// Returns the nodes that should be neither the primary nor the leader.
pub fn avoided_nodes(state: &ClusterState) -> BTreeSet<NodeId> {
    let mut avoided = state.nodes_with(|condition| condition.reason_to_avoid().is_some());
    // The primary moves early, because a switchover would interrupt the replacement's copy.
    let replacements = state.data_nodes().replacements.into_iter();
    avoided.extend(replacements.filter_map(|(new, old)| (!state.has_never_started(new)).then_some(old)));
    avoided
}

/// Returns whether an operator has paused automatic failover.
pub fn is_failover_paused(state: &ClusterState) -> bool {
    state.setting_or_default(&FAILOVER_PAUSED)
}

impl AdminClient {
    /// Pauses or resumes automatic failover.
    ///
    /// # Errors
    /// The same as [`Self::propose`].
    pub async fn set_failover_paused(&self, is_paused: bool) -> Result<(), ConsensusError> {
        self.propose(FAILOVER_PAUSED.put(&is_paused)).await.map(drop)
    }
}
