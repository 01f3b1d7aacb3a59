//! Probes this node's server the way its clients use it, independently of the driver task, which a hung disk blocks
//! too.

use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Tasks, WaitTimer, allow_blocking};
use conclave_status::details::Stall;
use tokio::time::Instant;

use super::Shared;
use super::session::{Activity, Session};
use crate::{DatabaseError, MAX_TASK_AGE, PROBE_TASK};

const INTERVAL: Duration = Duration::from_secs(1);
/// The probe reconnects this often, because a server can serve its sessions and yet accept no new ones.
const SESSION_LIFETIME: Duration = Duration::from_secs(10);
const DISK_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(3);
const WAL_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(4);
const STATUS_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(4);
const SERVER_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(10);
/// A server that hangs for this long is killed, so that the driver starts it again.
const KILL_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(30);
/// The sessions that one manager needs: its pool, and those for notifications, leases and probes.
const SESSIONS_PER_MANAGER: usize = 32;

/// What this node's probes are waiting for.
#[derive(Debug, Default)]
pub(super) struct Waits {
    /// A write and sync on the data disk.
    pub(super) disk: WaitTimer,
    /// A write or sync of the WAL, which may be on another disk.
    wal: WaitTimer,
    /// The driver's status query of a server that has answered it before.
    pub(super) status: WaitTimer,
    /// The driver's next answer from the server, also while a step keeps the driver from asking.
    next_answer: WaitTimer,
    /// A new connection and a query.
    response: WaitTimer,
    /// The receipt or the replay of WAL on a standby that is connected to its primary.
    replication: WaitTimer,
}

impl Waits {
    pub(super) fn new(disk: WaitTimer) -> Self {
        Self {
            disk,
            ..Self::default()
        }
    }

    /// Returns the probe that has exceeded its timeout, and its wait.
    pub(super) fn hung(&self) -> Option<(&'static str, Duration)> {
        let probes = [
            ("a sync of the data disk", &self.disk, DISK_TIMEOUT),
            ("a write of the WAL", &self.wal, WAL_TIMEOUT),
            ("a query of the server's state", &self.status, STATUS_TIMEOUT),
            ("a new connection", &self.response, SERVER_TIMEOUT),
            ("the replication of WAL", &self.replication, SERVER_TIMEOUT),
        ];
        let late = probes
            .into_iter()
            .filter(|(_, timer, limit)| timer.current() >= limit.get());
        late.map(|(name, timer, _)| (name, timer.current()))
            .max_by_key(|(_, wait)| *wait)
    }

    pub(super) fn record_answer_to_driver(&self) {
        self.next_answer.set_waiting(false);
        self.next_answer.set_waiting(true);
    }

    /// Returns whether clients should give up. That takes longer than a failover, because a server that is not
    /// replaced may only be slow, like all the others. One that only accepts no new connections keeps its clients.
    fn is_hung_for_clients(&self) -> bool {
        self.response.current().min(self.next_answer.current()) >= SERVER_TIMEOUT.get()
    }

    pub(super) fn stall(&self) -> Stall {
        // An idle standby waits between two keepalive messages, which does not show that its node is slow.
        let timers = [&self.disk, &self.wal, &self.status, &self.response];
        let slowest = timers.into_iter().map(WaitTimer::slowest).max().unwrap_or_default();
        Stall {
            hung_seconds: self.hung().map_or(0, |(_, wait)| wait.as_secs()),
            slowest_seconds: slowest.as_secs(),
        }
    }

    /// Compares two consecutive samples. A wait lasts while there is work and the position that it advances is
    /// unchanged.
    fn record(&self, before: Option<&Activity>, now: Option<&Activity>) {
        let (is_wal_stuck, is_replication_stuck) = before.zip(now).map_or((false, false), |(before, now)| {
            let is_silent = now.last_message.is_some() && now.last_message == before.last_message;
            let is_behind = now.last_message.is_some() && now.replayed < now.flushed;
            // While no WAL arrives, the replay may be waiting for the rest of a record.
            let is_replay_stuck = is_behind && now.flushed > before.flushed && now.replayed == before.replayed;
            (
                now.is_writing_wal && now.flushed == before.flushed,
                is_silent || is_replay_stuck,
            )
        });
        self.wal.set_waiting(is_wal_stuck);
        self.replication.set_waiting(is_replication_stuck);
    }
}

pub(super) struct Probe {
    shared: Arc<Shared>,
    session: Option<(Session, Instant)>,
    last: Option<Activity>,
}

