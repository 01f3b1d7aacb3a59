//! How many requests the REST API answers, and how fast.

use std::time::Instant;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use conclave_consensus::Spent;
use serde_json::{Value, json};

/// By their status, since the start. Clones count together.
#[derive(Clone, Default)]
pub(crate) struct Requests {
    served: Spent,
    refused: Spent,
    failed: Spent,
}

impl Requests {
    /// Counts what these routes answer.
    pub(crate) fn count(self, routes: Router) -> Router {
        routes.layer(from_fn(move |request: Request, next: Next| {
            let counts = self.clone();
            async move {
                let began = Instant::now();
                let response = next.run(request).await;
                let count = match response.status().as_u16() {
                    ..400 => counts.served,
                    400..500 => counts.refused,
                    500.. => counts.failed,
                };
                count.add(began.elapsed());
                response
            }
        }))
    }

    /// Counts and sums, of which dashboards make rates and means.
    pub(crate) fn details(&self) -> Value {
        let figures = |spent: &Spent| json!({"count": spent.count(), "seconds": spent.total().as_secs_f64()});
        json!({"served": figures(&self.served), "refused": figures(&self.refused), "failed": figures(&self.failed)})
    }
}
