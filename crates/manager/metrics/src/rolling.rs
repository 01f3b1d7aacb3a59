//! Keeps the rollups in step with InfluxDB, and answers panels from them (docs/decisions/0061).
//!
//! The writer alone changes what a rollup counts, between two writes: so no point is missed, and none counted twice.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use conclave_runtime::{TaskFailed, clock, compute};
use serde::de::DeserializeOwned;

use crate::panel::{Panel, Unwritten};
use crate::rollup::{MINUTE, MINUTES, Rollup};
use crate::rollups::Lack;
use crate::server::ROWS_MAX;
use crate::{Metrics, MetricsError, lines};

/// Series that are read between two writes: a third of a second, if each has a point every ten.
const READ_AT_ONCE: usize = 100;
/// So long a panel waits for its series to be read.
const READING_MAX: Duration = Duration::from_secs(20);

/// Why rollups are of no help.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RollupError {
    #[error(transparent)]
    Influx(#[from] MetricsError),
    #[error(transparent)]
    Unwritten(#[from] Unwritten),
    #[error(transparent)]
    Failed(#[from] TaskFailed),
}

impl Metrics {
    /// The rows of each series, by its name.
    async fn rows<Row>(&self, mark: &str, query: String) -> Result<HashMap<String, Vec<Row>>, MetricsError>
    where
        Row: DeserializeOwned + Send + 'static,
    {
        let found = self.influx.rows(mark, query).await?;
        Ok(found.into_iter().map(|series| (series.name, series.values)).collect())
    }

    /// For the writer, with lines that InfluxDB has stored.
    pub(crate) async fn roll_up(&self, mark: &str, text: Bytes) -> Result<(), RollupError> {
        let (rollups, mark, now) = (
            Arc::clone(&self.rollups),
            mark.to_owned(),
            clock::now().as_millisecond(),
        );
        Ok(compute(move || {
            rollups
                .blocking_lock()
                .follow(&mark, lines::points(&String::from_utf8_lossy(&text)), now)
        })
        .await?)
    }

    /// For the writer: reads some of the series that are wanted. Whether there were any.
    pub(crate) async fn read_rollups(&self) -> Result<bool, RollupError> {
        let Some((mark, names)) = self.rollups.lock().await.take_wanted(READ_AT_ONCE) else {
            return Ok(false);
        };
        let present = clock::now().as_millisecond() / MINUTE;
        let (since, until) = (present - MINUTES + 5, present + MINUTES);
        // No name has a quote in it.
        let source = format!(
            "FROM \"{}\" WHERE time >= {since}m AND time < {until}m",
            names.join("\", \"")
        );
        let sums = format!("SELECT sum(value), count(value) {source} GROUP BY time(1m) fill(none)");
        let mut sums = self.rows::<(i64, f64, u32)>(&mark, sums).await?;
        let lasts = self
            .rows::<(i64, f64)>(&mark, format!("SELECT last(value) {source}"))
            .await?;
        for name in names {
            let last = lasts
                .get(&name)
                .and_then(|rows| rows.first())
                .map_or(i64::MAX, |(time, _)| *time);
            let (minutes, mut rollup) = (sums.remove(&name).unwrap_or_default(), Rollup::since(since));
            if minutes
                .into_iter()
                .all(|(start, sum, count)| rollup.add(last.min(start + MINUTE - 1), sum, count))
            {
                self.rollups.lock().await.hold(&mark, &name, rollup);
            }
        }
        Ok(true)
    }

    /// For the writer, after it has read: whether panels still wait for it. If not, they go on.
    pub(crate) async fn are_rollups_awaited(&self) -> bool {
        let rollups = self.rollups.lock().await;
        self.held.store(rollups.held() as u64, Relaxed);
        let is_awaited = rollups.is_any_awaited();
        if !is_awaited {
            // Under the lock: who asks later is not told too early.
            self.awaited_are_read.notify_waiters();
        }
        is_awaited
    }

    /// The answer to a query, if it is a panel's and all its series have a rollup, or get one now.
    pub(crate) async fn recall(
        &self,
        mark: &str,
        parameters: &[(String, String)],
    ) -> Result<Option<String>, RollupError> {
        let now = clock::now().as_millisecond();
        let Some(panel) = Panel::parse(parameters, now) else {
            return Ok(None);
        };
        // InfluxDB says what the pattern means, and in which order.
        let named = format!("SHOW MEASUREMENTS WITH MEASUREMENT =~ {}", panel.pattern);
        let named = self.rows::<(String,)>(mark, named).await?;
        let names: Vec<String> = named.into_values().flatten().map(|(name,)| name).collect();
        if names.len() * panel.rows().count() > ROWS_MAX {
            return Ok(None);
        }
        let asked = Arc::new((mark.to_owned(), names, panel));
        let answer = || {
            let (rollups, asked) = (Arc::clone(&self.rollups), Arc::clone(&asked));
            compute(move || {
                let (mark, names, panel) = &*asked;
                let means = rollups.blocking_lock().means(mark, names, panel, now)?;
                Ok(panel.answer(&names.iter().cloned().zip(means).collect::<Vec<_>>()))
            })
        };
        let mut answered = answer().await?;
        if matches!(answered, Err(Lack::Unread)) {
            // One reading serves all who ask. Each asking InfluxDB by itself would also hold that reading up.
            let read = self.awaited_are_read.notified();
            self.pending.wake();
            let _seen_below = tokio::time::timeout(READING_MAX, read).await;
            answered = answer().await?;
        }
        let answer = answered.ok().transpose()?;
        self.recalled.fetch_add(answer.is_some().into(), Relaxed);
        Ok(answer)
    }
}
