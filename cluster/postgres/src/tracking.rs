//! Tracks the nodes' responses for the coordinator while this node is the Raft leader. This module does no I/O, and the
//! caller passes in the time.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::ReplicationChange;
use conclave_runtime::FailureTimeout;

use crate::coordinator::{Action, NodeObservation, Observation, Role};

/// The silence after which a leader that a majority has replaced also counts as a lost database node.
const REPLACED_LEADER_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(650);
/// The minimum time that such a node gets to respond to its successor. It exceeds the longest supported round trip.
const MIN_RESPONSE_TIME: FailureTimeout = FailureTimeout::from_millis(120);
/// A leader that was silent for a shorter time has not timed out. It has exited, or transferred the leadership.
const MIN_ELECTION_SILENCE: FailureTimeout = FailureTimeout::from_millis(300);
/// An election that takes longer shows that the other nodes, or the network between them, were slow too.
const MAX_ELECTION_SILENCE: FailureTimeout = FailureTimeout::from_millis(800);

/// Returns how long a new leader waits for its predecessor, which has been silent for `silence`. Returns `None` if the
/// election is no evidence against that node, so that the normal timeouts apply.
pub(crate) fn predecessor_timeout(silence: Duration) -> Option<Duration> {
    if silence < MIN_ELECTION_SILENCE.get() || silence > MAX_ELECTION_SILENCE.get() {
        return None;
    }
    let remaining = REPLACED_LEADER_TIMEOUT.get().saturating_sub(silence);
    Some(remaining.max(MIN_RESPONSE_TIME.get()))
}

/// The commands that the drivers have just accepted. Each decision repeats a command until it has taken effect, and
/// waiting for the responses to those repetitions would delay the next step. Omitting one is as safe as losing it.
#[derive(Debug, Default)]
pub(crate) struct AcceptedCommands(Vec<(Action, Duration)>);

impl AcceptedCommands {
    /// A driver that restarts forgets a command that is not an epoch promise.
    const REPEAT_AFTER: Duration = Duration::from_millis(100);

    pub(crate) fn record(&mut self, now: Duration, action: Action) {
        if matches!(action, Action::SendCommand(..)) {
            self.0.push((action, now));
        }
    }

    /// Removes the commands that need not be sent again yet.
    pub(crate) fn remove_from(&mut self, now: Duration, actions: &mut Vec<Action>) {
        self.0
            .retain(|(_, accepted_at)| now < *accepted_at + Self::REPEAT_AFTER);
        actions.retain(|action| self.0.iter().all(|(accepted, _)| accepted != action));
    }
}

/// The reason why a driver did not respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ObserveError {
    /// The connection was refused, so the process is not running.
    NotRunning,
    /// No response arrived before the timeout.
    NoResponse,
}

/// The responses received since this node became leader. Observations from an earlier period as leader are not valid.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeTracker {
    nodes: BTreeMap<NodeId, TrackedNode>,
    /// The pending change, if any, and the time since which it has been the same.
    change: Option<(Option<ReplicationChange>, Duration)>,
}

#[derive(Debug, Clone)]
struct TrackedNode {
    observed: NodeObservation,
    unresponsive_since: Option<Duration>,
    /// Number of consecutive failed requests.
    failures: u32,
    down_since: Option<Duration>,
    stalled_since: Option<Duration>,
}

impl NodeTracker {
    /// Returns whether a request to the node has succeeded or failed since this node became leader.
    pub(crate) fn has_result(&self, id: NodeId) -> bool {
        self.nodes.contains_key(&id)
    }

    /// Returns whether the last request to the node failed, so that the caller should not wait for it.
    #[cfg(test)]
    pub(crate) fn is_unresponsive(&self, id: NodeId) -> bool {
        self.failures(id) > 0
    }

    /// Returns the node's latest observation, unless it has stopped responding.
    pub(crate) fn last_observation(&self, id: NodeId) -> Option<&Observation> {
        let node = self.nodes.get(&id).filter(|node| node.unresponsive_since.is_none())?;
        node.observed.last.as_ref()
    }

    /// Returns the number of consecutive failed requests to the node.
    pub(crate) fn failures(&self, id: NodeId) -> u32 {
        self.nodes.get(&id).map_or(0, |node| node.failures)
    }

    /// Returns whether every node responds and the configured primary is running as a primary.
    pub(crate) fn is_healthy(&self) -> bool {
        let healthy = |node: &TrackedNode| node.unresponsive_since.is_none() && node.down_since.is_none();
        self.nodes.values().all(healthy)
    }

