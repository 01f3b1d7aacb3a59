//! Writes buffered points to InfluxDB a few times per second.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use conclave_runtime::{RESERVE_BYTES, free_bytes};

use crate::scrape::MANAGERS_KEY;
use crate::server::ServerState;
use crate::{Metrics, MetricsError};

/// Interval between the starts of two writes. Each one causes a disk write.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of attempts for one write. More retries could keep InfluxDB down forever if that write is what
/// crashes it.
const MAX_WRITE_ATTEMPTS: u32 = 3;
/// Minimum free disk space for storing metrics. Metrics fill the disks of all nodes at the same rate, so they stop
/// first, while there is still space for blueprints.
pub(crate) const MIN_FREE_BYTES: u64 = 2 * RESERVE_BYTES;

impl Metrics {
    /// Queues `count` lines for writing, or counts them as dropped if the buffer is full.
    pub(crate) async fn enqueue_lines(&self, tenant_key: &str, lines: &str, count: u64) {
        if !self.pending.add(tenant_key, lines, count).await {
            self.dropped.fetch_add(count, Relaxed);
        }
    }

    pub(crate) async fn run_writer(&self) {
        let mut is_failing = false;
        loop {
            let pending = self.pending.take().await;
            let pause = tokio::time::sleep(WRITE_INTERVAL);
            let has_free_space = self.has_free_space().await;
            for (tenant_key, (lines, count)) in pending {
                let result = if has_free_space {
                    self.write_lines(&tenant_key, lines.into()).await
                } else {
                    // This call applies a shortened retention period, which is how an operator frees space.
                    self.influx
                        .ensure_database(&tenant_key)
                        .await
                        .and(Err(MetricsError::DiskFull))
                };
                if let (Err(error), false) = (&result, is_failing) {
                    tracing::warn!(%error, "dropping metrics");
                }
                is_failing = result.is_err();
                if is_failing { &self.dropped } else { &self.stored }.fetch_add(count, Relaxed);
            }
            match self.load_rollups().await {
                Ok(true) => self.pending.wake(),
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "some series will have no rollup until they are queried again"),
            }
            if self.are_rollups_awaited().await {
                self.pending.wake();
            } else if !self.pending.is_full() {
                pause.await;
            }
        }
    }

    async fn has_free_space(&self) -> bool {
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
        let (mut states, mut attempts) = (self.influx.state.subscribe(), 1);
        loop {
            let settled = states.wait_for(|state| matches!(state, ServerState::Running | ServerState::NotInstalled));
            let is_running = settled.await.is_ok_and(|state| *state == ServerState::Running);
            match self.influx.write(tenant_key, lines.clone()).await {
                Err(MetricsError::Unavailable(_)) if is_running && attempts < MAX_WRITE_ATTEMPTS => attempts += 1,
                result => return result,
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }
}
