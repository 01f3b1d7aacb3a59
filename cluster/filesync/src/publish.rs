//! Publishes local edits: turns the changes that users make on disk into a manifest change for all nodes.

use std::sync::Arc;

use conclave_cluster_state::Interest;
use conclave_cluster_state::files::{Entry, Expected, FilePath, FilesRejection, LinkTarget, Step};
use conclave_consensus::SharedStateLog;
use conclave_runtime::Tasks;

use crate::FileSyncError;
use crate::ingest::{chunking_error, commit, file_entry, ingest, put_step};
use crate::store::ChunkStore;
use crate::transfer::{ChunkReplicator, Peers};
use crate::tree::{Disk, EntryKind, SYNC_EACH_MAX, Stamp};

/// A local change to one path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Edit {
    /// The path was created or modified.
    Put(FilePath, Stamp),
    /// The path was deleted. A file carries the version that this node had materialized; a directory carries `None`.
    Deleted(FilePath, Option<u64>),
}

impl Edit {
    pub(crate) fn path(&self) -> &FilePath {
        match self {
            Self::Put(path, _) | Self::Deleted(path, _) => path,
        }
    }
}

/// The result of publishing one edit.
pub(crate) enum PublishResult {
    /// The entry was committed in this manifest version.
    Put(FilePath, Stamp, Entry, u64),
    /// The deletion was committed, or the cluster has a newer version that will be restored on this node.
    Deleted(FilePath),
    /// The edit must be retried, because the path changed while it was read or the commit failed.
    Retry(FilePath, Option<String>),
    /// The edit cannot be replicated.
    Rejected(FilePath, String),
}

impl PublishResult {
    pub(crate) fn path(&self) -> &FilePath {
        match self {
            Self::Put(path, ..) | Self::Deleted(path) | Self::Retry(path, _) | Self::Rejected(path, _) => path,
        }
    }
}

/// Publishes local edits to the cluster.
#[derive(Clone)]
pub(crate) struct Publisher {
    pub(crate) consensus: SharedStateLog,
    pub(crate) store: ChunkStore,
    pub(crate) peers: Peers,
    pub(crate) tasks: Tasks,
}

enum Captured {
    Entry(FilePath, Stamp, Entry),
    Changing(FilePath),
    Rejected(FilePath, String),
}

impl Publisher {
    /// Publishes all edits in one change.
    pub(crate) async fn publish(&self, disk: Arc<Disk>, edits: Vec<Edit>) -> Vec<PublishResult> {
        let all: Vec<FilePath> = edits.iter().map(|edit| edit.path().clone()).collect();
        match self.try_publish(disk, edits).await {
            Ok(published) => published,
            Err(error) => {
                let reason = error.to_string();
                tracing::warn!(%error, count = all.len(), "failed to replicate local changes; retrying");
                all.into_iter()
                    .map(|path| PublishResult::Retry(path, Some(reason.clone())))
                    .collect()
            }
        }
    }

    async fn try_publish(&self, disk: Arc<Disk>, edits: Vec<Edit>) -> Result<Vec<PublishResult>, FileSyncError> {
        let mut puts = Vec::new();
        let mut deleted = Vec::new();
        for edit in edits {
            match edit {
                Edit::Put(path, stamp) => puts.push((path, stamp)),
                Edit::Deleted(path, version) => deleted.push((path, version)),
            }
        }
        puts.sort_by(|(a, _), (b, _)| a.cmp(b));
        // Children must be removed before their parent directories.
        deleted.sort_by(|(a, _), (b, _)| b.cmp(a));
        let replicator = ChunkReplicator::start(&self.store, &self.peers, &self.tasks);
        let (captured, _leases) = ingest(replicator, move |batcher| {
            let capture = |(path, stamp)| capture(&disk, batcher, path, stamp);
            let captured = puts.into_iter().map(capture).collect::<Result<Vec<_>, _>>()?;
            sync_captured(&disk, &captured)?;
            Ok(captured)
        })
        .await?;
        let mut published = Vec::new();
        let mut entries = Vec::new();
        for captured in captured {
            match captured {
                Captured::Entry(path, stamp, entry) => entries.push((path, stamp, entry)),
                Captured::Changing(path) => published.push(PublishResult::Retry(path, None)),
                Captured::Rejected(path, reason) => published.push(PublishResult::Rejected(path, reason)),
            }
        }
        let version = loop {
            if entries.is_empty() && deleted.is_empty() {
                return Ok(published);
            }
            let removals = deleted.iter().map(|(path, version)| Step::Remove {
                root: path.clone(),
                expected: version.map_or(Expected::Childless, Expected::Version),
            });
            let puts = entries
                .iter()
                .map(|(path, _, entry)| put_step(path.clone(), entry.clone(), Expected::Anything));
            match commit(&self.consensus, removals.chain(puts).collect()).await {
                Ok(version) => break version,
                // The conflicting edit is dropped, and the commit is retried with the other edits.
                Err(FileSyncError::Conflict(rejection)) => {
                    let Some(path) = conflicting_path(&rejection) else {
                        return Err(FileSyncError::Conflict(rejection));
                    };
                    let before = entries.len() + deleted.len();
                    deleted.retain(|(other_path, _)| other_path != path);
                    entries.retain(|(other_path, ..)| other_path != path);
                    if entries.len() + deleted.len() == before {
                        return Err(FileSyncError::Conflict(rejection));
                    }
                    published.push(match rejection {
                        FilesRejection::Unexpected { ref path, .. } => PublishResult::Deleted(path.clone()),
                        ref other => PublishResult::Rejected(path.clone(), other.to_string()),
                    });
                }
                Err(other) => return Err(other),
            }
        };
        self.wait_applied(version).await?;
        published.extend(deleted.into_iter().map(|(path, _)| PublishResult::Deleted(path)));
        let puts = entries.into_iter();
        published.extend(puts.map(|(path, stamp, entry)| PublishResult::Put(path, stamp, entry, version)));
        Ok(published)
    }

