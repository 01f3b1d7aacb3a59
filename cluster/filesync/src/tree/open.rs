//! Opens and recovers the tree when the node starts.

use std::collections::HashSet;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use conclave_cluster_state::files::{FilePath, Manifest};

use super::disk::Disk;
use super::scanning::{StartupScan, scan_at_startup};
use super::unsynced::UnsyncedLog;
use super::{Applier, EDITABLE_DIRS, Root};
use crate::FileSyncError;
use crate::core::plan::MaterializedTree;
use crate::store::ChunkStore;

/// The paths outside the tree where this node stores the tree's state.
#[derive(Debug, Clone)]
pub(crate) struct TreeStatePaths {
    /// The directory for untracked entries that were removed from the tree.
    pub(crate) quarantine: PathBuf,
    /// The log of files that have not been synced yet.
    pub(crate) unsynced: PathBuf,
}

/// The result of opening the tree.
pub(crate) struct OpenedTree {
    pub(crate) applier: Applier,
    pub(crate) materialized: MaterializedTree,
    /// Paths that match neither the current nor a previous manifest version.
    pub(crate) untracked: Vec<FilePath>,
}

/// Opens and scans the tree, and removes files that a machine crash left partly written.
pub(crate) fn open(
    root: &Root,
    state_paths: TreeStatePaths,
    store: ChunkStore,
    manifest: &Manifest,
) -> Result<OpenedTree, FileSyncError> {
    root.check()?;
    let disk = Disk::open(root.path(), state_paths.quarantine)?;
    create_editable_dirs(root)?;
    let (mut unsynced, leftover) = UnsyncedLog::open(state_paths.unsynced)?;
    let mut unwritten = Vec::new();
    for path in leftover.same_boot {
        if let Err(error) = disk.sync_file(&path) {
            tracing::warn!(%path, %error, "failed to sync the file; writing it again");
            unwritten.push(path);
        }
    }
    let has_doubtful = !leftover.doubtful.is_empty();
    let doubtful: HashSet<FilePath> = leftover.doubtful.into_iter().collect();
    let StartupScan {
        mut materialized,
        mut stamps,
        untracked,
        corrupt,
    } = scan_at_startup(&disk, manifest, &doubtful)?;
    for path in unwritten {
        materialized.remove(&path);
    }
    for editable_dir in EDITABLE_DIRS {
        let Ok(path) = FilePath::new(editable_dir) else {
            continue;
        };
        if manifest.get(&path).is_none() {
            // The node creates these directories itself, so they are not local edits.
            materialized.remove(&path);
            if let Some(stamp) = disk.stamp(&path).map_err(disk.system("inspect", &path))? {
                stamps.insert(path, stamp);
            }
        }
    }
    if !has_doubtful && unsynced.has_records() {
        unsynced.clear()?;
    }
    let mut applier = Applier::new(Arc::new(disk), store, stamps, unsynced);
    if has_doubtful {
        applier.evict_durably(&corrupt)?;
    }
    Ok(OpenedTree {
        applier,
        materialized,
        untracked,
    })
}

/// Creates the editable directories.
pub(crate) fn create_editable_dirs(root: &Root) -> Result<(), FileSyncError> {
    for editable_dir in EDITABLE_DIRS {
        let dir = root.path().join(std::ffi::OsStr::from_bytes(editable_dir));
        std::fs::create_dir_all(&dir).map_err(FileSyncError::system("create", &dir))?;
    }
    Ok(())
}
