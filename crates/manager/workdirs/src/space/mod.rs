//! The space budget of a node (docs/operations/storage.md#disk-space).
//!
//! When space is short, the node releases unused contents, then idle local copies, and then previous versions, until
//! enough is free. It never releases quarantined or kept data.

mod cached_usage;
mod disk;
mod evidence;
mod history;
mod job;
mod measurement;
mod policy;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use conclave_filesync::{FileSyncError, SpaceAction, SpaceBudget, SpaceReport, run_blocking};
use conclave_runtime::{Tasks, clock};
use conclave_status::details::SpaceUse;

use crate::cache::LocalCopy;
use crate::storage::Storage;
use crate::{Result, Workdirs};
use cached_usage::CachedUsage;
use disk::Disk;
use measurement::Measurement;
use policy::MIN_RELEASE_BYTES;

/// A copy that was used more recently probably belongs to a running execution. It stays in a mild shortage.
const MIN_IDLE_TIME: Duration = Duration::from_secs(60);
/// Contents that several versions share are released with the last of them, so one pass may not free them.
const MAX_HISTORY_PASSES: usize = 4;
/// The backup pins deleted files until its next write, and the operator's command waits for that.
const PINNED_CONTENTS_TIMEOUT: Duration = Duration::from_secs(10);

/// The methods block unless they are `async`.
#[derive(Clone)]
pub(crate) struct Budget {
    workdirs: Workdirs,
    /// The shutdown interrupts the requests of this handle.
    storage: Storage,
    /// The job and the operator's command take turns.
    turn: Arc<tokio::sync::Mutex<()>>,
    cached_usage: Arc<parking_lot::Mutex<Option<CachedUsage>>>,
}

/// The extent of a release.
#[derive(Clone, Copy)]
struct Goal {
    free_bytes: u64,
    keeps_recent_copies: bool,
    keeps_history: bool,
}

impl Goal {
    fn keeps(self, copy: &LocalCopy) -> bool {
        self.keeps_recent_copies && copy.last_used > Some(SystemTime::from(clock::now()) - MIN_IDLE_TIME)
    }
}

impl Workdirs {
    pub(crate) fn start_space_budget(&self, tasks: &Tasks) {
        let budget = Arc::new(Budget::new(self, tasks));
        let served = Arc::downgrade(&budget) as Weak<dyn SpaceBudget>;
        self.shared.files.serve_space_budget(served);
        job::start(budget, tasks);
    }

    /// Returns the uses of this node's disk, as of the last measurement.
    pub fn space_uses(&self) -> Vec<SpaceUse> {
        self.space_uses.lock().clone()
    }
}

#[async_trait::async_trait]
impl SpaceBudget for Budget {
    async fn report(&self, action: SpaceAction) -> Result<SpaceReport> {
        let tenant_limit = self.workdirs.shared.tenant_bytes;
        let SpaceAction::Free { keeps_history } = action else {
            let budget = self.clone();
            return run_blocking(move || Ok(budget.measure()?.report(tenant_limit))).await;
        };
        let goal = Goal {
            free_bytes: u64::MAX,
            keeps_recent_copies: false,
            keeps_history,
        };
        self.in_turn(move |budget| {
            let mut measurement = budget.measure()?;
            let free_before = measurement.disk.free;
            let mut errors = budget.release(&mut measurement, goal)?;
            let deadline = Instant::now() + PINNED_CONTENTS_TIMEOUT;
            while measurement.files.unused_bytes > MIN_RELEASE_BYTES && errors.is_empty() && Instant::now() < deadline {
                budget.release_unused(&mut measurement, &mut errors)?;
            }
            let mut report = measurement.report(tenant_limit);
            report.freed_bytes = Some(report.free_bytes.saturating_sub(free_before));
            let describe = |error| format!("failed to release some space: {error}");
            report.errors.extend(errors.iter().map(describe));
            Ok(report)
        })
        .await
    }
}

impl Budget {
    pub(crate) fn new(workdirs: &Workdirs, tasks: &Tasks) -> Self {
        Self {
            workdirs: workdirs.clone(),
            storage: workdirs.storage.until_shutdown(tasks),
            turn: Arc::default(),
            cached_usage: Arc::default(),
        }
    }