impl Work for Probe {
    async fn round(&mut self) -> RoundResult {
        self.shared.waits.response.set_waiting(true);
        let sampled = self.sample().await;
        // Any other error is a response: the server is stopped, starting or stopping.
        let has_timed_out = matches!(sampled, Err(DatabaseError::Timeout(_)));
        self.shared.waits.response.set_waiting(has_timed_out);
        let result = match sampled {
            Ok(activity) => {
                self.record_activity(Some(activity));
                Ok(Round::Done)
            }
            Err(error) => {
                self.record_activity(None);
                Err(error.into())
            }
        };
        // The driver cannot do this, because its step may be waiting for the same server.
        let is_hung = self.shared.waits.is_hung_for_clients();
        self.shared.change_gates(|gates| gates.close_if_hung(is_hung));
        if self.shared.waits.hung().is_some() {
            allow_blocking(self.kill_hung_server()).await;
        }
        result
    }
}

impl Probe {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            session: None,
            last: None,
        }
    }

    pub(super) fn start(self, tasks: &Tasks) {
        let job = Job::new(PROBE_TASK).every(INTERVAL).max_age(MAX_TASK_AGE).quiet();
        tasks.spawn_job(job, self);
    }

    fn record_activity(&mut self, activity: Option<Activity>) {
        self.shared.waits.record(self.last.as_ref(), activity.as_ref());
        if let Some(activity) = &activity {
            self.shared.integrity.record_failure_count(activity.checksum_failures);
        }
        self.last = activity;
    }

    async fn sample(&mut self) -> Result<Activity, DatabaseError> {
        let (session, opened_at) = match self.session.take() {
            Some((session, opened_at)) if opened_at.elapsed() < SESSION_LIFETIME => (session, opened_at),
            _ => {
                let (session, connection) =
                    Session::connect(&self.shared.layout, self.shared.password.expose(), "postgres").await?;
                Tasks::new("database probe").spawn("session", connection);
                (session, Instant::now())
            }
        };
        let activity = session.activity().await?;
        let reserved = self.shared.state.borrow().nodes().len() * SESSIONS_PER_MANAGER;
        if let Some(share) = activity.exceeded_login_share(reserved) {
            tracing::warn!(
                share,
                "logins use connections that the managers need; closing their newest sessions"
            );
            session.close_login_sessions_beyond(share).await?;
        }
        self.session = Some((session, opened_at));
        Ok(activity)
    }

    /// Kills a server that has hung for too long, unless a slow disk or a lack of CPU time explains the wait.
    async fn kill_hung_server(&self) {
        let waits = &self.shared.waits;
        let Some((probe, _)) = waits.hung().filter(|(_, wait)| *wait >= KILL_TIMEOUT.get()) else {
            return;
        };
        let Some(server) = self.shared.layout.postmaster() else {
            return;
        };
        if waits.disk.slowest() >= DISK_TIMEOUT.get() || server.is_runnable().await {
            return;
        }
        tracing::error!(probe, "postgres hangs; killing it");
        if let Err(error) = server.kill().await {
            tracing::warn!(%error, "the hung postgres did not exit");
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::database::Lsn;

    use super::*;

    /// Returns the probe that hangs after a minute of samples.
    async fn hung_after(sample: impl Fn(u64) -> Activity) -> Option<&'static str> {
        let waits = Waits::default();
        for second in 1..60 {
            waits.record(Some(&sample(second - 1)), Some(&sample(second)));
            tokio::time::advance(INTERVAL).await;
        }
        waits.hung().map(|(probe, _)| probe)
    }

    #[tokio::test(start_paused = true)]
    async fn clients_give_up_only_if_neither_the_probe_nor_the_driver_gets_an_answer() {
        for (is_probe_answered, is_driver_answered) in [(false, false), (false, true), (true, false)] {
            let waits = Waits::default();
            waits.record_answer_to_driver();
            waits.response.set_waiting(!is_probe_answered);
            tokio::time::advance(SERVER_TIMEOUT.get()).await;
            if is_driver_answered {
                waits.record_answer_to_driver();
            }
            assert_eq!(waits.is_hung_for_clients(), !is_probe_answered && !is_driver_answered);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_work_without_progress_is_a_hang() {
        let primary = |flushed, is_writing_wal| Activity {
            flushed: Lsn(flushed),
            is_writing_wal,
            ..Activity::default()
        };
        assert_eq!(hung_after(|_| primary(7, false)).await, None);
        assert_eq!(hung_after(|second| primary(second, true)).await, None);
        assert_eq!(hung_after(|_| primary(7, true)).await, Some("a write of the WAL"));

        let standby = |flushed, replayed, message: u64| Activity {
            flushed: Lsn(flushed),
            replayed: Lsn(replayed),
            last_message: Some(message.to_string()),
            ..Activity::default()
        };
        let replication = Some("the replication of WAL");
        assert_eq!(hung_after(|second| standby(7, 7, second / 3)).await, None);
        assert_eq!(hung_after(|second| standby(9, 7, second / 5)).await, None);
        assert_eq!(hung_after(|second| standby(1000, second, second)).await, None);
        assert_eq!(hung_after(|second| standby(second, 0, second)).await, replication);
        assert_eq!(hung_after(|_| standby(7, 7, 0)).await, replication);
    }
}
