//! Limits how often a standby reconnects. Its retry interval is 10 ms, and each attempt forks a process on two nodes.

use std::time::Duration;

use tokio::time::Instant;

/// A failover needs one connection for each of the two timelines, and may interrupt a third.
const IMMEDIATE_ATTEMPTS: u32 = 3;
const DELAY: Duration = Duration::from_millis(100);
/// An attempt after this time without one is not a retry.
const RESET_AFTER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct ReconnectLimit {
    attempts: u32,
    last_attempt: Option<Instant>,
}

impl ReconnectLimit {
    /// Records an attempt, and returns its delay if it has one.
    pub(super) fn delay(&mut self, now: Instant) -> Option<Duration> {
        let previous = self.last_attempt.replace(now);
        if previous.is_some_and(|previous| now - previous >= RESET_AFTER) {
            self.attempts = 0;
        }
        self.attempts = self.attempts.saturating_add(1);
        (self.attempts > IMMEDIATE_ATTEMPTS).then_some(DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_reconnects_are_delayed() {
        let start = Instant::now();
        let mut limit = ReconnectLimit::default();
        let delays = [0, 10, 20, 30, 140, 5000].map(|ms| limit.delay(start + Duration::from_millis(ms)));
        assert_eq!(delays, [None, None, None, Some(DELAY), Some(DELAY), None]);
    }
}
