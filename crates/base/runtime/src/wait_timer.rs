//! Measures how long a probe waits, including a wait that has not ended.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// How long a finished wait is remembered.
const WINDOW: Duration = Duration::from_secs(60);
/// Shorter waits are not remembered.
const MIN_WAIT: Duration = Duration::from_secs(1);

/// The current and the recent waits of one probe. Clones share them, so a probe that hangs can be observed.
#[derive(Debug, Clone, Default)]
pub struct WaitTimer(Arc<Mutex<Waits>>);

#[derive(Debug, Default)]
struct Waits {
    since: Option<Instant>,
    /// The end and the duration of each recent wait.
    recent: VecDeque<(Instant, Duration)>,
}

impl WaitTimer {
    fn waits(&self) -> MutexGuard<'_, Waits> {
        self.0.lock()
    }

    /// Starts a wait unless one is in progress, or ends it.
    pub fn set_waiting(&self, is_waiting: bool) {
        let mut waits = self.waits();
        if is_waiting {
            waits.since.get_or_insert_with(Instant::now);
            return;
        }
        waits.recent.retain(|(end, _)| end.elapsed() < WINDOW);
        let duration = waits.since.take().map(|since| since.elapsed());
        if let Some(duration) = duration.filter(|duration| *duration >= MIN_WAIT) {
            waits.recent.push_back((Instant::now(), duration));
        }
    }

    /// Returns the duration of the wait in progress, or zero.
    pub fn current(&self) -> Duration {
        self.waits().since.map(|since| since.elapsed()).unwrap_or_default()
    }

    /// Returns the longest wait of the last minute, including the one in progress.
    pub fn slowest(&self) -> Duration {
        let current = self.current();
        let waits = self.waits();
        let recent = waits.recent.iter().filter(|(end, _)| end.elapsed() < WINDOW);
        recent.map(|(_, duration)| *duration).fold(current, Duration::max)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_wait_counts_while_it_lasts_and_for_a_minute_after_it() {
        let timer = WaitTimer::default();
        for seconds in [9, 5] {
            timer.set_waiting(true);
            advance(Duration::from_secs(seconds)).await;
            timer.set_waiting(true);
            assert_eq!(timer.current().as_secs(), seconds);
            timer.set_waiting(false);
        }
        assert_eq!((timer.current().as_secs(), timer.slowest().as_secs()), (0, 9));
        advance(Duration::from_secs(56)).await;
        assert_eq!(timer.slowest().as_secs(), 5);
        advance(Duration::from_secs(5)).await;
        assert_eq!(timer.slowest().as_secs(), 0);
    }
}
