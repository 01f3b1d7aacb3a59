//! The timeout for requests that wait for a leader.
//!
//! Requests wait through an election, because the client would otherwise just retry. A node that has had no leader for
//! longer than the timeout fails requests immediately, so that a minority never looks like a slow majority.

use std::time::Duration;

use conclave_consensus::Consensus;
use conclave_runtime::{FailureTimeout, Shutdown, Tasks};
use tokio::sync::watch;
use tokio::time::Instant;

/// Timeout for waiting for a leader. It is longer than an election and shorter than client timeouts (Patroni's default
/// is 3.3 s).
const LEADER_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(2500);
/// Delay between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Tracks how long there has been no leader and computes request deadlines from that. It is cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct LeaderTimeout {
    leaderless_since: watch::Sender<Option<Instant>>,
}

impl LeaderTimeout {
    pub(crate) fn start(consensus: &Consensus, tasks: &Tasks) -> Self {
        let leader_timeout = Self::default();
        tasks.spawn_event_loop(
            "leader watch",
            leader_timeout
                .clone()
                .track_leadership(consensus.clone(), tasks.shutdown()),
        );
        leader_timeout
    }

    async fn track_leadership(self, consensus: Consensus, shutdown: Shutdown) {
        let mut leadership = consensus.leadership();
        loop {
            let has_leader = {
                let now = leadership.borrow_and_update();
                now.leader.is_some() && now.has_quorum
            };
            let before = self.leaderless_since();
            if has_leader != before.is_none() {
                self.leaderless_since.send_replace((!has_leader).then(Instant::now));
            }
            if !matches!(shutdown.run_until(leadership.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    /// Returns the time since which there has been no leader, or `None` if there is one.
    pub(crate) fn leaderless_since(&self) -> Option<Instant> {
        *self.leaderless_since.borrow()
    }

    /// Waits until this node has had no leader for longer than the timeout. If that is already the case, it waits for
    /// the next loss of a leader.
    pub(crate) async fn expiry(&self) {
        let mut leaderless_since = self.leaderless_since.subscribe();
        loop {
            let deadline = leaderless_since
                .borrow_and_update()
                .map(|since| since + LEADER_TIMEOUT.get());
            // This value owns the sender, so the channel stays open.
            let changed = leaderless_since.changed();
            match deadline.filter(|deadline| *deadline > Instant::now()) {
                None => drop(changed.await),
                Some(deadline) => {
                    if tokio::time::timeout_at(deadline, changed).await.is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// Returns the time until which a new request waits for a leader.
    pub(crate) fn deadline(&self) -> Instant {
        let now = Instant::now();
        match self.leaderless_since() {
            None => now + LEADER_TIMEOUT.get(),
            // The request still gets one short attempt.
            Some(since) => (since + LEADER_TIMEOUT.get()).max(now + RETRY_INTERVAL),
        }
    }

    /// Returns the delay between two attempts.
    pub(crate) fn retry_interval(&self) -> Duration {
        RETRY_INTERVAL
    }
}
