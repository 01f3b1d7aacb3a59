//! Gives InfluxDB what has come, a few times a second.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use conclave_runtime::{RESERVE_BYTES, free_bytes};

use crate::managers::MARK;
use crate::server::State;
use crate::{Metrics, MetricsError};

/// Between the beginnings of two writes; each is one to the disk.
const PAUSE: Duration = Duration::from_millis(500);
/// Of one write. More could keep InfluxDB down for ever, if it is what ends it.
const ATTEMPTS: u32 = 3;
/// Metrics fill the disks of all nodes at the same pace: they stop first, while blueprints still find room.
pub(crate) const FREE_BYTES_MIN: u64 = 2 * RESERVE_BYTES;

impl Metrics {
    /// Takes so many lines on their way.
    pub(crate) async fn store(&self, mark: &str, lines: &str, count: u64) {
        if !self.pending.add(mark, lines, count).await {
            self.dropped.fetch_add(count, Relaxed);
        }
    }

    pub(crate) async fn write(&self) {
        let mut is_failing = false;
        loop {
            let pending = self.pending.take().await;
            let pause = tokio::time::sleep(PAUSE);
            let has_room = self.has_room().await;
            for (mark, (lines, count)) in pending {
                let written = if has_room {
                    self.write_lines(&mark, lines.into()).await
                } else {
                    // This applies a shorter retention, which is how room is made.
                    self.influx.database(&mark).await.and(Err(MetricsError::DiskFull))
                };
                if let (Err(error), false) = (&written, is_failing) {
                    tracing::warn!(%error, "dropping metrics");
                }
                is_failing = written.is_err();
                if is_failing { &self.dropped } else { &self.stored }.fetch_add(count, Relaxed);
            }
            match self.read_rollups().await {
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

    async fn has_room(&self) -> bool {
        let folder = self.options.folder.clone();
        let free = tokio::task::spawn_blocking(move || free_bytes(&folder)).await;
        // Of a folder that cannot be looked at, the server's state tells.
        let is_full = matches!(free, Ok(Ok(free)) if free < FREE_BYTES_MIN);
        self.is_disk_full.store(is_full, Relaxed);
        !is_full
    }

    /// Into InfluxDB, and then into the rollups.
    async fn write_lines(&self, mark: &str, lines: Bytes) -> Result<(), MetricsError> {
        let written = self.deliver(mark, &lines).await;
        // The managers' own series have tags, and no rollups.
        if mark != MARK && (written.is_err() || self.roll_up(mark, lines).await.is_err()) {
            self.rollups.lock().await.forget(mark);
        }
        written
    }

    /// Also across a restart of InfluxDB: a point that is written twice is there once.
    async fn deliver(&self, mark: &str, lines: &Bytes) -> Result<(), MetricsError> {
        let (mut states, mut attempts) = (self.influx.state.subscribe(), 1);
        loop {
            let settled = states.wait_for(|state| matches!(state, State::Running | State::Absent));
            let is_running = settled.await.is_ok_and(|state| *state == State::Running);
            match self.influx.write(mark, lines.clone()).await {
                Err(MetricsError::Unavailable(_)) if is_running && attempts < ATTEMPTS => attempts += 1,
                written => return written,
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
