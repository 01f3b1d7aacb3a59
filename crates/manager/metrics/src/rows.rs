//! Parses InfluxDB's responses to the manager's own queries.

use std::collections::BTreeMap;

use conclave_runtime::compute;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::influx::{Influx, MetricsError, ResponseFormat};
use crate::server::MAX_ROWS;

#[derive(Deserialize)]
#[serde(bound = "Row: DeserializeOwned")]
struct QueryResponse<Row> {
    #[serde(default)]
    results: Vec<QueryResponse<Row>>,
    #[serde(default)]
    series: Vec<SeriesRows<Row>>,
    error: Option<String>,
}

/// The rows of one series.
#[derive(Deserialize)]
#[serde(bound = "Row: DeserializeOwned")]
pub(crate) struct SeriesRows<Row> {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) tags: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) values: Vec<Row>,
}

fn parse_response<Row: DeserializeOwned>(text: &str) -> Result<Vec<SeriesRows<Row>>, MetricsError> {
    let mut response: QueryResponse<Row> = serde_json::from_str(text)?;
    // Request errors and statement errors have the same format.
    let response = response.results.pop().unwrap_or(response);
    if let Some(message) = response.error {
        return Err(MetricsError::Rejected(message));
    }
    // InfluxDB does not always report that it has truncated a response.
    if response.series.iter().map(|series| series.values.len()).sum::<usize>() >= MAX_ROWS {
        return Err(MetricsError::TooManyRows);
    }
    Ok(response.series)
}

impl Influx {
    /// Like [`Self::query_rows`], for a statement that the manager has built and a database that it names itself.
    pub(crate) async fn admin_rows<Row>(
        &self,
        database: &str,
        query: &str,
    ) -> Result<Vec<SeriesRows<Row>>, MetricsError>
    where
        Row: DeserializeOwned + Send + 'static,
    {
        let response = self.query_as_admin(database, query).await?;
        compute(move || parse_response(&response)).await?
    }

    /// Runs one statement and returns all of its rows, with times in milliseconds.
    pub(crate) async fn query_rows<Row>(
        &self,
        tenant_key: &str,
        query: String,
    ) -> Result<Vec<SeriesRows<Row>>, MetricsError>
    where
        Row: DeserializeOwned + Send + 'static,
    {
        let parameters = [("q".into(), query), ("epoch".into(), "ms".into())];
        let (_, response) = self.query(tenant_key, &parameters, ResponseFormat::Json).await?;
        compute(move || parse_response(&response)).await?
    }
}
