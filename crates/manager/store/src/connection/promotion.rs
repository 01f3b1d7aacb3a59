//! Decides when a pool's callers may connect while a new primary takes over.
//!
//! A new primary has empty caches, and a new leader starts all of its jobs at once. Their logins and plans cost many
//! times more than the requests that have waited for the failover, so those requests go first.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// How long background jobs leave a new primary to the requests.
pub(crate) const BACKGROUND_DELAY: Duration = Duration::from_millis(300);
/// A node that is cut off never sees the end of a promotion, and its callers must get the proxy's error.
const MAX_PROMOTION_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, Default)]
enum Phase {
    #[default]
    NotStarted,
    StartedAt(Instant),
    FinishedAt(Instant),
}

/// The progress of the latest promotion.
#[derive(Default)]
pub(crate) struct Promotion(watch::Sender<Phase>);

impl Promotion {
    pub(crate) fn record_start(&self) {
        self.0.send_replace(Phase::StartedAt(Instant::now()));
    }

    pub(crate) fn record_end(&self) {
        self.0.send_replace(Phase::FinishedAt(Instant::now()));
    }

    /// Runs `connect` once the latest promotion has been over for `delay`. A promotion cancels and repeats a running
    /// attempt, which would otherwise wait at the proxy and reach the new primary first.
    pub(crate) async fn connect_after<F: Future>(&self, delay: Duration, connect: impl Fn() -> F) -> F::Output {
        let mut phases = self.0.subscribe();
        loop {
            let wait = match *phases.borrow_and_update() {
                Phase::NotStarted => Duration::ZERO,
                Phase::StartedAt(start) => MAX_PROMOTION_WAIT.saturating_sub(start.elapsed()),
                Phase::FinishedAt(end) => delay.saturating_sub(end.elapsed()),
            };
            let attempt = async {
                if !wait.is_zero() {
                    tokio::time::sleep(wait).await;
                }
                connect().await
            };
            tokio::select! {
                biased;
                () = conclave_runtime::job::changed(&mut phases) => {}
                result = attempt => return result,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_promotion_postpones_a_running_connection_attempt() {
        let step = Duration::from_millis(100);
        let promotion = Promotion::default();
        let start = Instant::now();
        let connect = || async move {
            let attempted_after = start.elapsed();
            tokio::time::sleep(2 * step).await;
            attempted_after
        };
        let failover = async {
            tokio::time::sleep(step).await;
            promotion.record_start();
            tokio::time::sleep(step).await;
            promotion.record_end();
        };
        let (request, job, ()) = tokio::join!(
            promotion.connect_after(Duration::ZERO, connect),
            promotion.connect_after(BACKGROUND_DELAY, connect),
            failover
        );
        assert_eq!(request, 2 * step);
        assert_eq!(job, 2 * step + BACKGROUND_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn a_promotion_that_never_ends_stops_delaying_connections() {
        let promotion = Promotion::default();
        let connect = || promotion.connect_after(BACKGROUND_DELAY, || std::future::ready(()));
        assert!(connect().now_or_never().is_some());
        promotion.record_start();
        assert!(connect().now_or_never().is_none());
        tokio::time::advance(MAX_PROMOTION_WAIT).await;
        assert!(connect().now_or_never().is_some());
    }
}
