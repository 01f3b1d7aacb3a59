//! The leader's choice of the holder.
//!
//! The leader prefers itself. A failure of the holder then causes an election, which is the fastest failure detection
//! that the cluster has, and an idle cluster sends no requests for this choice.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_runtime::FailureTimeout;
use conclave_status::Reachability;
use conclave_status::details::Eligibility;

use super::{Assignment, HANDOVER_TIMEOUT, planned_move_timeout};

/// A node's response counts for this long, so that one late response does not cut the holder's requests.
const RESPONSE_LIFETIME: FailureTimeout = FailureTimeout::from_millis(1500);
/// An unready holder keeps the address for this long, because the nodes notice an outage at different times.
const UNREADY_DELAY: FailureTimeout = FailureTimeout::from_secs(1);
/// A leader that was not ready takes the address back only after it has been ready for this long.
const FAILBACK_DELAY: Duration = Duration::from_secs(5);

/// The eligibility of the nodes that have just responded. A node that is known to be down is `Unable`.
pub(crate) type Responses = BTreeMap<NodeId, Eligibility>;

/// The state of a leader during one term.
#[derive(Debug)]
pub(crate) struct Assigner {
    me: NodeId,
    recent: BTreeMap<NodeId, (Eligibility, Duration)>,
    /// The holder that should hand over, and the time since which it should.
    unwanted: Option<(NodeId, Duration)>,
    failback_at: Duration,
}

impl Assigner {
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            me,
            recent: BTreeMap::new(),
            unwanted: None,
            failback_at: Duration::ZERO,
        }
    }

    /// Returns whether the next decision depends on a peer's response.
    pub(crate) fn needs_response(
        &self,
        peer: NodeId,
        own: Eligibility,
        current: Assignment,
        reachability: &Reachability,
    ) -> bool {
        own != Eligibility::Ready || !reachability.avoided.is_empty() || current.holder == Some(peer)
    }

    /// Returns the assignment that should replace `current`, if any.
    pub(crate) fn decide(
        &mut self,
        now: Duration,
        current: Assignment,
        responses: &Responses,
        reachability: &Reachability,
    ) -> Option<Assignment> {
        self.record(now, responses);
        let best = self.best_candidate(now, current, reachability);
        let working = current
            .holder
            .filter(|node| self.eligibility(*node) != Eligibility::Unable);
        let Some(holder) = working else {
            self.unwanted = None;
            return best.map(|best| current.moved_to(best));
        };
        let Some(successor) = best.filter(|best| *best != holder) else {
            self.unwanted = None;
            return current.successor.map(|_| current.with_successor(None));
        };

        self.unwanted.take_if(|(node, _)| *node != holder);
        let (_, since) = *self.unwanted.get_or_insert((holder, now));
        let waited = now - since;
        let (delay, timeout) = match self.eligibility(holder) {
            Eligibility::Unready => (UNREADY_DELAY.get(), HANDOVER_TIMEOUT.get()),
            _ => (Duration::ZERO, planned_move_timeout()),
        };
        // A holder that nobody reaches has no requests to finish.
        if waited >= timeout || (reachability.is_outage() && reachability.avoided.contains(&holder)) {
            return Some(current.moved_to(successor));
        }
        let is_due = waited >= delay && current.successor != Some(successor);
        is_due.then(|| current.with_successor(Some(successor)))
    }

    fn record(&mut self, now: Duration, responses: &Responses) {
        for (node, eligibility) in responses {
            self.recent.insert(*node, (*eligibility, now));
        }
        self.recent.retain(|_, (_, at)| now - *at < RESPONSE_LIFETIME.get());
        if self.eligibility(self.me) != Eligibility::Ready {
            self.failback_at = now + FAILBACK_DELAY;
        }
    }

    fn eligibility(&self, node: NodeId) -> Eligibility {
        let response = self.recent.get(&node);
        response.map_or(Eligibility::Unable, |(eligibility, _)| *eligibility)
    }

    fn best_candidate(&self, now: Duration, current: Assignment, reachability: &Reachability) -> Option<NodeId> {
        let avoided = &reachability.avoided;
        let nodes = self.recent.keys().copied();
        let candidates = nodes.filter(|node| self.eligibility(*node) < Eligibility::Stopping);
        candidates.min_by_key(|node| {
            let is_leader = *node == self.me;
            let is_stable_leader = is_leader && now >= self.failback_at;
            let is_holder = current.holder == Some(*node);
            let is_successor = current.successor == Some(*node);
            // If the address has failed everywhere, it returns to the first node, where it last worked.
            let failure_order = avoided.iter().position(|other| other == node);
            // After a failure, an untried node may have the same fault.
            let is_doubtful = !avoided.is_empty() && !reachability.proven.contains(node);
            (
                self.eligibility(*node) == Eligibility::Unready,
                failure_order,
                self.eligibility(*node),
                is_doubtful,
                !is_stable_leader,
                !is_holder,
                !is_successor,
                !is_leader,
            )
        })
    }
}
