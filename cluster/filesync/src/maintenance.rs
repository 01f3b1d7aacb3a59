//! Background maintenance: fetches missing chunks, garbage-collects unreferenced chunks, and scrubs for corruption.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::files::FilePath;
use conclave_consensus::SharedStateLog;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, clock, progress};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::FileSyncError;
use crate::copies::CopyCheck;
use crate::error::run_blocking;
use crate::reader::ChunkSources;
use crate::reconciler::ReconcilerCommand;
use crate::references::References;
use crate::scrub_schedule::ScrubSchedule;
use crate::status::{FilesDetails, ScrubReport};
use crate::store::{ChunkStore, Swept};
use crate::transfer::BackgroundFetcher;
use crate::tree::{Disk, has_content};

/// The directory of pack files. Their owner collects its own garbage, so previous versions of them hold no chunks.
pub const PACKS_DIR: &str = "directory-packs";
/// Interval between comparisons of the store with the manifest.
const ROUND_INTERVAL: Duration = Duration::from_secs(3600);
/// The maintenance counts as stalled when its rounds have failed for this long.
const MAX_FAILURE_AGE: Duration = Duration::from_secs(600);
/// Delay before the first round. It is short, so that chunks lost while the node was down are noticed early.
const FIRST_ROUND_DELAY: Duration = Duration::from_secs(2);
/// Delay after a failed round. It doubles up to [`ROUND_INTERVAL`], because each scrub reads the whole store.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Time for which an unreferenced chunk is kept, because an upload may be about to reference it.
const GC_GRACE_PERIOD: Duration = Duration::from_secs(24 * 3600);
/// Number of chunks or files that a scrub reads before it pauses for other work.
const SCRUB_BATCH_SIZE: usize = 64;
const MAX_LISTED_FILES: usize = 1000;
const SCRUB_PAUSE: Duration = Duration::from_millis(20);
/// Maximum time that a scrub waits for the damage that it found to be repaired.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

/// The maintenance task of the chunk store. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Maintenance {
    pub(crate) consensus: SharedStateLog,
    pub(crate) store: ChunkStore,
    pub(crate) sources: ChunkSources,
    pub(crate) fetcher: BackgroundFetcher,
    pub(crate) copies: CopyCheck,
    pub(crate) disk: watch::Receiver<Option<Arc<Disk>>>,
    pub(crate) status: watch::Receiver<FilesDetails>,
    pub(crate) commands: mpsc::Sender<ReconcilerCommand>,
    /// A lock that allows only one scrub at a time.
    pub(crate) scrub_lock: Arc<Mutex<()>>,
    pub(crate) scrub_schedule: ScrubSchedule,
}

struct MaintenanceJob {
    maintenance: Maintenance,
    started: Instant,
}

impl Work for MaintenanceJob {
    async fn round(&mut self) -> RoundResult {
        // A node that has just started does not scrub, because it may still be catching up.
        let may_scrub = self.started.elapsed() >= ROUND_INTERVAL;
        let (_, swept) = self.maintenance.fetch_missing_and_sweep().await?;
        self.maintenance.store.forget_expired_verifications();
        if may_scrub {
            self.maintenance.scrub_if_due().await?;
        }
        match swept.error {
            Some(error) => Err(error.into()),
            None => Ok(Round::Done),
        }
    }
}

impl Maintenance {
    pub(crate) fn start_job(self, tasks: &Tasks) {
        let job = Job::new("file maintenance")
            .first_delay(FIRST_ROUND_DELAY)
            .every(ROUND_INTERVAL)
            .backoff(FIRST_RETRY_DELAY, ROUND_INTERVAL)
            .max_age(MAX_FAILURE_AGE)
            .long_rounds(progress::LONG_ROUND);
        let work = MaintenanceJob {
            maintenance: self,
            started: Instant::now(),
        };
        tasks.spawn_job(job, work);
    }

    /// Counts the time before this node's start towards the grace period, as soon as that is known to be safe.
    async fn restore_ages(&self) -> Result<(), FileSyncError> {
        let Some(uptime) = self.store.time_without_ages() else {
            return Ok(());
        };
        if self.sources.oldest_transfer(ROUND_INTERVAL).await >= uptime {
            return Ok(());
        }
        // A missing quorum has its own cause in the status, and the next round tries again.
        let Ok(current) = self.consensus.linearizable().await else {
            return Ok(());
        };
        if self.consensus.state().borrow().files().version() < current.files().version() {
            return Ok(());
        }
        let store = self.store.clone();
        run_blocking(move || {
            store.restore_ages();
            Ok(())
        })
        .await
    }