    /// Waits until this node has applied its own change to its manifest.
    ///
    /// A follower learns of the change only after the commit, and until then the reconciler would revert the edit.
    /// There is no timeout, because the reconciler does not modify the paths meanwhile.
    async fn wait_applied(&self, version: u64) -> Result<(), FileSyncError> {
        let mut state = self.consensus.subscribe(Interest::Files);
        let applied = state.wait_for(|state| state.files().version() >= version);
        match self.tasks.shutdown().run_until(applied).await {
            Some(Ok(_)) => Ok(()),
            Some(Err(_)) | None => Err(FileSyncError::Interrupted),
        }
    }
}

fn conflicting_path(rejection: &FilesRejection) -> Option<&FilePath> {
    match rejection {
        FilesRejection::Unexpected { path, .. }
        | FilesRejection::NoDirectory { path, .. }
        | FilesRejection::LinkEscapes(path)
        | FilesRejection::Mode(path)
        | FilesRejection::Missing(path) => Some(path),
        _ => None,
    }
}

/// Makes the captured files durable, because their writer may not have synced them. After a machine crash, a partly
/// written file would look like an edit at startup and be replicated to all nodes. This function blocks.
fn sync_captured(disk: &Disk, captured: &[Captured]) -> Result<(), FileSyncError> {
    let is_file = |captured: &&Captured| matches!(captured, Captured::Entry(_, _, Entry::File(_)));
    if captured.iter().filter(is_file).count() > SYNC_EACH_MAX {
        return disk.sync_all();
    }
    for captured in captured.iter().filter(is_file) {
        let Captured::Entry(path, ..) = captured else { continue };
        disk.sync_file(path).map_err(disk.system("sync", path))?;
    }
    Ok(())
}

/// Reads one path and detects concurrent writes to it. This function blocks.
fn capture(
    disk: &Disk,
    batcher: &mut crate::ingest::ChunkBatcher,
    path: FilePath,
    stamp: Stamp,
) -> Result<Captured, FileSyncError> {
    let entry = match stamp.kind {
        EntryKind::Directory => Entry::Directory { mode: stamp.mode },
        EntryKind::Symlink => match disk.read_link(&path) {
            Ok(target) => {
                let target = LinkTarget::new(target);
                if !target.stays_inside(&path) {
                    let reason = FilesRejection::LinkEscapes(path.clone()).to_string();
                    return Ok(Captured::Rejected(path, reason));
                }
                Entry::Symlink { target }
            }
            Err(_) => return Ok(Captured::Changing(path)),
        },
        EntryKind::File => {
            let Ok(file) = disk.read(&path) else {
                return Ok(Captured::Changing(path));
            };
            let chunked = batcher.add_file(file).map_err(|error| chunking_error(&path, error))?;
            Entry::File(file_entry(chunked, stamp.mode, stamp.modified))
        }
        EntryKind::Other => {
            return Ok(Captured::Rejected(path, "it is a pipe, a socket or a device".into()));
        }
    };
    // The result is valid only if the stamp is the same before and after the read.
    match disk.stamp(&path) {
        Ok(Some(after)) if after == stamp || stamp.kind == EntryKind::Directory => {
            Ok(Captured::Entry(path, stamp, entry))
        }
        _ => Ok(Captured::Changing(path)),
    }
}
