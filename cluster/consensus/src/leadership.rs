//! Derives [`Leadership`] from openraft's metrics and publishes it to the rest of the process.

use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Tasks};
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Instant as _, RaftMetrics, ServerState};
use tokio::sync::watch;

use crate::handle::Leadership;
use crate::leader_contact::LastLeaderContact;
use crate::member::MAX_TASK_AGE;
use crate::role_changes::RoleChanges;
use crate::state_machine::Raft;
use crate::types::Group;

/// A node that has had no contact with its leader (or, as the leader, with a majority) for this long reports that it
/// has no quorum.
const QUORUM_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(1000);
/// Interval between checks while there is no quorum.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Starts the job. It fails while this node has no quorum, and it restarts the manager when Raft stops.
pub(crate) fn start(raft: Raft, leader_contact: LastLeaderContact, publish: watch::Sender<Leadership>, tasks: &Tasks) {
    let publisher = LeadershipPublisher {
        role: RoleChanges::new(&raft),
        metrics: raft.metrics(),
        raft,
        leader_contact,
        publish,
        is_stable: false,
        has_raft_stopped: false,
        delay: QUORUM_CHECK_INTERVAL,
    };
    tasks.spawn_job(Job::new("leadership").max_age(MAX_TASK_AGE).quiet(), publisher);
}

struct LeadershipPublisher {
    raft: Raft,
    leader_contact: LastLeaderContact,
    publish: watch::Sender<Leadership>,
    role: RoleChanges,
    metrics: WatchReceiverOf<Group, RaftMetrics<Group>>,
    is_stable: bool,
    has_raft_stopped: bool,
    delay: Duration,
}

impl Work for LeadershipPublisher {
    async fn round(&mut self) -> RoundResult {
        if self.has_raft_stopped || self.metrics.borrow_watched().running_state.is_err() {
            // Raft has stopped, for example after a failed write, so this node must not appear to lead.
            self.publish.send_modify(|view| {
                *view = Leadership {
                    term: view.term,
                    ..Leadership::default()
                }
            });
            return Ok(Round::Stopped);
        }
        let (view, is_stable, delay) = current_leadership(&self.raft, &self.leader_contact);
        self.is_stable = is_stable;
        self.delay = delay;
        self.publish.send_if_modified(|old| {
            let changed = *old != view;
            *old = view.clone();
            changed
        });
        if !view.has_quorum {
            return Err("this node has no quorum".into());
        }
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        // The full metrics change with every entry, but the role does not. Only an unstable view, such as
        // that of a leader that is not ready yet, needs the full metrics.
        tokio::select! {
            biased;
            changed = self.role.changed() => self.has_raft_stopped = changed.is_err(),
            Ok(()) = self.metrics.changed(), if !self.is_stable => {}
        }
    }

    fn next_delay(&self) -> Option<Duration> {
        Some(self.delay)
    }
}

/// Returns the current leadership view, whether that view is stable until the role changes or the quorum is lost, and
/// the delay until the quorum could be lost at the earliest.
fn current_leadership(raft: &Raft, leader_contact: &LastLeaderContact) -> (Leadership, bool, Duration) {
    let role = raft.server_metrics().borrow_watched().clone();
    let metrics = raft.metrics();
    let now = metrics.borrow_watched();
    // Raft publishes its full metrics after the server metrics that wake the caller, so they may still be stale.
    let is_current = (now.vote, now.state, now.current_leader) == (role.vote, role.state, role.current_leader);
    let leader = now.current_leader.map(NodeId);
    let has_leader_role = now.state == ServerState::Leader;
    let caught_up = now
        .last_applied
        .is_some_and(|applied| applied.leader_id.term == now.current_term);
    let is_only_voter = now.membership_config.voter_ids().count() == 1;
    let since_contact = if !has_leader_role {
        leader_contact.elapsed().filter(|_| leader.is_some())
    } else if is_only_voter {
        Some(Duration::ZERO)
    } else {
        now.last_quorum_acked.map(|acked| acked.elapsed())
    };
    let remaining = since_contact.and_then(|since_contact| QUORUM_TIMEOUT.get().checked_sub(since_contact));
    let has_quorum = remaining.is_some_and(|remaining| !remaining.is_zero());
    // A leader that has removed itself leads until that change is committed, but must not start another one.
    let is_member = role.membership_config.membership().get_node(&role.id).is_some();
    let view = Leadership {
        term: now.current_term,
        leader,
        is_leader: has_leader_role && is_member && caught_up && has_quorum,
        has_quorum,
    };
    let is_stable = is_current && (view.is_leader || !has_leader_role);
    let pause = remaining.map_or(QUORUM_CHECK_INTERVAL, |remaining| remaining.max(QUORUM_CHECK_INTERVAL));
    (view, is_stable, pause)
}
