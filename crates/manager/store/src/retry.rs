//! The retry policy for database requests during a failover.

use std::time::Duration;

use conclave_runtime::Backoff;
use tokio::time::Instant;

use crate::{StoreError, request_transaction};

const FIRST_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

const FIRST_REQUEST_RETRY_DELAY: Duration = Duration::from_millis(10);
/// This delay adds to the pause that a client sees during a failover, so it must stay short.
const MAX_REQUEST_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The delays between the attempts of one database request, and the deadline for retrying it. The caller decides which
/// failures to retry.
#[derive(Debug)]
pub struct RetryPolicy {
    backoff: Backoff,
    deadline: Option<Instant>,
}

impl RetryPolicy {
    /// Creates the policy for a request that a client is waiting for. The timeout starts now, so create the policy
    /// before the first attempt.
    pub fn with_timeout(timeout: Duration) -> Self {
        Self {
            backoff: Backoff::new(FIRST_REQUEST_RETRY_DELAY, MAX_REQUEST_RETRY_DELAY),
            deadline: Some(Instant::now() + timeout),
        }
    }

    fn without_timeout() -> Self {
        Self {
            backoff: Backoff::new(FIRST_RETRY_DELAY, MAX_RETRY_DELAY),
            deadline: None,
        }
    }

    /// Returns whether the deadline has passed, in which case the caller must stop retrying.
    pub fn is_expired(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Waits until the next attempt is due.
    pub async fn wait(&mut self) {
        let delay = self.backoff.next_delay();
        tokio::time::sleep(delay).await;
    }
}

/// An error that a database outage can cause.
pub trait Transient {
    /// Returns whether the same request may succeed once the database is available again.
    fn is_transient(&self) -> bool;
}

impl Transient for StoreError {
    fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::UnknownOutcome)
    }
}

/// Retries a request with exponential backoff for as long as the database is unavailable. Drop the future to stop,
/// for example with [`conclave_runtime::Shutdown::run_until`].
///
/// The request must be idempotent, because a write may have committed before its connection was lost.
///
/// # Errors
/// Returns the first error that is not transient. Nothing is retried inside a [`request_transaction`], because that
/// transaction is lost with its connection.
pub async fn retry_on_unavailable<T, E, F>(request: impl Fn() -> F) -> Result<T, E>
where
    E: Transient,
    F: Future<Output = Result<T, E>>,
{
    let mut retry = RetryPolicy::without_timeout();
    loop {
        match request().await {
            Err(error) if error.is_transient() && !request_transaction::is_active() => {}
            result => return result,
        }
        retry.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn only_transient_errors_are_retried() {
        let results = [
            Err(StoreError::Unavailable("failover".into())),
            Err(StoreError::UnknownOutcome),
            Err(StoreError::Conflict("exists".into())),
            Ok(1),
        ];
        let results = RefCell::new(results.into_iter());
        let request = || std::future::ready(results.borrow_mut().next().unwrap());
        assert!(matches!(
            retry_on_unavailable(request).await,
            Err(StoreError::Conflict(_))
        ));
        assert_eq!(retry_on_unavailable(request).await.unwrap(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn policy_with_timeout_waits_at_most_50_ms_and_expires() {
        let timeout = Duration::from_secs(1);
        // Tokio's timer rounds up to the next millisecond.
        let max_delay = Duration::from_millis(51);
        let start = Instant::now();
        let mut retry = RetryPolicy::with_timeout(timeout);
        while start.elapsed() < timeout {
            assert!(!retry.is_expired());
            let before = Instant::now();
            retry.wait().await;
            assert!(before.elapsed() <= max_delay);
        }
        assert!(retry.is_expired());
    }
}
