//! The job that fetches the acknowledged position from the primary, and stores this node's [`AcknowledgedWal`].

use std::path::Path;
use std::time::Duration;

use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, allow_blocking, durable};
use tokio::time::Instant;

use super::Driver;
use super::acknowledged::AcknowledgedWal;
use crate::{DatabaseError, MAX_TASK_AGE};

const INTERVAL: Duration = Duration::from_secs(1);
/// The interval between two writes of a record that covers its whole timeline, and so does not become outdated.
const COVERED_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn read(file: &Path) -> Result<Option<AcknowledgedWal>, DatabaseError> {
    match std::fs::read(file) {
        Ok(text) => Ok(serde_json::from_slice(&text).unwrap_or_else(|error| {
            tracing::warn!(%error, file = %file.display(), "the file is damaged; the next commit replaces it");
            None
        })),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(DatabaseError::file("read", file)(error)),
    }
}

pub(super) fn start(driver: Driver, tasks: &Tasks) {
    let job = Job::new("acknowledged wal").every(INTERVAL).max_age(MAX_TASK_AGE);
    let stored = *driver.shared.acknowledged.borrow();
    let work = AcknowledgedSync {
        driver,
        stored,
        stored_at: Instant::now(),
    };
    tasks.spawn_job(job, work);
}

struct AcknowledgedSync {
    driver: Driver,
    stored: Option<AcknowledgedWal>,
    stored_at: Instant,
}

impl Work for AcknowledgedSync {
    async fn round(&mut self) -> RoundResult {
        let current = *self.driver.shared.acknowledged.borrow();
        let covered = covered_timeline(current);
        let is_covered = covered.is_some() && covered == covered_timeline(self.stored);
        if !is_covered || self.stored_at.elapsed() >= COVERED_INTERVAL {
            self.store().await?;
        }
        let upstream = self.driver.shared.gates.borrow().upstream;
        // A primary that does not respond has its own cause in the status.
        if let Some(upstream) = upstream
            && let Ok(primary) = self.driver.clients().observe(upstream, None, Duration::ZERO).await
            && primary.serving.is_some()
        {
            self.driver.shared.record_reported(primary.copy.acknowledged);
        }
        Ok(Round::Done)
    }

    async fn stop(&mut self) {
        if let Err(error) = self.store().await {
            tracing::warn!(%error, "failed to store the acknowledged WAL position");
        }
    }
}

impl AcknowledgedSync {
    async fn store(&mut self) -> Result<(), DatabaseError> {
        let current = *self.driver.shared.acknowledged.borrow();
        if current == self.stored {
            return Ok(());
        }
        let file = self.driver.shared.layout.acknowledged_file();
        let write = || durable::write(&file, &serde_json::to_vec(&current)?, 0o644);
        let written = allow_blocking(async { write() }).await;
        written.map_err(DatabaseError::file("write", &file))?;
        self.stored = current;
        self.stored_at = Instant::now();
        Ok(())
    }
}

fn covered_timeline(record: Option<AcknowledgedWal>) -> Option<u32> {
    let record = record?;
    record.covers_timeline.then_some(record.position.timeline)
}
