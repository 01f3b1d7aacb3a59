//! The state in which a working copy and the store last agreed, kept on disk across restarts.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use conclave_cluster_state::files::{Entry, FilePath};
use serde::{Deserialize, Serialize};

use super::directory::{Identity, Stamp};
use crate::FileSyncError;

const FILE: &str = "baseline";

/// A path that was synchronized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Synced {
    /// The entry as the store had it.
    pub(super) entry: Entry,
    /// The local file's metadata at that time. `None` forces the next push to read the file.
    pub(super) stamp: Option<Stamp>,
}

/// The synchronized paths, relative to the working copy.
pub(super) type SyncedPaths = BTreeMap<FilePath, Synced>;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Baseline {
    /// The directory that the stamps were taken in.
    pub(super) directory: Option<Identity>,
    /// The version of the fence when the baseline was saved.
    pub(super) fence_version: u64,
    pub(super) paths: SyncedPaths,
}

impl Baseline {
    /// Reads the baseline. Without one, no file counts as deleted and every difference is a conflict, which loses nothing.
    pub(super) fn load(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE);
        let loaded = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Self::default(),
            read => read.and_then(|bytes| rmp_serde::from_slice(&bytes).map_err(std::io::Error::other)),
        };
        loaded.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "failed to read a sync baseline; comparing all files");
            Self::default()
        })
    }

    /// Replaces the file. It needs no `fsync`, because an older baseline is safe.
    pub(super) fn save(&self, state_dir: &Path) -> Result<(), FileSyncError> {
        let path = state_dir.join(FILE);
        let write = || {
            let temporary = path.with_extension("new");
            let bytes = rmp_serde::to_vec_named(self).map_err(std::io::Error::other)?;
            std::fs::create_dir_all(state_dir)?;
            std::fs::write(&temporary, bytes)?;
            std::fs::rename(&temporary, &path)
        };
        write().map_err(FileSyncError::system("write", &path))
    }
}
