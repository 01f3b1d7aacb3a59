//! Queries of metrics, as InfluxDB and Prometheus take them (docs/metrics.md#queries).

mod influxdb;
mod prometheus;

use axum::extract::{FromRequest, Request};
use conclave_metrics::MetricsError;

use crate::error::ApiError;
use crate::list::pairs;
use crate::state::RestState;
use crate::table::Routes;

pub use influxdb::as_influxdb;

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

/// The parameters of the address and of the body.
struct Form(Vec<(String, String)>);

impl FromRequest<RestState> for Form {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &RestState) -> Result<Self, ApiError> {
        let given = pairs(request.uri().query());
        let body = String::from_request(request, state)
            .await
            .map_err(|rejection| ApiError::bad(rejection.body_text()))?;
        Ok(Self(
            given
                .into_iter()
                .chain(pairs(Some(&body)))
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

    fn only(&self, known: &[&str]) -> Result<(), ApiError> {
        crate::body::only(&self.0.iter().cloned().collect(), known)
    }
}
