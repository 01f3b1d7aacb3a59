//! Serves this node's metric history to a new node.

use std::sync::atomic::Ordering::Relaxed;

use conclave_auth::secret_hash;
use conclave_runtime::compute;
use jiff::Timestamp;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::history_protocol::{Batch, HistoryRequest, Inventory, MAX_BATCH_POINTS, PASSWORD_PURPOSE, TimeRange};
use crate::rows::SeriesRows;
use crate::server::ServerState;
use crate::{Metrics, MetricsError};

/// A row of `SHOW SHARD GROUPS`: the ID, database, retention policy, start, end and expiry.
type ShardRow = (IgnoredAny, String, IgnoredAny, Timestamp, Timestamp, IgnoredAny);
/// A time and a value. The value stays text, because parsing it could change its last digit.
type PointRow = (i64, Box<RawValue>);

impl Metrics {
    /// Returns whether a request with this password comes from a current member of the cluster.
    pub fn is_history_password(&self, password: &str) -> bool {
        // The time that it takes to compare two hashes reveals nothing about the password.
        let given = secret_hash(password);
        let valid = self.options.identity.member_keys.passwords(PASSWORD_PURPOSE);
        valid.iter().any(|valid| secret_hash(valid) == given)
    }

    /// Returns the JSON response to a member's request.
    ///
    /// # Errors
    /// Fails if InfluxDB is not running or rejects a query.
    pub async fn serve_history(&self, request: HistoryRequest) -> Result<String, MetricsError> {
        let response = match request {
            HistoryRequest::Inventory => serde_json::to_string(&self.inventory().await?),
            HistoryRequest::Measurements { database } => {
                let found = self
                    .influx
                    .admin_rows::<(String,)>(&database, "SHOW MEASUREMENTS")
                    .await?;
                let rows = found.into_iter().flat_map(|series| series.values);
                let names: Vec<String> = rows.map(|(name,)| name).collect();
                compute(move || serde_json::to_string(&names)).await?
            }
            HistoryRequest::Points(batch) => {
                let lines = self.read_batch(&batch).await?;
                compute(move || serde_json::to_string(&lines)).await?
            }
        };
        Ok(response?)
    }

    async fn inventory(&self) -> Result<Inventory, MetricsError> {
        if *self.influx.state.borrow() == ServerState::NotInstalled {
            return Ok(Inventory::default());
        }
        let is_complete = !self.is_copying_history.load(Relaxed);
        let found = self.influx.admin_rows::<ShardRow>("", "SHOW SHARD GROUPS").await?;
        let mut shards = Vec::new();
        for (_, database, _, start, end, _) in found.into_iter().flat_map(|series| series.values) {
            shards.push(TimeRange {
                database,
                start: start.as_millisecond(),
                end: end.as_millisecond(),
            });
        }
        Ok(Inventory { is_complete, shards })
    }

    /// Returns this node's points in line protocol, or `None` if the batch has too many.
    pub(crate) async fn read_batch(&self, batch: &Batch) -> Result<Option<String>, MetricsError> {
        // No stored name has these characters, so the names need no escaping.
        if batch.measurements.iter().any(|name| name.contains(['"', '\\'])) {
            return Err(MetricsError::Rejected(
                "a measurement's name contains a quote or a backslash".into(),
            ));
        }
        let TimeRange { database, start, end } = &batch.range;
        let names = batch.measurements.join("\", \"");
        let source = format!("FROM \"{names}\" WHERE time >= {start}ms AND time < {end}ms");

        let count_query = format!("SELECT count(value) {source}");
        let counts = self.influx.admin_rows::<(i64, u64)>(database, &count_query).await?;
        let total: u64 = counts
            .iter()
            .flat_map(|series| &series.values)
            .map(|(_, count)| count)
            .sum();
        if total > MAX_BATCH_POINTS && batch.split().is_some() {
            return Ok(None);
        }
        let point_query = format!("SELECT value {source} GROUP BY *");
        let points = self.influx.admin_rows(database, &point_query).await?;
        Ok(Some(compute(move || to_lines(points)).await?))
    }
}

/// Converts rows to line protocol. Their names and tags lost all delimiters when they were first stored.
fn to_lines(all_series: Vec<SeriesRows<PointRow>>) -> String {
    let mut lines = String::new();
    for series in all_series {
        let mut key = series.name;
        for (tag, value) in series.tags.iter().filter(|(_, value)| !value.is_empty()) {
            key.push_str(&format!(",{tag}={value}"));
        }
        for (time, value) in series.values {
            lines.push_str(&format!("{key} value={value} {time}\n"));
        }
    }
    lines
}
