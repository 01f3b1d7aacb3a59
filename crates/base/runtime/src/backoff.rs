//! Exponential backoff for retries.

use std::time::Duration;

/// Exponential backoff with jitter. The delay doubles from `initial` up to `max`, and there is no limit on the number
/// of retries.
#[derive(Debug, Clone)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Creates a backoff that starts at `initial` and never exceeds `max`.
    pub fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            next: initial,
        }
    }

    /// Returns the delay before the next retry. It is between 50% and 100% of the current step, so that peers do not
    /// retry simultaneously.
    pub fn next_delay(&mut self) -> Duration {
        self.next_delay_with(rand::random_range(0.0..=1.0))
    }

    /// Like [`Self::next_delay`], but the caller supplies the jitter (0 to 1), which makes the delays deterministic.
    pub fn next_delay_with(&mut self, jitter: f64) -> Duration {
        let step = self.next.min(self.max);
        self.next = step.saturating_mul(2).min(self.max);
        step.mul_f64(0.5 + jitter.clamp(0.0, 1.0) / 2.0)
    }

    /// Resets the delay to its initial value after a success.
    pub fn reset(&mut self) {
        self.next = self.initial;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_to_max_and_resets() {
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(35));
        let assert_in_step = |delay: Duration, step: u64| {
            assert!(
                delay <= Duration::from_millis(step) && delay * 2 >= Duration::from_millis(step),
                "{delay:?}"
            );
        };
        assert_in_step(backoff.next_delay(), 10);
        assert_in_step(backoff.next_delay(), 20);
        assert_in_step(backoff.next_delay(), 35);
        assert_in_step(backoff.next_delay(), 35);
        backoff.reset();
        assert_in_step(backoff.next_delay(), 10);
    }
}
