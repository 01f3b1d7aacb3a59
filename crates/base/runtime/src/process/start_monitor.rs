//! Records the starts and failures of a supervised server, so that the status can name a restart loop.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Process;

/// This many consecutive failures are a restart loop.
const RESTART_LOOP_FAILURES: u32 = 3;
/// A server that has run for this long since it became ready is stable.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// The recent starts of one server, as the status API shows them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartStatus {
    /// Whether the supervisor is waiting for the server to become ready.
    pub starting: bool,
    /// The number of failures since the server was last stable.
    pub failures: u32,
    pub last_failure: Option<String>,
}

impl StartStatus {
    pub fn is_restart_loop(&self) -> bool {
        self.failures >= RESTART_LOOP_FAILURES
    }
}

#[derive(Debug, Default)]
struct History {
    status: StartStatus,
    ready_since: Option<Instant>,
    data_lost_at: Option<Timestamp>,
    process: Option<Process>,
}

impl History {
    fn status_at(&self, now: Instant) -> StartStatus {
        let is_stable = self.ready_since.is_some_and(|time| now - time >= STABLE_AFTER);
        if is_stable {
            StartStatus::default()
        } else {
            self.status.clone()
        }
    }
}

/// A handle that a supervisor writes and the health report reads. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct StartMonitor(watch::Sender<History>);

/// Marks a server as starting until it is dropped.
#[must_use]
pub struct StartGuard(StartMonitor);

impl StartMonitor {
    /// Marks the server as starting. The caller must drop the guard if the start stalls, because
    /// `conclave local up` waits for as long as it exists.
    pub fn starting(&self) -> StartGuard {
        self.update(|status| status.starting = true);
        StartGuard(self.clone())
    }

    /// Records that the server failed to start, exited or hung.
    pub fn record_failure(&self, reason: impl ToString) {
        self.update(|status| {
            status.failures = status.failures.saturating_add(1);
            status.last_failure = Some(reason.to_string());
        });
    }

    /// Records that the server responds. Further calls change nothing until the next start or failure.
    pub fn record_ready(&self) {
        self.0.send_modify(|history| {
            history.ready_since.get_or_insert_with(Instant::now);
        });
    }

    pub fn record_process(&self, process: Process) {
        self.0.send_modify(|history| history.process = Some(process));
    }

    /// Returns the process that was recorded last. It may have exited.
    pub fn process(&self) -> Option<Process> {
        self.0.borrow().process
    }

    /// Records that the server continues without damaged files.
    pub fn record_data_loss(&self) {
        let now = crate::clock::now();
        self.0.send_modify(|history| history.data_lost_at = Some(now));
    }

    pub fn data_lost_at(&self) -> Option<Timestamp> {
        self.0.borrow().data_lost_at
    }

    pub fn status(&self) -> StartStatus {
        self.0.borrow().status_at(Instant::now())
    }

    fn update(&self, change: impl FnOnce(&mut StartStatus)) {
        let now = Instant::now();
        self.0.send_modify(|history| {
            history.status = history.status_at(now);
            history.ready_since = None;
            change(&mut history.status);
        });
    }
}

impl Drop for StartGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|history| history.status.starting = false);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_failing_starts_are_a_restart_loop_until_the_server_is_stable() {
        let monitor = StartMonitor::default();
        for _ in 0..3 {
            assert!(!monitor.status().is_restart_loop());
            let guard = monitor.starting();
            advance(STABLE_AFTER * 10).await;
            assert!(monitor.status().starting);
            drop(guard);
            monitor.record_failure("stalled");
        }
        advance(STABLE_AFTER * 10).await;
        monitor.record_ready();
        advance(STABLE_AFTER / 2).await;
        assert!(monitor.status().is_restart_loop());
        assert_eq!(monitor.status().last_failure.as_deref(), Some("stalled"));
        advance(STABLE_AFTER / 2).await;
        assert_eq!(monitor.status(), StartStatus::default());
    }

    #[tokio::test(start_paused = true)]
    async fn rare_failures_are_no_restart_loop() {
        let monitor = StartMonitor::default();
        for _ in 0..5 {
            monitor.record_failure("killed");
            assert_eq!(monitor.status().failures, 1);
            monitor.record_ready();
            advance(STABLE_AFTER).await;
        }
    }
}
