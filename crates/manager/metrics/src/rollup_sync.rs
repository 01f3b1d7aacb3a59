//! Keeps the rollups in sync with InfluxDB and serves panel queries from them (docs/development/decisions/0061).
//!
//! Only the writer task changes a rollup's data, and only between two writes. This ensures that no point is missed or
//! counted twice.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use conclave_runtime::{TaskFailed, clock, compute};
use serde::de::DeserializeOwned;

use crate::panel::{PanelQuery, RenderError};
use crate::rollup::{MINUTE, ROLLUP_MINUTES, Rollup};
use crate::rollup_cache::CacheMiss;
use crate::server::MAX_ROWS;
use crate::{Metrics, MetricsError, line_protocol};

/// Number of series loaded between two writes. Loading them takes a third of a second if each has a point every ten
/// seconds.
const LOAD_BATCH_SIZE: usize = 100;
/// Maximum time that a panel query waits for its series to load.
const LOAD_TIMEOUT: Duration = Duration::from_secs(20);

/// An error from updating or querying rollups.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RollupError {
    #[error(transparent)]
    Influx(#[from] MetricsError),
    #[error(transparent)]
    Render(#[from] RenderError),
    #[error(transparent)]
    Failed(#[from] TaskFailed),
}

impl Metrics {
    /// Runs a query and returns the rows of each series, by series name.
    async fn rows_by_series<Row>(
        &self,
        tenant_key: &str,
        query: String,
    ) -> Result<HashMap<String, Vec<Row>>, MetricsError>
    where
        Row: DeserializeOwned + Send + 'static,
    {
        let found = self.influx.query_rows(tenant_key, query).await?;
        Ok(found.into_iter().map(|series| (series.name, series.values)).collect())
    }

    /// Adds lines that InfluxDB has stored to the rollups. Only the writer calls this.
    pub(crate) async fn update_rollups(&self, tenant_key: &str, text: Bytes) -> Result<(), RollupError> {
        let rollups = Arc::clone(&self.rollups);
        let tenant_key = tenant_key.to_owned();
        let now = clock::now().as_millisecond();
        Ok(compute(move || {
            rollups.blocking_lock().add_points(
                &tenant_key,
                line_protocol::parse_points(&String::from_utf8_lossy(&text)),
                now,
            )
        })
        .await?)
    }

    /// Loads one batch of pending series from InfluxDB, and returns whether there were any. Only the writer calls this.
    pub(crate) async fn load_rollups(&self) -> Result<bool, RollupError> {
        let Some((tenant_key, names)) = self.rollups.lock().await.take_pending(LOAD_BATCH_SIZE) else {
            return Ok(false);
        };
        let current_minute = clock::now().as_millisecond() / MINUTE;
        let since = current_minute - ROLLUP_MINUTES + 5;
        let until = current_minute + ROLLUP_MINUTES;
        // Series names never contain quotes, so they need no escaping.
        let source = format!(
            "FROM \"{}\" WHERE time >= {since}m AND time < {until}m",
            names.join("\", \"")
        );
        let sums = format!("SELECT sum(value), count(value) {source} GROUP BY time(1m) fill(none)");
        let mut sums = self.rows_by_series::<(i64, f64, u32)>(&tenant_key, sums).await?;
        let last_points = self
            .rows_by_series::<(i64, f64)>(&tenant_key, format!("SELECT last(value) {source}"))
            .await?;
        for name in names {
            let last = last_points
                .get(&name)
                .and_then(|rows| rows.first())
                .map_or(i64::MAX, |(time, _)| *time);
            let minutes = sums.remove(&name).unwrap_or_default();
            let mut rollup = Rollup::since(since);
            if minutes
                .into_iter()
                .all(|(start, sum, count)| rollup.add(last.min(start + MINUTE - 1), sum, count))
            {
                self.rollups.lock().await.insert_loaded(&tenant_key, &name, rollup);
            }
        }
        Ok(true)
    }

    /// Returns whether any panel query still waits for a rollup, and wakes the waiting queries if none does. The writer
    /// calls this after loading.
    pub(crate) async fn are_rollups_awaited(&self) -> bool {
        let rollups = self.rollups.lock().await;
        self.rollup_count.store(rollups.loaded_count() as u64, Relaxed);
        let is_awaited = rollups.is_any_awaited();
        if !is_awaited {
            // Notifying under the lock ensures that a query that arrives later is not woken too early.
            self.awaited_rollups_loaded.notify_waiters();
        }
        is_awaited
    }

    /// Serves a query from rollups. Returns `None` unless it is a panel query and all of its series have a rollup or
    /// can load one now.
    pub(crate) async fn query_rollups(
        &self,
        tenant_key: &str,
        parameters: &[(String, String)],
    ) -> Result<Option<String>, RollupError> {
        let now = clock::now().as_millisecond();
        let Some(panel) = PanelQuery::parse(parameters, now) else {
            return Ok(None);
        };
        // InfluxDB evaluates the pattern and determines the order of the series.
        let measurements = format!("SHOW MEASUREMENTS WITH MEASUREMENT =~ {}", panel.pattern);
        let measurements = self.rows_by_series::<(String,)>(tenant_key, measurements).await?;
        let names: Vec<String> = measurements.into_values().flatten().map(|(name,)| name).collect();
        if names.len() * panel.rows().count() > MAX_ROWS {
            return Ok(None);
        }
        let request = Arc::new((tenant_key.to_owned(), names, panel));
        let respond = || {
            let rollups = Arc::clone(&self.rollups);
            let request = Arc::clone(&request);
            compute(move || {
                let (tenant_key, names, panel) = &*request;
                let means = rollups.blocking_lock().means(tenant_key, names, panel, now)?;
                Ok(panel.render_response(&names.iter().cloned().zip(means).collect::<Vec<_>>()))
            })
        };
        let mut result = respond().await?;
        if matches!(result, Err(CacheMiss::NotLoaded)) {
            // One load serves all waiting queries. If each of them queried InfluxDB instead, they would also slow that
            // load down.
            let loaded = self.awaited_rollups_loaded.notified();
            self.pending.wake();
            let _checked_below = tokio::time::timeout(LOAD_TIMEOUT, loaded).await;
            result = respond().await?;
        }
        let respond = result.ok().transpose()?;
        self.rollup_hits.fetch_add(respond.is_some().into(), Relaxed);
        Ok(respond)
    }
}
