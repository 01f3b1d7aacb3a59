//! A local directory that other processes write to, synchronized on request with a subtree of the file store.
//!
//! Synchronization is a three-way merge for each path, between the directory, the store and the *baseline*: the state
//! in which the two last agreed. [`WorkingCopy::pull`] applies the store's changes, and [`WorkingCopy::push`] commits
//! the directory's changes atomically, under a [`Fence`].
//!
//! Untrusted processes control the directory. This module resolves every path in it from an open descriptor, never
//! follows a symbolic link, and never writes to an existing file.

mod baseline;
mod directory;
mod fence;
mod links;
mod plan;
mod pull;
mod push;
mod scan;
mod watch;

use std::collections::HashSet;
use std::path::PathBuf;

use conclave_cluster_state::files::{FilePath, Manifest};

use crate::{FileSync, FileSyncError};
use baseline::Baseline;
use directory::Directory;
pub use fence::{Fence, FenceState, Writer};
pub use pull::OnConflict;
pub use push::ChangingFiles;
pub use scan::{Quota, has_local_changes};
use watch::ChangeWatch;

/// The settings of a [`WorkingCopy`].
#[derive(Debug, Clone)]
pub struct WorkingCopyOptions {
    /// The local directory. It must exist.
    pub directory: PathBuf,
    /// A private directory on the same file system, for the baseline and temporary files. It is created when needed.
    pub state_dir: PathBuf,
    /// The subtree of the store.
    pub root: FilePath,
    /// The path of the [`Fence`] that guards the subtree, if it has one.
    pub fence: Option<FilePath>,
    /// The user and group that own pulled files. The default is the account of this process.
    pub owner: Option<(u32, u32)>,
    /// Selects the names, directly in the directory, that are never pushed.
    pub is_excluded: fn(&[u8]) -> bool,
    /// The name of this node, which appears in the names of conflict copies.
    pub node: String,
}

/// The reason why a working copy was not synchronized.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// The writer has been replaced. Nothing was committed.
    #[error("another writer has taken over the directory")]
    Fenced,
    /// The writer could not find out whether it has been replaced.
    #[error("failed to confirm ownership of the directory: {0}")]
    OwnerUnknown(String),
    /// The directory has too many entries. Nothing was committed.
    #[error("the directory contains more than {0} files and directories")]
    TooManyEntries(usize),
    /// The files are too large. Nothing was committed.
    #[error("the directory contains more than {} MB", .0 >> 20)]
    TooLarge(u64),
    /// The store or the disk failed.
    #[error(transparent)]
    Files(#[from] FileSyncError),
}

/// A local directory and the subtree that it mirrors. The methods block, so call them on Tokio's blocking threads.
pub struct WorkingCopy {
    files: FileSync,
    options: WorkingCopyOptions,
    /// Loaded on first use.
    baseline: Baseline,
    /// The manifest version whose changes have all been applied.
    pulled_version: Option<u64>,
    /// Present only if the directory equalled the baseline before the events that the watch has queued.
    watch: Option<ChangeWatch>,
    /// Paths that cannot be stored and have been reported.
    reported: HashSet<Vec<u8>>,
    warnings: Vec<String>,
}

impl WorkingCopy {
    /// Creates the handle without touching the disk.
    pub fn new(files: &FileSync, options: WorkingCopyOptions) -> Self {
        Self {
            files: files.clone(),
            options,
            baseline: Baseline::default(),
            pulled_version: None,
            watch: None,
            reported: HashSet::new(),
            warnings: Vec::new(),
        }
    }

    /// Returns whether the last pull has applied every change that this node knows.
    pub fn is_up_to_date(&self) -> bool {
        self.pulled_version == Some(self.files.manifest().version())
    }

    /// Returns the conflicts and skipped files since the last call, as messages for the directory's user.
    pub fn take_warnings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.warnings)
    }

    /// Opens the directory, and makes sure that the baseline describes this directory and this store.
    fn open(&mut self, manifest: &Manifest) -> Result<Directory, FileSyncError> {
        let directory = Directory::open(&self.options.directory)?;
        let identity = Some(directory.identity());
        if self.baseline.directory != identity {
            self.replace_baseline(Baseline::load(&self.options.state_dir));
        }
        // A recreated directory must not look as if its files had been deleted, and neither must a store that was
        // restored from an older backup.
        if self.baseline.directory != identity || self.fence_version(manifest) < self.baseline.fence_version {
            self.replace_baseline(Baseline {
                directory: identity,
                ..Baseline::default()
            });
        }
        Ok(directory)
    }

    fn replace_baseline(&mut self, baseline: Baseline) {
        self.baseline = baseline;
        self.pulled_version = None;
        self.watch = None;
    }

    fn save_baseline(&mut self, manifest: &Manifest) -> Result<(), FileSyncError> {
        let fence = self.options.fence.as_ref().and_then(|path| manifest.get(path));
        self.baseline.fence_version = fence.map_or(0, |live| live.version);
        self.baseline.save(&self.options.state_dir)
    }

    /// Returns the last version that changed or removed the fence, or 0 if the store knows none.
    fn fence_version(&self, manifest: &Manifest) -> u64 {
        let Some(path) = &self.options.fence else { return 0 };
        let removed = || manifest.past(path).next_back().map(|past| past.until);
        let live = manifest.get(path).map(|live| live.version);
        live.or_else(removed).unwrap_or(0)
    }
}
