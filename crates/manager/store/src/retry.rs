//! The retry policy for database requests during a failover.

use std::time::Duration;

use conclave_runtime::Backoff;

use crate::{StoreError, request_transaction};

const FIRST_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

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
    let mut backoff = Backoff::new(FIRST_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        match request().await {
            Err(error) if error.is_transient() && !request_transaction::is_active() => {}
            result => return result,
        }
        tokio::time::sleep(backoff.next_delay()).await;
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
}
