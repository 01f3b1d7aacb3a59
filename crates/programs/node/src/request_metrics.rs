//! Request counts and latencies of the REST API.

use std::time::Instant;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use conclave_consensus::DurationStats;
use serde_json::{Value, json};

/// Request metrics since startup, by response status. Clones share the same counters.
#[derive(Clone, Default)]
pub(crate) struct RequestMetrics {
    served: DurationStats,
    rejected: DurationStats,
    failed: DurationStats,
}

impl RequestMetrics {
    /// Adds middleware that records the count and duration of responses from `routes`.
    pub(crate) fn instrument(self, routes: Router) -> Router {
        routes.layer(from_fn(move |request: Request, next: Next| {
            let counts = self.clone();
            async move {
                let started = Instant::now();
                let response = next.run(request).await;
                let instrument = match response.status().as_u16() {
                    ..400 => counts.served,
                    400..500 => counts.rejected,
                    500.. => counts.failed,
                };
                instrument.add(started.elapsed());
                response
            }
        }))
    }

    /// Returns counts and total durations, from which dashboards compute rates and averages.
    pub(crate) fn details(&self) -> Value {
        let to_json = |spent: &DurationStats| json!({"count": spent.count(), "seconds": spent.total().as_secs_f64()});
        json!({"served": to_json(&self.served), "refused": to_json(&self.rejected), "failed": to_json(&self.failed)})
    }
}
