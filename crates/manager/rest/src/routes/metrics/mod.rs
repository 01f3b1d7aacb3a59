//! Metrics query routes that are compatible with InfluxDB and Prometheus (docs/metrics.md#queries).

mod influxdb;
mod prometheus;
mod statements;

use axum::extract::{FromRequest, Request};
use conclave_metrics::MetricsError;

use crate::error::ApiError;
use crate::list::query_pairs;
use crate::route_table::Routes;
use crate::state::RestState;

pub use influxdb::influxdb_router;

pub(super) fn routes() -> Routes {
    influxdb::routes().merge(prometheus::routes())
}

impl From<MetricsError> for ApiError {
    fn from(error: MetricsError) -> Self {
        match error {
            MetricsError::Store(error) => error.into(),
            other => Self::unavailable(other.to_string()),
        }
    }
}

/// The parameters from the query string and the form body.
struct Form(Vec<(String, String)>);

impl FromRequest<RestState> for Form {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &RestState) -> Result<Self, ApiError> {
        let query_parameters = query_pairs(request.uri().query());
        let body = String::from_request(request, state)
            .await
            .map_err(|rejection| ApiError::bad_request(rejection.body_text()))?;
        Ok(Self(
            query_parameters
                .into_iter()
                .chain(query_pairs(Some(&body)))
                .filter(|(_, value)| !value.is_empty())
                .collect(),
        ))
    }
}

impl Form {
    fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    fn reject_unknown(&self, known: &[&str]) -> Result<(), ApiError> {
        crate::body::reject_unknown_fields(&self.0.iter().cloned().collect(), known)
    }
}
