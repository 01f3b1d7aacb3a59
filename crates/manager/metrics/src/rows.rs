//! InfluxDB's answers to the manager's own queries.

use std::collections::BTreeMap;

use conclave_runtime::compute;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::influx::{Influx, MetricsError};
use crate::server::ROWS_MAX;

#[derive(Deserialize)]
#[serde(bound = "Row: DeserializeOwned")]
struct Answer<Row> {
    #[serde(default)]
    results: Vec<Answer<Row>>,
    #[serde(default)]
    series: Vec<Rows<Row>>,
    error: Option<String>,
}

/// Of one series.
#[derive(Deserialize)]
pub(crate) struct Rows<Row> {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) tags: BTreeMap<String, String>,
    pub(crate) values: Vec<Row>,
}

fn read<Row: DeserializeOwned>(text: &str) -> Result<Vec<Rows<Row>>, MetricsError> {
    let mut answer: Answer<Row> = serde_json::from_str(text)?;
    // An error is the request's or the statement's, in the same form.
    let answer = answer.results.pop().unwrap_or(answer);
    if let Some(why) = answer.error {
        return Err(MetricsError::Refused(why));
    }
    // It does not always say that it has cut an answer off.
    if answer.series.iter().map(|series| series.values.len()).sum::<usize>() >= ROWS_MAX {
        return Err(MetricsError::TooManyRows);
    }
    Ok(answer.series)
}

impl Influx {
    /// All rows of one statement, with times in milliseconds.
    pub(crate) async fn rows<Row>(&self, mark: &str, query: String) -> Result<Vec<Rows<Row>>, MetricsError>
    where
        Row: DeserializeOwned + Send + 'static,
    {
        let parameters = [("q".into(), query), ("epoch".into(), "ms".into())];
        let (_, answer) = self.query(mark, &parameters).await?;
        compute(move || read(&answer)).await?
    }
}
