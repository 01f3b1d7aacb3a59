//! The job that collects garbage whenever that is due.

use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_runtime::job::{Round, RoundResult, Work};

use super::Storage;
use super::collection::CollectionStep;
use crate::jobs::{MIN_PAUSE, file_store_changed, maintenance_job};

const MAX_PAUSE: Duration = Duration::from_secs(600);

impl Storage {
    pub(crate) fn start_collection(&self, tasks: &Tasks) {
        let job = maintenance_job("directory garbage collection")
            .every(MAX_PAUSE)
            .min_delay(MIN_PAUSE)
            .quiet();
        let collector = Collector {
            storage: self.until_shutdown(tasks),
            is_postponed: false,
            remaining: None,
            seen: None,
        };
        tasks.spawn_job(job, collector);
    }
}

struct Collector {
    storage: Storage,
    /// Whether the last round was skipped, because the database was not known to be current.
    is_postponed: bool,
    /// The step at which this node's last collection failed.
    remaining: Option<CollectionStep>,
    /// The version of the file store at the start of the last round, if that round succeeded.
    seen: Option<u64>,
}

impl Work for Collector {
    async fn round(&mut self) -> RoundResult {
        let seen = self.storage.files.watch_status().borrow().seen;
        self.seen = None;
        self.is_postponed = self.storage.store.is_distrusted();
        if self.is_postponed {
            return Ok(Round::NotDue);
        }
        let mut remaining = self.remaining;
        let pass = self.storage.run(move |storage| {
            let result = storage.collect_garbage(&mut remaining);
            Ok((remaining, result))
        });
        let (remaining, result) = pass.await?;
        self.remaining = remaining;
        result?;
        self.seen = Some(seen);
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        match self.seen {
            Some(seen) => file_store_changed(&self.storage.files, seen).await,
            // A retry reads all trees, so changes of the file store must not shorten the backoff.
            None => std::future::pending().await,
        }
    }

    fn next_delay(&self) -> Option<Duration> {
        self.is_postponed.then_some(MIN_PAUSE)
    }
}
