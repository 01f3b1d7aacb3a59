//! Metrics query routes that are compatible with InfluxDB and Prometheus (docs/applications/metrics.md#queries).

mod discovery;
mod influxdb;
mod influxdb_response;
mod prometheus;
mod restricted_query;
mod series_visibility;
mod statements;

use std::marker::PhantomData;

use conclave_metrics::MetricsError;
use conclave_model::unsupported;
use conclave_services::{Error, Result};

use crate::input::{Incoming, Input, query_pairs};
use crate::openapi::OperationDescription;
use crate::route_table::Route;

pub use influxdb::influxdb_router;

pub(super) fn routes() -> Vec<Route> {
    [influxdb::routes(), prometheus::routes(), discovery::routes()]
        .into_iter()
        .flatten()
        .collect()
}

fn metrics_error(error: MetricsError) -> Error {
    match error {
        MetricsError::Store(error) => error.into(),
        other => Error::unavailable(other.to_string()),
    }
}

/// Copies the message to the `error` field, where InfluxDB and Prometheus clients expect it.
fn with_error_field(error: Error) -> Error {
    let message = error.message.clone();
    error.with_field("error", message)
}

/// The names and descriptions of the parameters of a query.
trait Parameters: Send + Sync + 'static {
    const FIELDS: &[(&str, &str)];
}

/// The parameters from the query string and the form body.
struct Form<P>(Vec<(String, String)>, PhantomData<P>);

impl<P: Parameters> Input for Form<P> {
    async fn extract(request: &mut Incoming) -> Result<Self> {
        let body = query_pairs(Some(&String::from_utf8_lossy(&request.bytes().await?)));
        let pairs = std::mem::take(&mut request.query).into_iter().chain(body);
        Ok(Self(
            pairs.filter(|(_, value)| !value.is_empty()).collect(),
            PhantomData,
        ))
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        operation.form(P::FIELDS);
    }
}

impl<P: Parameters> Form<P> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find_map(|(key, value)| (key == name).then_some(value.as_str()))
    }

    fn reject_unknown(&self) -> Result<()> {
        let known = || P::FIELDS.iter().map(|(name, _)| *name);
        match self.0.iter().find(|(name, _)| known().all(|known| known != name)) {
            Some((name, _)) => Err(unsupported(name, known()).into()),
            None => Ok(()),
        }
    }
}