    async fn in_turn<T: Send + 'static>(&self, work: impl FnOnce(&Self) -> Result<T> + Send + 'static) -> Result<T> {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let budget = self.clone();
        run_blocking(move || {
            let _turn = turn;
            work(&budget)
        })
        .await
    }

    /// Enforces the limits of history, and releases space if it is short. `needed` is the free space that a rejected
    /// write asks for. Returns the duration of a measurement.
    pub(crate) fn maintain(&self, needed: u64) -> Result<Duration> {
        let started = Instant::now();
        // The cache needs the database, which a full disk may have stopped.
        let disk = Disk::of(&self.workdirs.shared.node.data_dir)?;
        let is_ample = needed == 0 && disk.free >= policy::target_free_bytes(disk.total);
        if is_ample && self.maintain_with_cached_usage()? {
            return Ok(started.elapsed());
        }
        let mut measurement = self.measure()?;
        let duration = started.elapsed();
        let mut errors = Vec::new();
        if measurement.database_error.is_none() {
            match self.enforce_history_limits(&measurement) {
                Ok(true) => {
                    measurement = self.measure()?;
                    self.release_unused(&mut measurement, &mut errors)?;
                }
                unchanged => errors.extend(unchanged.err()),
            }
        }
        let disk = measurement.disk;
        let reachable = disk.free + measurement.freeable_bytes();
        let goal = Goal {
            free_bytes: policy::goal(policy::target_free_bytes(disk.total), needed, reachable),
            keeps_recent_copies: policy::is_mild_shortage(disk.free, disk.total, needed),
            keeps_history: false,
        };
        if disk.free < goal.free_bytes {
            errors.extend(self.release(&mut measurement, goal)?);
        }
        errors.extend(measurement.database_error);
        errors.into_iter().next().map_or(Ok(duration), Err)
    }

    /// Releases space until the goal is reached, and updates the measurement. A failed step does not prevent the later
    /// ones, and the errors are returned.
    fn release(&self, measurement: &mut Measurement, goal: Goal) -> Result<Vec<FileSyncError>> {
        let mut errors = Vec::new();
        self.release_unused(measurement, &mut errors)?;
        // If unused contents cannot be deleted, releasing history would free nothing either.
        // A copy can be fetched again, so history stays for as long as an idle copy does.
        let keeps_a_copy = measurement.idle_copies.iter().any(|copy| goal.keeps(copy));
        let may_release_history = errors.is_empty() && !goal.keeps_history && !keeps_a_copy;
        let copy_bytes = self.evict_copies(measurement, goal, &mut errors);
        // Evicted copies are deleted in the background, so the disk may not show their space yet.
        let expected_free = measurement.disk.free + copy_bytes;
        if copy_bytes > 0 {
            *measurement = self.measure()?;
        }
        let earlier_errors = errors.len();
        for _ in 0..MAX_HISTORY_PASSES {
            // Contents that are still protected by a transfer are released in a later round.
            let pending = measurement.files.unused_bytes;
            let free = measurement.disk.free.max(expected_free) + pending;
            if free >= goal.free_bytes || !may_release_history || errors.len() > earlier_errors {
                break;
            }
            match self.release_history(measurement, goal.free_bytes - free) {
                Ok(true) => *measurement = self.measure()?,
                unchanged => {
                    errors.extend(unchanged.err());
                    break;
                }
            }
            self.release_unused(measurement, &mut errors)?;
        }
        Ok(errors)
    }

    fn release_unused(&self, measurement: &mut Measurement, errors: &mut Vec<FileSyncError>) -> Result<()> {
        let storage = &self.storage;
        if measurement.stored.collectable_bytes > 0 {
            errors.extend(storage.collect_now().err());
        } else if measurement.files.unused_bytes == 0 {
            return Ok(());
        }
        errors.extend(storage.wait(storage.files.release_unused_chunks()).err());
        *measurement = self.measure()?;
        Ok(())
    }

    /// Returns the size of the copies that it has evicted.
    fn evict_copies(&self, measurement: &Measurement, goal: Goal, errors: &mut Vec<FileSyncError>) -> u64 {
        // An eviction needs the database, so each attempt would wait for its timeout.
        if measurement.database_error.is_some() {
            return 0;
        }
        let mut evicted = 0;
        for copy in &measurement.idle_copies {
            if goal.keeps(copy) || measurement.disk.free + evicted >= goal.free_bytes {
                break;
            }
            match self.storage.wait(self.workdirs.evict_copy(&copy.key)) {
                Ok(true) => evicted += copy.bytes,
                unchanged => errors.extend(unchanged.err()),
            }
        }
        evicted
    }

    async fn disk(&self) -> Result<Disk> {
        let data_dir = self.workdirs.shared.node.data_dir.clone();
        run_blocking(move || Disk::of(&data_dir)).await
    }
}
