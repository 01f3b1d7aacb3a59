//! Retries with backoff, and with separate timeouts for one attempt and for all attempts.

use std::time::Duration;

use tokio::time::Instant;

use crate::Backoff;

/// The policy for retrying an operation that fails with `E`. By default it has no timeout and cancels no attempt.
#[derive(Debug)]
#[must_use]
pub struct Retry<E> {
    backoff: Backoff,
    has_jitter: bool,
    attempt_timeout: Option<Timeout<E>>,
    total_timeout: Option<Timeout<E>>,
    give_up_after: Duration,
}

#[derive(Debug)]
struct Timeout<E> {
    duration: Duration,
    error: fn() -> E,
}

impl<E> Retry<E> {
    /// Creates a policy whose delay doubles from `initial` up to `max`, with random jitter.
    pub fn with_backoff(initial: Duration, max: Duration) -> Self {
        Self {
            backoff: Backoff::new(initial, max),
            has_jitter: true,
            attempt_timeout: None,
            total_timeout: None,
            give_up_after: Duration::MAX,
        }
    }

    /// Creates a policy with a constant delay. It is deterministic.
    pub fn with_interval(interval: Duration) -> Self {
        Self {
            has_jitter: false,
            ..Self::with_backoff(interval, interval)
        }
    }

    /// Cancels an attempt after `duration`. That attempt fails with `error`, which can be retried like any other.
    pub fn attempt_timeout(mut self, duration: Duration, error: fn() -> E) -> Self {
        self.attempt_timeout = Some(Timeout { duration, error });
        self
    }

    /// Stops after `duration`, and cancels the running attempt. The result is the last attempt's error, or `error` if
    /// no attempt has finished.
    pub fn total_timeout(mut self, duration: Duration, error: fn() -> E) -> Self {
        self.total_timeout = Some(Timeout { duration, error });
        self
    }

    /// Stops at the first failure after `duration`. Unlike [`Self::total_timeout`], it never cancels an attempt.
    pub fn give_up_after(mut self, duration: Duration) -> Self {
        self.give_up_after = duration;
        self
    }

