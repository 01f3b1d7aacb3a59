//! A local directory that other processes write to, and its *baseline*: the state in which it last agreed with a stored
//! tree. The baseline tells a deletion from a file that has not arrived yet.
//!
//! Untrusted processes control the directory. This module resolves every path in it from an open descriptor, never
//! follows a symbolic link, and never writes to an existing file.

mod baseline;
mod capture;
mod describe;
mod directory;
mod links;
mod mappings;
mod parents;
mod patch;
mod plan;
mod pull;
mod quota;
mod recovery;
mod reject;
mod scan;
mod sparse;
mod staging;
#[cfg(test)]
mod tests;
mod walk;
mod watch;

use std::collections::HashSet;
use std::path::PathBuf;

use conclave_cluster_state::files::FilePath;

use crate::{Result, Tree};
use baseline::Baseline;
pub use baseline::recorded_usage;
pub(crate) use capture::Capture;
use directory::{Directory, Stamp};
use patch::Patch;
pub use pull::OnConflict;
pub use quota::{Quota, QuotaExceeded};
use watch::ChangeWatch;

/// The settings of a [`WorkingCopy`].
#[derive(Debug, Clone)]
pub struct WorkingCopyOptions {
    /// The local directory. It must exist.
    pub directory: PathBuf,
    /// A private directory on the same file system, for the baseline and temporary files. It is created when needed.
    pub state_dir: PathBuf,
    /// The path under which clients see the directory. It limits the length of the paths below it.
    pub public_path: FilePath,
    /// The user and group that own pulled files. The default is the account of this process.
    pub owner: Option<(u32, u32)>,
    /// Selects the names, directly in the directory, that are never committed.
    pub is_excluded: fn(&[u8]) -> bool,
    /// The name of this node, which appears in the names of conflict copies.
    pub node: String,
}

/// A local directory and its baseline.
pub struct WorkingCopy {
    options: WorkingCopyOptions,
    /// Loaded on first use.
    baseline: Baseline,
    /// The metadata of the baseline's files when this process last read or wrote them. Another one may replace them.
    baseline_stamp: [Option<Stamp>; 2],
    /// The differences between the baseline and its full file, if they are known.
    patch: Option<Patch>,
    /// The version of the whole checkout that the baseline is known to match.
    pub(crate) pulled: Option<Tree>,
    /// Whether the saved baseline belongs to another directory, of which this one may be a copy.
    pub(crate) is_moved: bool,
    /// The number of entries that the last full scan found.
    scanned_entries: usize,
    /// Knows the paths that may differ from the baseline.
    watch: Option<ChangeWatch>,
    /// Paths that cannot be stored and have been reported.
    reported: HashSet<Vec<u8>>,
    warnings: Vec<String>,
    /// The total size of the changed files that a commit may store.
    pub(crate) change_limit: Option<u64>,
}

impl WorkingCopy {
    /// Creates the handle without touching the disk.
    pub fn new(options: WorkingCopyOptions) -> Self {
        Self {
            options,
            baseline: Baseline::default(),
            baseline_stamp: [None; 2],
            patch: None,
            scanned_entries: 0,
            pulled: None,
            is_moved: false,
            watch: None,
            reported: HashSet::new(),
            warnings: Vec::new(),
            change_limit: None,
        }
    }

    /// Returns the conflicts and skipped files since the last call, as messages for the directory's user.
    pub fn take_warnings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.warnings)
    }

    /// Opens the directory, and makes sure that the baseline in memory is current and describes this directory.
    pub(crate) fn open(&mut self) -> Result<Directory> {
        let directory = Directory::open(&self.options.directory)?;
        let identity = Some(directory.identity());
        let stamp = self.stamp_of_baseline();
        if self.baseline.directory != identity || stamp != self.baseline_stamp {
            self.load_baseline();
            self.baseline_stamp = stamp;
        }
        if self.baseline.directory != identity {
            self.adopt_directory(&directory)?;
        }
        Ok(directory)
    }

    fn replace_baseline(&mut self, baseline: Baseline) {
        self.baseline = baseline;
        self.patch = None;
        self.pulled = None;
        self.is_moved = false;
        self.watch = None;
    }
}
