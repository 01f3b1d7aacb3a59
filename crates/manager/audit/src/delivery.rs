//! The job that stores a node's queued records and its counts of suppressed requests.

use std::time::Duration;

use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, run_blocking};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::queue::QueuedFile;
use crate::{AuditLog, WINDOW};

const INTERVAL: Duration = Duration::from_secs(1);
/// Keeps a round short after a long outage.
const MAX_RECORDS_PER_ROUND: usize = 100;

impl AuditLog {
    /// Starts the delivery once the database's schema is ready.
    pub fn start(&self, schema: &watch::Receiver<bool>, tasks: &Tasks) {
        let delivery = Delivery {
            log: self.clone(),
            window_start: Instant::now(),
        };
        tasks.spawn_job(Job::new("audit log").every(INTERVAL).needs(schema).quiet(), delivery);
    }
}

struct Delivery {
    log: AuditLog,
    window_start: Instant,
}

impl Delivery {
    async fn store_counts(&self) -> RoundResult {
        let counts = self.log.limit.lock().unsaved_counts();
        for count in counts {
            self.log.store.audit_put(&count.to_record()).await?;
            self.log.limit.lock().mark_saved(&count);
        }
        Ok(Round::Done)
    }

    async fn deliver_queue(&self) -> RoundResult {
        let queue = self.log.queue.clone();
        let files = run_blocking(move || queue.ready_files()).await?;
        let mut delivered = 0;
        let mut damaged = None;
        for file in files {
            let (file, content) = run_blocking(move || file.read().map(|content| (file, content))).await?;
            match content {
                Ok(record) => self.log.store.audit_put(&record).await?,
                // One damaged file must not hold back the records after it.
                Err(error) => {
                    damaged = Some(format!("failed to parse {}: {error}", file.path().display()));
                    continue;
                }
            }
            run_blocking(move || QueuedFile::remove(file)).await?;
            delivered += 1;
            if delivered == MAX_RECORDS_PER_ROUND {
                return Ok(Round::More);
            }
        }
        damaged.map_or(Ok(Round::Done), |error| Err(error.into()))
    }
}

impl Work for Delivery {
    async fn round(&mut self) -> RoundResult {
        if self.window_start.elapsed() >= WINDOW {
            self.window_start = Instant::now();
            self.log.limit.lock().start_window();
        }
        self.store_counts().await?;
        self.deliver_queue().await
    }

    async fn stop(&mut self) {
        let counts = self.log.limit.lock().unsaved_counts();
        for count in counts {
            self.log.enqueue(count.to_record()).await;
        }
    }
}
