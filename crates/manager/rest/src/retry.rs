//! Retries requests that lose their database connection. Clients would otherwise repeat the same request or give up.

use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::Method;
use axum::middleware::Next;
use axum::response::Response;
use conclave_services::{Error, Result};
use conclave_store::{request_retry, request_transaction};

/// Marks a response whose only error is that the database became unavailable.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DatabaseUnavailable;

/// Retry timeout, long enough for a failover. A request that had to wait for a connection has already exceeded it and
/// is not retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Each attempt waits for a working connection, so a failover costs only one.
const MAX_ATTEMPTS: u32 = 3;

/// Repeats work that has changed nothing because the database became unavailable. An unknown outcome is never retried,
/// and neither is one part of a larger transaction.
pub(crate) async fn retry_rolled_back<T, F>(attempt: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut attempts = 0;
    let is_retryable = |error: &Error| {
        attempts += 1;
        error.is_database_unavailable && attempts < MAX_ATTEMPTS && !request_transaction::is_active()
    };
    request_retry(RETRY_TIMEOUT).run(attempt, is_retryable).await
}

pub(crate) async fn retry_reads(request: Request, next: Next) -> Response {
    if !matches!(*request.method(), Method::GET | Method::HEAD) || !request.body().is_end_stream() {
        return next.run(request).await;
    }
    let (parts, _empty) = request.into_parts();
    let attempt = || async {
        let request = Request::from_parts(parts.clone(), Body::empty());
        let response = next.clone().run(request).await;
        if response.extensions().get::<DatabaseUnavailable>().is_none() {
            return Ok(response);
        }
        tracing::debug!(
            path = parts.uri.path(),
            "the database connection was lost during a read"
        );
        Err(response)
    };
    let outcome = request_retry(RETRY_TIMEOUT).run(attempt, |_| true).await;
    outcome.unwrap_or_else(|last_response| last_response)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use axum::Router;
    use axum::http::StatusCode;
    use axum::middleware::from_fn;
    use axum::routing::get;
    use conclave_store::StoreError;
    use tower::ServiceExt;

    use super::*;
    use crate::error::Rejection;

    #[tokio::test]
    async fn only_a_write_that_was_rolled_back_is_retried() {
        for (error, expected) in [
            (StoreError::Unavailable("failover".into()), MAX_ATTEMPTS),
            (StoreError::UnknownOutcome, 1),
            (StoreError::Conflict("exists".into()), 1),
        ] {
            let mut calls = 0;
            let attempt = || {
                calls += 1;
                std::future::ready(Result::<()>::Err(error.clone().into()))
            };
            assert!(retry_rolled_back(attempt).await.is_err());
            assert_eq!(calls, expected, "{error}");
        }
    }

    #[tokio::test]
    async fn the_middleware_retries_only_reads() {
        let calls = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&calls);
        let handler = async move || match counter.fetch_add(1, Ordering::Relaxed) % 3 {
            2 => Ok("here"),
            _ => Err(Rejection::from(StoreError::Unavailable("gone".into()))),
        };
        let busy = async || Rejection(conclave_services::Error::unavailable("not the database"));
        let app = Router::new()
            .route("/", get(handler.clone()).post(handler))
            .route("/busy", get(busy))
            .layer(from_fn(retry_reads));
        let send = async |method: Method, path: &str| {
            let request = Request::builder().method(method).uri(path).body(Body::empty());
            let app = app.clone();
            app.oneshot(request.unwrap()).await.unwrap().status()
        };
        assert_eq!(send(Method::GET, "/").await, StatusCode::OK);
        assert_eq!(calls.load(Ordering::Relaxed), 3);
        assert_eq!(send(Method::POST, "/").await, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(calls.load(Ordering::Relaxed), 4);
        assert_eq!(send(Method::GET, "/busy").await, StatusCode::SERVICE_UNAVAILABLE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_is_not_retried_after_5_seconds() {
        for (attempt_millis, expected_calls) in [(4_900, 2), (5_000, 1)] {
            let mut calls = 0;
            let attempt = || {
                calls += 1;
                async move {
                    tokio::time::sleep(Duration::from_millis(attempt_millis)).await;
                    Result::<()>::Err(StoreError::Unavailable("failover".into()).into())
                }
            };
            assert!(retry_rolled_back(attempt).await.is_err());
            assert_eq!(calls, expected_calls, "each attempt takes {attempt_millis} ms");
        }
    }
}
