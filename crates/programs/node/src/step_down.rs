//! Decides when a leader steps down because it cannot commit in the database. This module does no I/O.
//!
//! The database coordinator runs on the leader, and repairs the faults that it can see. If commits still fail, the
//! leader's own view may be the obstacle. Each node steps down only once in an outage, so the leadership comes to rest
//! if no node can do better.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use conclave_cluster_state::NodeId;
use conclave_runtime::FailureTimeout;

/// How long a node leads after it has reported that it cannot commit. It is enough for a database failover.
const REPAIR_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(10);
/// An outage has ended once this node has been able to commit for this long.
const RECOVERY_PERIOD: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct StepDown {
    failing_as_leader_since: Option<Instant>,
    last_failure: Option<Instant>,
    /// Whether this node has begun a transfer as the current leader. A transfer that fails is repeated.
    is_transferring: bool,
    has_stepped_down: bool,
}

impl StepDown {
    pub(crate) fn observe(&mut self, cannot_commit: bool, is_leader: bool, now: Instant) {
        if !is_leader && std::mem::take(&mut self.is_transferring) {
            self.has_stepped_down = true;
        }
        if cannot_commit {
            self.last_failure = Some(now);
        } else if self.last_failure.is_some_and(|last| now - last >= RECOVERY_PERIOD) {
            *self = Self::default();
        }
        if cannot_commit && is_leader {
            self.failing_as_leader_since.get_or_insert(now);
        } else {
            self.failing_as_leader_since = None;
        }
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        let since = self.failing_as_leader_since;
        !self.has_stepped_down && since.is_some_and(|since| now - since >= REPAIR_TIMEOUT.get())
    }

    /// Chooses a successor that can commit, or else the next node in the order of IDs, so that every node gets a turn.
    pub(crate) fn choose(
        &mut self,
        me: NodeId,
        candidates: &BTreeSet<NodeId>,
        failing: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let successor = candidates.iter().min_by_key(|id| (failing.contains(*id), **id < me))?;
        self.is_transferring = true;
        self.failing_as_leader_since = None;
        Some(*successor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the leaders of three nodes during an hour. `fails` takes a node and the second.
    fn leaders(fails: impl Fn(u64, u64) -> bool) -> Vec<u64> {
        let start = Instant::now();
        let ids = [1, 2, 3].map(NodeId);
        let mut nodes = ids.map(|id| (id, StepDown::default()));
        let mut leaders = vec![1];
        for second in 0..3600 {
            let now = start + Duration::from_secs(second);
            let failing: BTreeSet<NodeId> = ids.into_iter().filter(|id| fails(id.0, second)).collect();
            for (id, node) in &mut nodes {
                node.observe(failing.contains(id), leaders.last() == Some(&id.0), now);
                if node.is_due(now) {
                    let others = ids.into_iter().filter(|other| *other != *id).collect();
                    leaders.push(node.choose(*id, &others, &failing).unwrap().0);
                }
            }
        }
        leaders
    }

    #[test]
    fn leader_that_cannot_commit_yields_to_a_node_that_can() {
        assert_eq!(leaders(|node, _| node != 3), [1, 3]);
        assert_eq!(leaders(|node, _| node != 1), [1]);
        assert_eq!(leaders(|_, second| second % 100 < 5), [1]);
    }

    #[test]
    fn each_node_steps_down_once_in_an_outage() {
        assert_eq!(leaders(|_, _| true), [1, 2, 3, 1]);
        assert_eq!(leaders(|_, second| second % 1800 < 900), [1, 2, 3, 1, 2, 3, 1]);
    }
}
