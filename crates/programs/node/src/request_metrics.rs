//! Request counts and latencies of the REST API.

use std::time::Instant;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use conclave_status::details::{RequestCounts, RequestsDetails};
use prometheus::{CounterVec, IntCounter, IntCounterVec, Opts, Registry};

/// Request metrics since startup, by outcome. Clones share the same counters.
#[derive(Clone)]
pub(crate) struct RequestMetrics {
    counts: IntCounterVec,
    seconds: CounterVec,
    pub(crate) shed: IntCounter,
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
        let metrics = Self { counts, seconds, shed };
        // Reading the counters creates them, so that every outcome is exported from the start.
        metrics.details();
        Ok(metrics)
    }

    /// Adds middleware that records the count and duration of responses from `routes`.
    pub(crate) fn instrument(self, routes: Router) -> Router {
        routes.layer(from_fn(move |request: Request, next: Next| {
            let metrics = self.clone();
            async move {
                let started = Instant::now();
                let response = next.run(request).await;
                let outcome = match response.status().as_u16() {
                    ..400 => "served",
                    400..500 => "refused",
                    500.. => "failed",
                };
                metrics.counts.with_label_values(&[outcome]).inc();
                metrics
                    .seconds
                    .with_label_values(&[outcome])
                    .inc_by(started.elapsed().as_secs_f64());
                response
            }
        }))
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
