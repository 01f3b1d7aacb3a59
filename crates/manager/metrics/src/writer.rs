//! Writes buffered points to InfluxDB a few times per second.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{RESERVE_BYTES, Retry, Tasks, free_bytes, progress};
use tokio::time::Instant;

use crate::handle::lock;
use crate::rollup_cache::RollupCache;
use crate::scrape::MANAGERS_KEY;
use crate::server::{MAX_SERIES, ServerState};
use crate::{Metrics, MetricsError};

/// Interval between the starts of two writes. Each one causes a disk write.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of attempts for one write. More retries could keep InfluxDB down forever if that write is what
/// crashes it.
const MAX_WRITE_ATTEMPTS: u32 = 3;
/// Minimum free disk space for storing metrics. Metrics fill the disks of all nodes at the same rate, so they stop
/// first, while there is still space for blueprints.
pub(crate) const MIN_FREE_BYTES: u64 = 2 * RESERVE_BYTES;

/// How long the status reports a failed write. Writes to existing series succeed in between, and must not hide it.
const FAILURE_REPORT_TIME: Duration = Duration::from_secs(300);

/// A failed write that an operator has to resolve.
pub(crate) struct WriteFailure {
    at: Instant,
    cause: String,
}

impl WriteFailure {
    /// Returns `None` for errors that the status reports in another way, and for points that are merely too old. The
    /// cause omits InfluxDB's message, which can name a tenant's series.
    fn from_error(error: &MetricsError) -> Option<Self> {
        let cause = match error {
            MetricsError::PartialWrite { reason, .. } if reason.starts_with("max-series-per-database") => format!(
                "points of new series are being dropped because a tenant has {MAX_SERIES} series: collect fewer \
                 metrics, or lower retention.metrics_days"
            ),
            MetricsError::Rejected(_) => "InfluxDB rejected a write: see the manager's log".to_owned(),
            _ => return None,
        };
        Some(Self {
            at: Instant::now(),
            cause,
        })
    }

    pub(crate) fn current_cause(&self) -> Option<String> {
        (self.at.elapsed() < FAILURE_REPORT_TIME).then(|| self.cause.clone())
    }
}

struct Writer {
    metrics: Arc<Metrics>,
    next_write: Instant,
    is_dropping: bool,
}

impl Work for Writer {
    async fn round(&mut self) -> RoundResult {
        let metrics = &self.metrics;
        let started = Instant::now();
        if metrics.are_rollups_stale.swap(false, Relaxed) {
            *metrics.rollups.lock().await = RollupCache::default();
        }
        let pending = metrics.pending.take();
        let has_free_space = metrics.has_free_space().await;
        for (tenant_key, (lines, count)) in pending {
            let writing = async {
                if has_free_space {
                    return metrics.write_lines(&tenant_key, lines.into()).await;
                }
                // This call applies a shortened retention period, which is how an operator frees space.
                metrics.influx.ensure_database(&tenant_key).await?;
                Err(MetricsError::DiskFull)
            };
            // The job's limit applies to each tenant's write separately.
            let result = progress::allow(Duration::ZERO, writing).await;
            // A write that fails has its own cause in the status, so it does not fail the round.
            if let (Err(error), false) = (&result, self.is_dropping) {
                tracing::warn!(%error, "dropping metrics");
            }
            self.is_dropping = result.is_err();
            metrics.count_write(count, &result);
        }
        match metrics.load_rollups().await {
            Ok(true) => metrics.pending.wake(),
            Ok(false) => {}
            // Rollups are a cache. The tenant's query goes to InfluxDB instead, and receives its error.
            Err(error) => tracing::warn!(%error, "some series will have no rollup until they are queried again"),
        }
        if metrics.are_rollups_awaited().await {
            metrics.pending.wake();
        } else if !metrics.pending.is_full() {
            self.next_write = started + WRITE_INTERVAL;
        }
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        tokio::time::sleep_until(self.next_write).await;
        self.metrics.pending.woken().await;
    }
}

impl Metrics {
    /// Queues `count` lines for writing, or counts them as dropped if the buffer is full.
    pub(crate) async fn enqueue_lines(&self, tenant_key: &str, lines: &str, count: u64) {
        if !self.pending.add(tenant_key, lines, count).await {
            self.dropped.fetch_add(count, Relaxed);
        }
    }

    pub(crate) fn start_writer(self: &Arc<Self>, tasks: &Tasks) {
        let writer = Writer {
            metrics: Arc::clone(self),
            next_write: Instant::now(),
            is_dropping: false,
        };
        tasks.spawn_job(Job::new("metrics writer").needs(&self.options.ready), writer);
    }

    fn count_write(&self, count: u64, result: &Result<(), MetricsError>) {
        let dropped = match result {
            Ok(()) => 0,
            Err(MetricsError::PartialWrite { dropped, .. }) => count.min(*dropped),
            Err(_) => count,
        };
        self.dropped.fetch_add(dropped, Relaxed);
        self.stored.fetch_add(count - dropped, Relaxed);
        if let Some(failure) = result.as_ref().err().and_then(WriteFailure::from_error) {
            *lock(&self.write_failure) = Some(failure);
        }
    }

    pub(crate) async fn has_free_space(&self) -> bool {
        let dir = self.options.dir.clone();
        let free = tokio::task::spawn_blocking(move || free_bytes(&dir)).await;
        // If the directory cannot be inspected, the server's state reports the problem.
        let is_full = matches!(free, Ok(Ok(free)) if free < MIN_FREE_BYTES);
        self.is_disk_full.store(is_full, Relaxed);
        !is_full
    }

    /// Writes lines to InfluxDB and then adds them to the rollups.
    async fn write_lines(&self, tenant_key: &str, lines: Bytes) -> Result<(), MetricsError> {
        let result = self.write_with_retry(tenant_key, &lines).await;
        // The managers' own series have tags, so they have no rollups.
        if tenant_key != MANAGERS_KEY && (result.is_err() || self.update_rollups(tenant_key, lines).await.is_err()) {
            self.rollups.lock().await.remove_tenant(tenant_key);
        }
        result
    }

    /// Writes lines to InfluxDB, and retries across a restart. Retrying is safe, because a point that is written twice
    /// is stored once.
    async fn write_with_retry(&self, tenant_key: &str, lines: &Bytes) -> Result<(), MetricsError> {
        let write = || async {
            let mut states = self.influx.state.subscribe();
            let is_settled = |state: &ServerState| matches!(state, ServerState::Running | ServerState::NotInstalled);
            drop(states.wait_for(is_settled).await);
            self.influx.write(tenant_key, lines.clone()).await
        };
        let mut attempts = 0;
        let is_retryable = |error: &MetricsError| {
            attempts += 1;
            let is_installed = *self.influx.state.borrow() != ServerState::NotInstalled;
            matches!(error, MetricsError::Unavailable(_)) && is_installed && attempts < MAX_WRITE_ATTEMPTS
        };
        let retry = Retry::with_interval(WRITE_INTERVAL);
        retry.run(write, is_retryable).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_series_limit_is_reported_for_a_while_and_old_points_are_not() {
        let failure = |reason: &str| {
            WriteFailure::from_error(&MetricsError::PartialWrite {
                dropped: 1,
                reason: reason.into(),
            })
        };
        assert!(failure("points beyond retention policy").is_none());
        let limit = failure("max-series-per-database limit exceeded: (1000000)").unwrap();
        assert!(limit.current_cause().unwrap().contains("1000000 series"));
        tokio::time::advance(FAILURE_REPORT_TIME).await;
        assert_eq!(limit.current_cause(), None);
    }
}