    /// Calls `attempt` until it succeeds. `is_retryable` classifies the errors, and can also log or count them. Drop
    /// the future to stop, for example with [`crate::Shutdown::run_until`].
    ///
    /// # Errors
    /// Returns the first error that is not retryable, or the last error when the time is up.
    pub async fn run<T, F>(
        &self,
        mut attempt: impl FnMut() -> F,
        mut is_retryable: impl FnMut(&E) -> bool,
    ) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        let start = Instant::now();
        let mut backoff = self.backoff.clone();
        let mut last_error = None;
        loop {
            // Boxing keeps the size of this future independent of the attempt's.
            let running = Box::pin(attempt());
            let error = match self.run_attempt(running, start, last_error).await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if self.time_left(start).is_zero() || !is_retryable(&error) || start.elapsed() >= self.give_up_after {
                return Err(error);
            }
            let delay = if self.has_jitter {
                backoff.next_delay()
            } else {
                backoff.next_delay_with(1.0)
            };
            tokio::time::sleep(delay.min(self.time_left(start))).await;
            if self.time_left(start).is_zero() {
                return Err(error);
            }
            last_error = Some(error);
        }
    }

    /// Runs one attempt until the earlier of the two timeouts.
    async fn run_attempt<T>(
        &self,
        attempt: impl Future<Output = Result<T, E>>,
        start: Instant,
        last_error: Option<E>,
    ) -> Result<T, E> {
        let time_left = self.time_left(start);
        let (limit, error) = match (&self.attempt_timeout, &self.total_timeout) {
            (Some(timeout), _) if timeout.duration < time_left => (timeout.duration, (timeout.error)()),
            (_, Some(total)) => (time_left, last_error.unwrap_or_else(total.error)),
            (_, None) => return attempt.await,
        };
        tokio::time::timeout(limit, attempt).await.unwrap_or(Err(error))
    }

    fn time_left(&self, start: Instant) -> Duration {
        let total = self
            .total_timeout
            .as_ref()
            .map_or(Duration::MAX, |total| total.duration);
        total.saturating_sub(start.elapsed())
    }

    /// Like [`Self::run`], for an operation that has no permanent errors. It starts over when the time is up.
    pub async fn until_ok<T, F>(&self, mut attempt: impl FnMut() -> F, mut on_error: impl FnMut(&E)) -> T
    where
        F: Future<Output = Result<T, E>>,
    {
        loop {
            let is_retryable = |error: &E| {
                on_error(error);
                true
            };
            if let Ok(value) = self.run(&mut attempt, is_retryable).await {
                return value;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const HOUR: Duration = Duration::from_secs(3600);

    type Outcome = Result<u32, &'static str>;

    fn policy() -> Retry<&'static str> {
        Retry::with_backoff(SECOND, 4 * SECOND)
    }

    /// Runs attempts with the given durations and outcomes. The return type proves that the future is `Send`.
    fn run(retry: &Retry<&'static str>, script: &[(Duration, Outcome)]) -> impl Future<Output = Outcome> + Send {
        let mut steps = script.iter();
        let attempt = move || {
            let (duration, outcome) = *steps.next().expect("there are too many attempts");
            async move {
                tokio::time::sleep(duration).await;
                outcome
            }
        };
        retry.run(attempt, |error| *error != "permanent")
    }

    #[tokio::test(start_paused = true)]
    async fn permanent_error_stops_the_retries() {
        let script = [(SECOND, Err("busy")), (SECOND, Err("permanent")), (SECOND, Ok(1))];
        assert_eq!(run(&policy(), &script).await, Err("permanent"));
    }

    #[tokio::test(start_paused = true)]
    async fn attempt_timeout_cancels_only_the_hung_attempt() {
        let script = [(HOUR, Ok(1)), (SECOND, Ok(2))];
        assert_eq!(run(&policy(), &script).await, Ok(1));
        let retry = policy().attempt_timeout(5 * SECOND, || "attempt");
        let retry = retry.total_timeout(20 * SECOND, || "total");
        assert_eq!(run(&retry, &script).await, Ok(2));
        assert_eq!(run(&retry, &[(HOUR, Ok(1)); 4]).await, Err("attempt"));
    }

    #[tokio::test(start_paused = true)]
    async fn total_timeout_cancels_the_attempt_and_reports_the_last_error() {
        let retry = policy().total_timeout(20 * SECOND, || "total");
        assert_eq!(run(&retry, &[(HOUR, Ok(1))]).await, Err("total"));
        assert_eq!(run(&retry, &[(SECOND, Err("busy")), (HOUR, Ok(1))]).await, Err("busy"));
    }

    #[tokio::test(start_paused = true)]
    async fn give_up_after_lets_the_running_attempt_finish() {
        let retry = policy().give_up_after(20 * SECOND);
        assert_eq!(run(&retry, &[(SECOND, Err("busy")), (HOUR, Ok(1))]).await, Ok(1));
        assert_eq!(run(&retry, &[(HOUR, Err("busy")), (SECOND, Ok(1))]).await, Err("busy"));
    }

    #[tokio::test(start_paused = true)]
    async fn until_ok_reports_each_error_and_backs_off() {
        let start = Instant::now();
        let mut outcomes = [Err("a"), Err("b"), Err("c"), Ok(1)].into_iter();
        let attempt = || std::future::ready(outcomes.next().unwrap());
        let mut errors = Vec::new();
        assert_eq!(policy().until_ok(attempt, |error| errors.push(*error)).await, 1);
        assert_eq!(errors, ["a", "b", "c"]);
        // The clock is simulated. Jitter removes at most half of each delay.
        assert!(start.elapsed() >= (1 + 2 + 4) * SECOND / 2);
    }
}
