//! A model of Raft with a single log. Only a leader that reaches a majority can commit, and each node applies entries
//! with its own lag.

use std::collections::BTreeSet;
use std::rc::Rc;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::{DatabaseCommand, DatabaseState};

/// The simulated Raft group.
pub(super) struct Raft {
    /// The state after each committed entry that changed it.
    states: Vec<Rc<DatabaseState>>,
    pub(super) leader: NodeId,
    /// The nodes that consider themselves leader: the real leader, and deposed leaders that have not noticed yet.
    pub(super) presumed_leaders: BTreeSet<NodeId>,
    pub(super) voters: BTreeSet<NodeId>,
}

impl Raft {
    pub(super) fn new(first_node: NodeId) -> Self {
        Self {
            states: vec![Rc::new(DatabaseState::default())],
            leader: first_node,
            presumed_leaders: BTreeSet::from([first_node]),
            voters: BTreeSet::from([first_node]),
        }
    }

    /// Returns the number of committed entries.
    pub(super) fn last_index(&self) -> usize {
        self.states.len() - 1
    }

    /// Returns the state after `applied` entries.
    pub(super) fn state(&self, applied: usize) -> Rc<DatabaseState> {
        Rc::clone(&self.states[applied])
    }

    pub(super) fn latest(&self) -> &DatabaseState {
        &self.states[self.states.len() - 1]
    }

    /// Forgets the entries after `index`, as a majority does that never had them or has lost them.
    pub(super) fn truncate(&mut self, index: usize) {
        self.states.truncate(index + 1);
    }

    /// Commits an entry. Returns `false` if the state machine rejects it.
    pub(super) fn commit(&mut self, command: DatabaseCommand) -> bool {
        let mut next = self.latest().clone();
        let accepted = next.apply(command).is_ok();
        if accepted {
            self.states.push(Rc::new(next));
        }
        accepted
    }
}
