//! The retry policy for database requests during a failover.

use std::time::Duration;

use conclave_runtime::Retry;

use crate::{StoreError, request_transaction};

const FIRST_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

const FIRST_REQUEST_RETRY_DELAY: Duration = Duration::from_millis(10);
/// This delay adds to the pause that a client sees during a failover, so it must stay short.
const MAX_REQUEST_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Returns the policy for a request that a client is waiting for. It never cancels an attempt.
pub fn request_retry<E>(timeout: Duration) -> Retry<E> {
    Retry::with_backoff(FIRST_REQUEST_RETRY_DELAY, MAX_REQUEST_RETRY_DELAY).give_up_after(timeout)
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
    let retry = Retry::with_backoff(FIRST_RETRY_DELAY, MAX_RETRY_DELAY);
    let is_retryable = |error: &E| error.is_transient() && !request_transaction::is_active();
    retry.run(request, is_retryable).await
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
    async fn request_retry_waits_at_most_50_ms_and_expires() {
        let mut attempts = 0;
        let fail = || {
            attempts += 1;
            std::future::ready(Err::<(), ()>(()))
        };
        assert!(
            request_retry(Duration::from_secs(1))
                .run(fail, |()| true)
                .await
                .is_err()
        );
        assert!(attempts > 20, "{attempts}");
    }
}
