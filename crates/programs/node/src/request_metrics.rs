//! Request counts, latencies and internal errors of the REST API.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use axum::Router;
use axum::extract::{MatchedPath, Request};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use conclave_rest::HealthVerdict;
use conclave_status::details::{RequestCounts, RequestsDetails};
use futures::FutureExt;
use parking_lot::Mutex;
use prometheus::{CounterVec, IntCounter, IntCounterVec, Opts, Registry};
use tokio::time::Instant;

use crate::internal_errors::InternalErrors;

/// Request metrics since startup, by outcome. Clones share the same counters.
#[derive(Clone)]
pub(crate) struct RequestMetrics {
    counts: IntCounterVec,
    seconds: CounterVec,
    pub(crate) shed: IntCounter,
    internal_errors: Arc<Mutex<InternalErrors>>,
}

impl RequestMetrics {
    pub(crate) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let help = "REST requests, by outcome: `served`, `refused` (4xx) or `failed` (5xx).";
        let counts = IntCounterVec::new(Opts::new("conclave_http_requests_total", help), &["outcome"])?;
        let help = "Time spent on REST requests, by outcome.";
        let seconds = CounterVec::new(Opts::new("conclave_http_request_seconds_total", help), &["outcome"])?;
        let help = "REST requests that were rejected with 503 because the node was overloaded.";
        let shed = IntCounter::new("conclave_http_requests_shed_total", help)?;
        registry.register(Box::new(counts.clone()))?;
        registry.register(Box::new(seconds.clone()))?;
        registry.register(Box::new(shed.clone()))?;
        let metrics = Self {
            counts,
            seconds,
            shed,
            internal_errors: Arc::default(),
        };
        // Reading the counters creates them, so that every outcome is exported from the start.
        metrics.details();
        Ok(metrics)
    }

    /// Adds middleware that records the count and duration of responses from `routes`.
    pub(crate) fn instrument(self, routes: Router) -> Router {
        routes.layer(from_fn(move |request: Request, next: Next| {
            let metrics = self.clone();
            async move { metrics.measure(request, next).await }
        }))
    }

    async fn measure(&self, request: Request, next: Next) -> Response {
        let started = Instant::now();
        let method = request.method().clone();
        let template = request.extensions().get::<MatchedPath>().cloned();
        // The panic hook logs a handler's panic. It would otherwise only close the connection, and count as nothing.
        let handled = AssertUnwindSafe(next.run(request)).catch_unwind().await;
        let response = handled.unwrap_or_else(|_panic| conclave_rest::panic_response());
        let status = response.status().as_u16();
        let outcome = match status {
            ..400 => "served",
            400..500 => "refused",
            500.. => "failed",
        };
        self.counts.with_label_values(&[outcome]).inc();
        self.seconds
            .with_label_values(&[outcome])
            .inc_by(started.elapsed().as_secs_f64());
        if response.extensions().get::<HealthVerdict>().is_none() {
            let path = template.as_ref().map_or("(no route)", MatchedPath::as_str);
            let route = || format!("{method} {path}");
            self.internal_errors
                .lock()
                .record(Instant::now().into_std(), status, route);
        }
        response
    }

    /// Returns the description of the cause while requests keep getting internal errors.
    pub(crate) fn internal_errors(&self) -> Option<String> {
        self.internal_errors.lock().cause(Instant::now().into_std())
    }

    /// Returns counts and total durations, from which dashboards compute rates and averages.
    pub(crate) fn details(&self) -> RequestsDetails {
        let counts = |outcome| RequestCounts {
            count: self.counts.with_label_values(&[outcome]).get(),
            seconds: self.seconds.with_label_values(&[outcome]).get(),
        };
        RequestsDetails {
            served: counts("served"),
            refused: counts("refused"),
            failed: counts("failed"),
            shed: self.shed.get(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::Extension;
    use axum::body::Body;
    use axum::http::StatusCode;
    use axum::routing::get;
    use tower::ServiceExt;

    use super::*;

    const FAILED: StatusCode = StatusCode::INTERNAL_SERVER_ERROR;

    async fn buggy_handler() -> StatusCode {
        panic!("the handler has a bug")
    }

    async fn cause_after_repeating(path: &str) -> Option<String> {
        let metrics = RequestMetrics::register(&Registry::new()).unwrap();
        let routes = Router::new()
            .route("/secrets/{key}", get(async || FAILED))
            .route("/panic", get(buggy_handler))
            .route("/ok", get(async || (FAILED, Extension(HealthVerdict), "FAIL")));
        let routes = metrics.clone().instrument(routes);
        for _ in 0..3 {
            let request = Request::get(path).body(Body::empty()).unwrap();
            assert_eq!(routes.clone().oneshot(request).await.unwrap().status(), FAILED);
            tokio::time::advance(Duration::from_secs(5)).await;
        }
        metrics.internal_errors()
    }

    #[tokio::test(start_paused = true)]
    async fn errors_and_panics_are_reported_by_route_but_health_checks_are_not() {
        let cause = cause_after_repeating("/secrets/payroll?passphrase=1").await.unwrap();
        assert!(cause.contains("(3 of GET /secrets/{key})"), "{cause}");
        assert!(cause_after_repeating("/panic").await.is_some());
        assert_eq!(cause_after_repeating("/ok").await, None);
    }
}
