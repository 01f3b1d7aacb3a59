//! Decides when a node that has started may take part in Raft. This module does no I/O.
//!
//! No node can tell from its own disk whether the disk went back in time. But each vote or entry that mattered was
//! shared with a majority. The survey is therefore complete once this node and the silent voters are too few to have
//! been a majority. This is the recovery protocol of Viewstamped Replication, with a time limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conclave_cluster_state::Quorum;
use conclave_runtime::FailureTimeout;
use tokio::time::Instant;

use super::Protection;
use super::probe::Position;
use crate::types::LogId;

/// How long a majority waits for the other voters after a start of the whole cluster.
pub(crate) const CLUSTER_START_WAIT: FailureTimeout = FailureTimeout::from_secs(15);
/// The wait if a peer has kept running. The silent voters are then probably down, and not booting. It is longer than
/// the time after which a leader notices that it has no quorum.
const NODE_START_WAIT: FailureTimeout = FailureTimeout::from_secs(2);

/// The conditions under which a node takes part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Admission {
    /// The node may have voted in any term up to this one.
    pub(super) term: u64,
    pub(super) last: Option<LogId>,
    pub(super) committed: Option<LogId>,
    /// Whether a silent member may have entries and terms that no other member knows.
    pub(super) is_uncertain: bool,
}

pub(super) struct Survey {
    me: u64,
    /// The sets of voters. There are two during a membership change.
    configs: Vec<BTreeSet<u64>>,
    /// The sets of voters in a later membership, which this node has missed and a peer has reported.
    reported_configs: Vec<BTreeSet<u64>>,
    positions: BTreeMap<u64, Position>,
    waiting_since: Option<Instant>,
}

impl Survey {
    pub(super) fn new(me: u64, configs: Vec<BTreeSet<u64>>) -> Self {
        Self {
            me,
            configs,
            reported_configs: Vec::new(),
            positions: BTreeMap::new(),
            waiting_since: None,
        }
    }

    pub(super) fn record(&mut self, node: u64, position: Position) {
        self.positions.insert(node, position);
    }

    pub(super) fn record_later_voters(&mut self, configs: Vec<BTreeSet<u64>>) {
        self.reported_configs = configs;
    }

    fn has_majority(&self, configs: &[BTreeSet<u64>]) -> bool {
        let is_majority =
            |voters: &BTreeSet<u64>| voters.len() - self.count_silent(voters) >= Quorum::of(voters.len()).majority();
        !configs.is_empty() && configs.iter().all(is_majority)
    }

    fn count_silent(&self, voters: &BTreeSet<u64>) -> usize {
        let is_silent = |id: &&u64| **id != self.me && !self.positions.contains_key(*id);
        voters.iter().filter(is_silent).count()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.configs.iter().all(|voters| {
            let silent = self.count_silent(voters);
            silent == 0 || silent + 1 < Quorum::of(voters.len()).majority()
        })
    }

    fn wait(&self, has_heard_leader: bool) -> Duration {
        if !Protection::StartupWait.is_enabled() {
            Duration::ZERO
        } else if has_heard_leader || self.positions.values().any(|position| position.is_admitted) {
            NODE_START_WAIT.get()
        } else {
            CLUSTER_START_WAIT.get()
        }
    }

    /// Returns the admission once it is due. A leader's request starts the wait too: a node that missed a change
    /// of the members or their addresses cannot reach them until it has caught up.
    pub(super) fn decide(&mut self, now: Instant, has_heard_leader: bool) -> Option<Admission> {
        if self.is_complete() {
            // The only voter waits for no learner, although a learner may be ahead of it.
            let is_sole_voter = self.configs.iter().flatten().all(|id| *id == self.me);
            return Some(self.admission(is_sole_voter));
        }
        let has_majority = self.has_majority(&self.configs) || self.has_majority(&self.reported_configs);
        if !has_majority && !has_heard_leader {
            return None;
        }
        let since = *self.waiting_since.get_or_insert(now);
        if now < since + self.wait(has_heard_leader) {
            return None;
        }
        let has_quorum_without_me = self.positions.values().any(|position| position.is_leader);
        Some(self.admission(has_majority && !has_quorum_without_me))
    }

    fn admission(&self, is_uncertain: bool) -> Admission {
        let terms = self.positions.values().map(|position| position.term);
        // A node that takes itself for the only voter may have been reverted to the time before the others joined.
        let shared = self.positions.values().filter(|position| !position.is_sole_voter);
        Admission {
            term: terms.max().unwrap_or(0),
            last: shared.clone().filter_map(|position| position.last).max(),
            committed: shared.filter_map(|position| position.committed).max(),
            is_uncertain,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey(voters: u64, responding: u64) -> Survey {
        let mut survey = Survey::new(1, vec![(1..=voters).collect()]);
        for node in 2..2 + responding {
            survey.record(node, Position::default());
        }
        survey
    }

    #[test]
    fn survey_waits_only_while_the_silent_voters_could_have_been_a_majority_with_this_node() {
        let start = Instant::now();
        let end = start + CLUSTER_START_WAIT.get();
        for (voters, responding) in [(1, 0), (3, 2), (5, 3)] {
            assert!(survey(voters, responding).decide(start, false).is_some());
        }
        for (voters, responding) in [(3, 1), (5, 2)] {
            let mut majority = survey(voters, responding);
            assert_eq!(majority.decide(start, false), None);
            assert!(majority.decide(end, false).unwrap().is_uncertain);
        }
    }

    #[test]
    fn time_without_a_majority_does_not_count_towards_the_wait() {
        let start = Instant::now();
        let mut survey = survey(3, 0);
        assert_eq!(survey.decide(start, false), None);
        survey.record(2, Position::default());
        assert_eq!(survey.decide(start + CLUSTER_START_WAIT.get(), false), None);
    }
}
