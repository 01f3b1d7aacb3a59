//! Reads that lose the database half-way are done again: clients would only ask the same once more, or give up.

use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::Method;
use axum::middleware::Next;
use axum::response::Response;

/// Marks an answer that says only that the database went away.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Interrupted;

/// A failover is over by then. Whoever waits for a connection has waited longer already, and gets the answer.
const PATIENCE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(50);

pub(crate) async fn read_again(request: Request, next: Next) -> Response {
    if !matches!(*request.method(), Method::GET | Method::HEAD) || !request.body().is_end_stream() {
        return next.run(request).await;
    }
    let (parts, _empty) = request.into_parts();
    let start = Instant::now();
    loop {
        let request = Request::from_parts(parts.clone(), Body::empty());
        let response = next.clone().run(request).await;
        if response.extensions().get::<Interrupted>().is_none() || start.elapsed() > PATIENCE {
            return response;
        }
        tracing::debug!(
            path = parts.uri.path(),
            "the database connection was lost during a read; retrying"
        );
        tokio::time::sleep(PAUSE).await;
    }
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
    use crate::error::ApiError;

    #[tokio::test]
    async fn reads_outlive_a_failover_and_writes_are_done_once() {
        let asked = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&asked);
        let answer = async move || match counted.fetch_add(1, Ordering::Relaxed) % 3 {
            2 => Ok("here"),
            _ => Err(ApiError::from(StoreError::Unavailable("gone".into()))),
        };
        let busy = async || ApiError::unavailable("not the database");
        let app = Router::new()
            .route("/", get(answer.clone()).post(answer))
            .route("/busy", get(busy))
            .layer(from_fn(read_again));
        let ask = async |method: Method, path: &str| {
            let request = Request::builder().method(method).uri(path).body(Body::empty());
            let app = app.clone();
            app.oneshot(request.unwrap()).await.unwrap().status()
        };
        assert_eq!(ask(Method::GET, "/").await, StatusCode::OK);
        assert_eq!(asked.load(Ordering::Relaxed), 3);
        assert_eq!(ask(Method::POST, "/").await, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(asked.load(Ordering::Relaxed), 4);
        assert_eq!(ask(Method::GET, "/busy").await, StatusCode::SERVICE_UNAVAILABLE);
    }
}