    /// Removes nodes that are no longer cluster members.
    pub(crate) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.nodes.retain(|id, _| is_member(*id));
    }

    /// Records at time `now` the result of a request that was sent at `sent_at`. `primary` is the currently configured
    /// primary.
    pub(crate) fn record(
        &mut self,
        now: Duration,
        sent_at: Duration,
        primary: Option<NodeId>,
        id: NodeId,
        record: Result<Observation, ObserveError>,
    ) {
        let primary_lsn = primary
            .and_then(|primary| self.last_observation(primary))
            .filter(|observed| observed.role == Role::Primary)
            .map(|observed| observed.lsn);
        let tracked = self.nodes.entry(id).or_insert_with(|| TrackedNode {
            observed: NodeObservation {
                last: None,
                unresponsive_ms: 0,
                not_running: false,
                down_ms: 0,
                stalled_ms: 0,
            },
            unresponsive_since: None,
            failures: 0,
            down_since: None,
            stalled_since: None,
        });
        match record {
            Ok(observation) => {
                // A configured primary that is in recovery counts as down.
                let down = observation.role != Role::Primary && primary == Some(id);
                tracked.down_since = if down { tracked.down_since.or(Some(now)) } else { None };
                let has_advanced = tracked
                    .observed
                    .last
                    .as_ref()
                    .is_none_or(|last| last.lsn != observation.lsn);
                let is_waiting = primary_lsn.is_some_and(|end| !observation.streaming || observation.lsn < end);
                let is_stalled = observation.role == Role::Standby && is_waiting && !has_advanced;
                tracked.stalled_since = is_stalled.then(|| tracked.stalled_since.unwrap_or(now));
                tracked.unresponsive_since = None;
                tracked.failures = 0;
                tracked.observed.not_running = false;
                tracked.observed.last = Some(observation);
            }
            Err(error) => {
                // The node has been unresponsive since the request was sent.
                tracked.unresponsive_since.get_or_insert(sent_at);
                tracked.stalled_since = None;
                tracked.failures = tracked.failures.saturating_add(1);
                tracked.observed.not_running = error == ObserveError::NotRunning;
            }
        }
    }

    /// Returns the coordinator's information about each node at time `now`.
    pub(crate) fn snapshot(&self, now: Duration) -> BTreeMap<NodeId, NodeObservation> {
        let since = |at: Duration| millis(now.saturating_sub(at));
        let snapshot = |node: &TrackedNode| NodeObservation {
            unresponsive_ms: node.unresponsive_since.map_or(0, |at| since(at).max(1)),
            down_ms: node.down_since.map_or(0, since),
            stalled_ms: node.stalled_since.map_or(0, since),
            ..node.observed.clone()
        };
        self.nodes.iter().map(|(id, node)| (*id, snapshot(node))).collect()
    }

    /// Makes the timeouts of the pending change start again.
    pub(crate) fn reset_change_age(&mut self) {
        self.change = None;
    }

    /// Returns the time since the pending change last advanced, or since there has been none.
    pub(crate) fn change_age_ms(&mut self, now: Duration, change: Option<&ReplicationChange>) -> u64 {
        self.change.take_if(|(known, _)| known.as_ref() != change);
        let (_, since) = self.change.get_or_insert_with(|| (change.cloned(), now));
        millis(now.saturating_sub(*since))
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_accepted_command_is_repeated_only_after_a_delay() {
        let hold = |node, epoch| Action::SendCommand(NodeId(node), crate::coordinator::DriverCommand::Hold { epoch });
        let mut accepted = AcceptedCommands::default();
        accepted.record(Duration::ZERO, hold(1, 7));
        let all = [hold(1, 7), hold(1, 8), hold(2, 7)];
        for (now, expected) in [(Duration::ZERO, &all[1..]), (AcceptedCommands::REPEAT_AFTER, &all[..])] {
            let mut actions = all.to_vec();
            accepted.remove_from(now, &mut actions);
            assert_eq!(actions, expected);
        }
    }

    #[test]
    fn only_a_prompt_election_after_a_timeout_shortens_the_wait() {
        let timeouts = [20, 450, 700, 3000].map(|ms| predecessor_timeout(Duration::from_millis(ms)).map(millis));
        assert_eq!(timeouts, [None, Some(200), Some(120), None]);
    }
}