    /// Runs the automatic scrub. Only a complete scrub is recorded, so a failed one stays due.
    async fn scrub_if_due(&self) -> Result<(), FileSyncError> {
        let schedule = self.scrub_schedule.clone();
        if !run_blocking(move || schedule.is_due(clock::now())).await? {
            return Ok(());
        }
        self.scrub(SCRUB_PAUSE).await?;
        let schedule = self.scrub_schedule.clone();
        run_blocking(move || schedule.record(clock::now())).await
    }

    /// Fetches missing chunks, and repeats this while newly fetched lists reference more. Garbage-collects the store
    /// once all references are known, except those of previous versions that no peer sends. Returns the number of
    /// missing chunks and the result of the garbage collection.
    ///
    /// Missing contents and a lack of disk space have their own causes in the status, so they are not errors here.
    async fn fetch_missing_and_sweep(&self) -> Result<(usize, Swept), FileSyncError> {
        self.restore_ages().await?;
        let mut missing_count = 0;
        let mut arrived = self.fetcher.arrived();
        let mut has_timed_out = false;
        loop {
            arrived.mark_unchanged();
            let store = self.store.clone();
            let state = self.consensus.state().borrow().clone();
            let keeps_lost_entries = self.consensus.keeps_lost_entries();
            let (referenced, swept) = run_blocking(move || {
                let referenced = References::collect(&store, &state);
                let awaited_previous_lists = if has_timed_out { 0 } else { referenced.of_previous.lists };
                let missing_lists = referenced.of_current.lists + awaited_previous_lists;
                // Garbage collection is unsafe while a list is missing, because its references are unknown.
                let swept = if keeps_lost_entries {
                    // This node may have the only copy of the chunks that the lost entries reference.
                    Swept::default()
                } else if missing_lists == 0 {
                    store.sweep(&referenced.chunks, GC_GRACE_PERIOD)
                } else {
                    let reason = format!("failed to collect garbage, because {missing_lists} chunk lists are missing");
                    Swept {
                        error: Some(FileSyncError::Remote(reason)),
                        ..Swept::default()
                    }
                };
                Ok((referenced, swept))
            })
            .await?;
            if swept.chunks > 0 {
                tracing::info!(
                    chunks = swept.chunks,
                    bytes = swept.bytes,
                    "removed unreferenced chunks"
                );
            }
            if has_timed_out || referenced.missing().next().is_none() {
                return Ok((missing_count, swept));
            }
            missing_count = referenced.missing().count().max(missing_count);
            let missing_lists = referenced.of_current.lists + referenced.of_previous.lists;
            let bytes = referenced.missing().map(|(_, bytes)| *bytes).sum();
            let store = self.store.clone();
            if let Err(error) = run_blocking(move || store.check_store_space(bytes)).await {
                // The remaining disk space is left for updating the tree, which has priority.
                tracing::warn!(%error, chunks = missing_count, "failed to fetch missing chunks");
                return Ok((missing_count, swept));
            }
            self.fetcher.enqueue(referenced.of_current.chunks).await;
            self.fetcher.enqueue_optional(referenced.of_previous.chunks).await;
            if missing_lists == 0 {
                return Ok((missing_count, swept));
            }
            let more = tokio::time::timeout(REPAIR_TIMEOUT, arrived.changed()).await;
            has_timed_out = !matches!(more, Ok(Ok(())));
        }
    }

