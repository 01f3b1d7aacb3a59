//! Disables openraft's ticks while no timer can expire, to reduce idle CPU usage.
//!
//! openraft checks its timers about 25 times a second, which is much of an idle
//! member's work. The next timer event is predictable. On a leader it is the next heartbeat. On a follower nothing
//! happens until the leader has been silent for the minimum election timeout. Ticks are therefore disabled during these
//! periods, and enabled whenever no leader is known.
//!
//! Only liveness depends on this module: openraft's own timers still decide elections and leases at each tick.

use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use openraft::async_runtime::WatchReceiver;
use openraft::{Config, ServerState};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::member::MAX_TASK_AGE;
use crate::state_machine::Raft;
use crate::types::ServerMetrics;

/// Number of openraft ticks before the minimum election timeout at which ticking resumes.
const EARLY_TICKS: u64 = 1;

/// The time at which this node last received a message from its leader.
#[derive(Clone, Default)]
pub(crate) struct LastLeaderContact(Arc<Mutex<Option<Instant>>>);

impl LastLeaderContact {
    pub(crate) fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Returns the time since the last contact, or `None` if there has been none.
    pub(crate) fn elapsed(&self) -> Option<Duration> {
        let last = *self.0.lock();
        last.map(|last| last.elapsed())
    }
}

/// Tick scheduling intervals, derived from openraft's configuration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TickSchedule {
    heartbeat: Duration,
    leader_timeout: Duration,
}

/// What to do until the next check, which is due after the given duration.
#[derive(Debug, PartialEq, Eq)]
enum TickAction {
    /// Enable openraft's ticks.
    Ticks(Duration),
    /// Send a heartbeat now and keep ticks disabled.
    Heartbeat(Duration),
    /// Keep ticks disabled.
    Idle(Duration),
}

impl TickSchedule {
    pub(crate) fn new(config: &Config, heartbeat: Duration) -> Self {
        let tick = config.heartbeat_interval / 5;
        Self {
            heartbeat,
            leader_timeout: Duration::from_millis(config.election_timeout_min.saturating_sub(EARLY_TICKS * tick)),
        }
    }

    fn action(&self, is_leader: bool, has_leader: bool, since_contact: Option<Duration>) -> TickAction {
        if is_leader {
            return TickAction::Heartbeat(self.heartbeat);
        }
        match since_contact {
            Some(since_contact) if has_leader && since_contact < self.leader_timeout => {
                TickAction::Idle(self.leader_timeout - since_contact)
            }
            _ => TickAction::Ticks(self.heartbeat),
        }
    }
}

pub(crate) fn start(schedule: TickSchedule, raft: Raft, leader_contact: LastLeaderContact, tasks: &Tasks) {
    let scheduler = TickScheduler {
        server_metrics: raft.server_metrics(),
        schedule,
        raft,
        leader_contact,
        has_raft_stopped: false,
        delay: schedule.heartbeat,
    };
    tasks.spawn_job(Job::new("raft timers").max_age(MAX_TASK_AGE), scheduler);
}

struct TickScheduler {
    schedule: TickSchedule,
    raft: Raft,
    leader_contact: LastLeaderContact,
    server_metrics: ServerMetrics,
    has_raft_stopped: bool,
    delay: Duration,
}

impl TickScheduler {
    fn next_action(&mut self) -> TickAction {
        let metrics = self.server_metrics.borrow_and_update();
        let is_leader = metrics.state == ServerState::Leader;
        let has_leader = metrics.state == ServerState::Follower && metrics.current_leader.is_some();
        drop(metrics);
        self.schedule
            .action(is_leader, has_leader, self.leader_contact.elapsed())
    }
}

impl Work for TickScheduler {
    async fn round(&mut self) -> RoundResult {
        if self.has_raft_stopped {
            return Ok(Round::Stopped);
        }
        let action = self.next_action();
        self.raft.runtime_config().tick(matches!(action, TickAction::Ticks(_)));
        if matches!(action, TickAction::Heartbeat(_))
            && let Err(error) = self.raft.trigger().heartbeat().await
        {
            tracing::info!(%error, "raft has stopped");
            return Ok(Round::Stopped);
        }
        let (TickAction::Ticks(delay) | TickAction::Heartbeat(delay) | TickAction::Idle(delay)) = action;
        self.delay = delay;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        self.has_raft_stopped = self.server_metrics.changed().await.is_err();
    }

    fn next_delay(&self) -> Option<Duration> {
        Some(self.delay)
    }

    async fn stop(&mut self) {
        // During shutdown, which may include a leadership transfer, Raft runs on its own timers.
        self.raft.runtime_config().tick(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEDULE: TickSchedule = TickSchedule {
        heartbeat: Duration::from_millis(75),
        leader_timeout: Duration::from_millis(120),
    };

    #[test]
    fn follower_is_idle_until_leader_timeout() {
        let since_contact = |millis| Some(Duration::from_millis(millis));
        assert_eq!(
            SCHEDULE.action(false, true, since_contact(50)),
            TickAction::Idle(Duration::from_millis(70))
        );
        assert_eq!(
            SCHEDULE.action(false, true, since_contact(120)),
            TickAction::Ticks(SCHEDULE.heartbeat)
        );
        assert_eq!(
            SCHEDULE.action(false, true, None),
            TickAction::Ticks(SCHEDULE.heartbeat)
        );
        // This is a candidate, or a follower without a leader.
        assert_eq!(
            SCHEDULE.action(false, false, since_contact(1)),
            TickAction::Ticks(SCHEDULE.heartbeat)
        );
    }

    #[test]
    fn leader_sends_heartbeats() {
        assert_eq!(
            SCHEDULE.action(true, false, None),
            TickAction::Heartbeat(SCHEDULE.heartbeat)
        );
    }
}
