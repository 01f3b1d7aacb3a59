//! The conditions under which background jobs run, as far as they come from Raft.

use conclave_runtime::job::Condition;

use crate::Consensus;

impl Consensus {
    /// Returns a condition that holds while this node is the leader and has a quorum.
    pub fn leader_condition(&self) -> Condition {
        Condition::watch(self.leadership(), |leadership| leadership.is_leader)
    }

    /// Returns a condition that holds unless the cluster is held. It reads this node's applied state,
    /// which can be outdated while the node starts.
    pub fn released_condition(&self) -> Condition {
        Condition::watch(self.state(), |state| !state.is_held())
    }
}