    /// Verifies all chunks and files, starts repairing any damage, and waits up to `REPAIR_TIMEOUT` for the repair.
    pub(crate) async fn scrub(&self, pause: Duration) -> Result<ScrubReport, FileSyncError> {
        let _exclusive = self.scrub_lock.lock().await;
        let mut report = ScrubReport::default();
        self.scan_tree().await?;
        let all = self.store.all();
        let damaged_before = self.store.damaged_count();
        report.chunks = all.len();
        for batch in all.chunks(SCRUB_BATCH_SIZE) {
            let store = self.store.clone();
            let batch = batch.to_vec();
            run_blocking(move || {
                for hash in batch {
                    // Reading a damaged chunk quarantines it.
                    let _read = store.get(hash);
                }
                Ok(())
            })
            .await?;
            tokio::time::sleep(pause).await;
        }
        let found = self.store.damaged_count() - damaged_before;
        // An unavailable database must not prevent the other repairs.
        let checked = self.copies.check_cluster().await;
        let (missing_count, swept) = self.fetch_missing_and_sweep().await?;
        report.damaged_chunks = missing_count.max(usize::try_from(found).unwrap_or(usize::MAX));
        report.swept_chunks = swept.chunks;
        if let Some(error) = swept.error {
            // This must not prevent the repair. The job's own garbage collection fails with the same error.
            tracing::warn!(%error, "failed to remove unreferenced chunks");
        }
        self.scrub_files(&mut report, pause).await?;
        let findings = checked?;
        report.damaged_chunks = report.damaged_chunks.max(findings.found_chunks);
        report.lost_files = findings.files;
        report.lost_files.truncate(MAX_LISTED_FILES);
        report.healed = report.lost_files.is_empty() && self.wait_until_repaired().await;
        Ok(report)
    }

    async fn scrub_files(&self, report: &mut ScrubReport, pause: Duration) -> Result<(), FileSyncError> {
        let Some(disk) = self.disk.borrow().clone() else {
            return Err(FileSyncError::Remote(
                "the resource directory is not open; the status shows the cause".into(),
            ));
        };
        let manifest = self.consensus.state().borrow().files().clone();
        let file_entries = manifest.live().iter().filter(|(_, live)| live.entry.file().is_some());
        let paths: Vec<FilePath> = file_entries.map(|(path, _)| path.clone()).collect();
        let mut damaged = Vec::new();
        for batch in paths.chunks(SCRUB_BATCH_SIZE) {
            let disk = Arc::clone(&disk);
            let manifest = manifest.clone();
            let batch = batch.to_vec();
            report.files += batch.len();
            let bad = run_blocking(move || {
                let is_bad = |path: &FilePath| {
                    manifest
                        .get(path)
                        .is_some_and(|live| !has_content(&disk, path, &live.entry))
                };
                Ok(batch.into_iter().filter(is_bad).collect::<Vec<_>>())
            });
            damaged.extend(bad.await?);
            tokio::time::sleep(pause).await;
        }
        // A file whose manifest entry has changed in the meantime is not damaged, even if the tree has not applied the
        // change yet.
        let now = self.consensus.state().borrow().files().clone();
        damaged.retain(|path| now.get(path) == manifest.get(path));
        if damaged.is_empty() {
            return Ok(());
        }
        tracing::warn!(count = damaged.len(), first = %damaged[0], "some resource files are damaged; restoring them");
        report.damaged_files = damaged.iter().map(ToString::to_string).collect();
        let (done, repaired) = oneshot::channel();
        self.command(ReconcilerCommand::Repair(damaged, done), repaired).await
    }

    /// Finds all local changes, and brings back the files whose deletion the mass-delete guard has held.
    pub(crate) async fn scan_tree(&self) -> Result<(), FileSyncError> {
        let (done, scanned) = oneshot::channel();
        self.command(ReconcilerCommand::FullScan(done), scanned).await
    }

    async fn command(&self, command: ReconcilerCommand, done: oneshot::Receiver<()>) -> Result<(), FileSyncError> {
        self.commands
            .send(command)
            .await
            .map_err(|_| FileSyncError::Interrupted)?;
        done.await.map_err(|_| FileSyncError::Interrupted)
    }

    /// Returns whether all chunks are fetched and the tree is up to date within `REPAIR_TIMEOUT`.
    async fn wait_until_repaired(&self) -> bool {
        let mut status = self.status.clone();
        let mut arrived = self.fetcher.arrived();
        let repaired = async {
            loop {
                let version = self.consensus.state().borrow().files().version();
                let is_up_to_date = {
                    let status = status.borrow_and_update();
                    status.missing == 0 && status.error.is_none() && status.seen >= version
                };
                if is_up_to_date && self.fetcher.backlog().0 == 0 {
                    return;
                }
                tokio::select! {
                    changed = status.changed() => if changed.is_err() { return std::future::pending().await },
                    changed = arrived.changed() => if changed.is_err() { return std::future::pending().await },
                }
            }
        };
        tokio::time::timeout(REPAIR_TIMEOUT, repaired).await.is_ok()
    }
}
