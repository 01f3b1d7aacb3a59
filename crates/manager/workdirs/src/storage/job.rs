//! The job that migrates the directories of version 0.3, and collects garbage whenever that is due.

use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_runtime::job::{Round, RoundResult, Work};

use super::Storage;
use super::collection::CollectionStep;
use crate::Result;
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
            is_migrated: false,
            is_postponed: false,
            remaining: None,
            seen: None,
        };
        tasks.spawn_job(job, collector);
    }
}

#[derive(Clone)]
struct Collector {
    storage: Storage,
    is_migrated: bool,
    /// Whether the last round was skipped, because the database was not known to be current.
    is_postponed: bool,
    /// The step at which this node's last collection failed.
    remaining: Option<CollectionStep>,
    /// The version of the file store at the start of the last round, if that round succeeded.
    seen: Option<u64>,
}

impl Collector {
    /// Collects garbage even if the migration fails. This function blocks.
    fn run_pass(&mut self) -> Result<()> {
        let migrated = if self.is_migrated {
            Ok(true)
        } else {
            self.storage.migrate_all()
        };
        self.storage.collect_garbage(&mut self.remaining)?;
        self.is_migrated = migrated?;
        Ok(())
    }
}

impl Work for Collector {
    async fn round(&mut self) -> RoundResult {
        let seen = self.storage.files.watch_status().borrow().seen;
        self.seen = None;
        self.is_postponed = self.storage.store.is_distrusted();
        if self.is_postponed {
            return Ok(Round::NotDue);
        }
        let mut collector = self.clone();
        let pass = self.storage.run(move |_| {
            let result = collector.run_pass();
            Ok((collector, result))
        });
        let (collector, result) = pass.await?;
        *self = collector;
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
        let is_waiting_for_upgrade = self.seen.is_some() && !self.is_migrated;
        (is_waiting_for_upgrade || self.is_postponed).then_some(MIN_PAUSE)
    }
}
