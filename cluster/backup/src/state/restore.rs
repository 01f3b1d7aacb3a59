//! Reads the archived state for the point in time to which a database was restored.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use conclave_cluster_state::database::Lsn;
use conclave_cluster_state::files::{ContentHash, FilePath};
use conclave_filesync::StoppedChunkStore;
use conclave_runtime::run_blocking;
use futures::future::BoxFuture;
use jiff::Timestamp;
use parking_lot::Mutex;

use super::chunks::{Visitor, walk};
use super::replay::Snapshot;
use super::selection::{RestorePoint, select};
use crate::plan::Inventory;
use crate::{BackupError, BackupRepository, ProgressFn, RestoreProgress};

/// Chunks are stored in batches, because each batch needs only one disk sync.
const BATCH_CHUNKS: usize = 256;

/// The archived state of one instant.
pub struct ArchivedState {
    /// The files and Consul keys.
    pub snapshot: Snapshot,
    /// End of the file archive, if it ends before the database's restore point.
    pub ends_early_at: Option<Lsn>,
    /// The time at which archiving resumed, if the restore point lies in an interruption in which the state changed.
    pub uncertain_until: Option<Timestamp>,
}

/// Returns the state at a restore point on a timeline, or `None` if files were not being archived yet at that time.
///
/// # Errors
/// Fails if the repository cannot be read or a record is damaged.
pub async fn state_at(
    repository: &BackupRepository,
    inventory: &Inventory,
    system_id: &str,
    timeline: u32,
    point: RestorePoint,
) -> Result<Option<ArchivedState>, BackupError> {
    // After a failover, only the next timeline's first record covers the end of this one.
    let descendant = inventory
        .histories
        .values()
        .rev()
        .find(|history| history.contains(timeline, point.lsn));
    let history = descendant.cloned().unwrap_or_else(|| inventory.history(timeline));
    let Some(selection) = select(&repository.records(system_id).await?, &history, point) else {
        return Ok(None);
    };
    let mut snapshot = Snapshot::default();
    let mut uncertain_until = None;
    for (name, point) in &selection.records {
        for change in repository.record(system_id, name).await? {
            let is_uncertain = if name.is_full {
                snapshot.is_uncertain_before(&change, *point)
            } else {
                change.is_uncertain_at(*point)
            };
            if is_uncertain {
                uncertain_until = Some(change.until.time);
            }
            snapshot.apply(change, name.is_full, *point);
        }
    }
    let last = selection.records.last().filter(|_| !selection.is_complete);
    let ends_early_at = last.map(|(name, point)| name.position.lsn.min(point.lsn));
    Ok(Some(ArchivedState {
        snapshot,
        ends_early_at,
        uncertain_until,
    }))
}

/// Returns the timeline and position up to which files are archived, if any are.
pub async fn archived_until(repository: &BackupRepository, system_id: &str) -> Result<Option<(u32, Lsn)>, BackupError> {
    let records = repository.records(system_id).await?;
    Ok(records
        .iter()
        .rfind(|name| !name.is_full)
        .map(|name| (name.timeline, name.position.lsn)))
}

/// Downloads and verifies the contents of a snapshot's files. If `store` is given, chunks that it lacks are added to
/// it. Returns the files whose contents are missing or damaged.
///
/// # Errors
/// Fails if the repository cannot be read or the disk is full.
#[tracing::instrument(name = "restore_files", skip_all, fields(system_id = system_id))]
pub async fn fetch_files(
    repository: &BackupRepository,
    system_id: &str,
    snapshot: &Snapshot,
    store: Option<StoppedChunkStore>,
    report: &ProgressFn,
) -> Result<Vec<FilePath>, BackupError> {
    let download = Download {
        repository,
        system_id,
        store,
        batch: Mutex::default(),
        report,
        done: AtomicU64::new(0),
        total: snapshot.content_bytes(),
    };
    let missing = walk(snapshot.files().collect(), &download).await?;
    download.store(None, 1).await?;
    Ok(missing)
}

struct Download<'a> {
    repository: &'a BackupRepository,
    system_id: &'a str,
    store: Option<StoppedChunkStore>,
    batch: Mutex<Vec<Bytes>>,
    report: &'a ProgressFn,
    /// The bytes that have been read, and the size of all contents.
    done: AtomicU64,
    total: u64,
}

impl Download<'_> {
    /// Adds a chunk to the batch, and stores the batch if it has at least `minimum` chunks.
    async fn store(&self, chunk: Option<Bytes>, minimum: usize) -> Result<(), BackupError> {
        let Some(store) = self.store.clone() else { return Ok(()) };
        let batch = {
            let mut batch = self.batch.lock();
            batch.extend(chunk);
            if batch.len() < minimum {
                return Ok(());
            }
            std::mem::take(&mut *batch)
        };
        Ok(run_blocking(move || std::io::Result::Ok(store.put(batch)))
            .await
            .map_err(BackupError::file("write", "the file store"))??)
    }
}

impl Visitor for Download<'_> {
    fn visit(&self, hash: ContentHash, _is_list: bool) -> BoxFuture<'_, Result<Option<Bytes>, BackupError>> {
        Box::pin(async move {
            if let Some(store) = self.store.clone()
                && let Ok(Some(cached)) = run_blocking(move || std::io::Result::Ok(store.get(hash))).await
            {
                return Ok(Some(cached));
            }
            let content = self.repository.chunk(self.system_id, hash).await?;
            let bytes = content.as_ref().map_or(0, Bytes::len) as u64;
            let done = self.done.fetch_add(bytes, Ordering::Relaxed).min(self.total);
            (self.report)(RestoreProgress::Files {
                done,
                total: self.total,
            });
            self.store(content.clone(), BATCH_CHUNKS).await?;
            Ok(content)
        })
    }
}
