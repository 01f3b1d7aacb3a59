//! Finds the local changes of a working copy.

use conclave_cluster_state::files::FilePath;
use conclave_filesync::summarize_files;

use super::describe::FileMetadata;
use super::directory::{Directory, Stamp};
use super::plan::LocalChanges;
use super::quota::SparseSizes;
use super::walk::Walk;
use super::watch::{ChangeWatch, Suspicion};
use super::{Quota, QuotaExceeded, WorkingCopy};
use crate::Result;

/// Minimum number of entries for using inotify. A smaller working copy is scanned every time, which takes less than a
/// millisecond.
const WATCH_FROM_ENTRIES: usize = 256;
/// A single path takes about this many times as long to read as an entry of a listing.
const PATH_COST: usize = 3;

/// The result of a scan.
#[derive(Default)]
pub(super) struct Scan {
    /// The changes that fit into the quota.
    pub(super) changes: LocalChanges,
    pub(super) exceeded: Option<QuotaExceeded>,
    pub(super) sizes: SparseSizes,
}

impl WorkingCopy {
    /// Compares the directory with the baseline.
    pub(super) fn scan(&mut self, directory: &Directory, quota: Quota) -> Result<Scan> {
        let mut changes = self.local_changes(directory, quota.entries)?;
        if changes.is_empty() {
            return Ok(Scan::default());
        }
        let sizes = sparse_sizes(directory, &changes);
        let mut exceeded = quota.trim(&self.baseline, &mut changes, &sizes);
        if let Some(limit) = self.change_limit {
            let omitted = super::quota::keep_smallest(&self.baseline, &mut changes, limit);
            if !omitted.is_empty() {
                exceeded = exceeded.or(Some(QuotaExceeded::Bytes(limit)));
                self.report_omitted(&omitted);
            }
        }
        Ok(Scan {
            changes,
            exceeded,
            sizes,
        })
    }

    /// Reads only the paths that may have changed, if the watch can name them.
    fn local_changes(&mut self, directory: &Directory, max_entries: usize) -> Result<LocalChanges> {
        let entries = self.baseline.paths.len().max(self.scanned_entries);
        self.watch = self.watch.take().and_then(|watch| self.update_suspects(watch));
        let has_few_suspects =
            |watch: &ChangeWatch| !watch.needs_full_scan && watch.suspects.len() * PATH_COST <= entries;
        if self.watch.as_ref().is_some_and(has_few_suspects)
            && let Some(changes) = Walk::new(self, directory, max_entries).compare_suspects()?
        {
            return Ok(changes);
        }
        if self.watch.is_none() && entries >= WATCH_FROM_ENTRIES {
            self.watch = ChangeWatch::new(entries);
        }
        Walk::new(self, directory, max_entries).compare_all()
    }

    /// Reads the watch's events. If anything has changed, the files that processes have mapped are suspected too.
    fn update_suspects(&self, watch: ChangeWatch) -> Option<ChangeWatch> {
        let mut watch = watch.read_events(self.options.is_excluded)?;
        if watch.needs_full_scan || watch.suspects.is_empty() {
            return Some(watch);
        }
        let user = self
            .options
            .owner
            .map_or(rustix::process::geteuid().as_raw(), |(user, _)| user);
        match super::mappings::shared_inodes(user) {
            Ok(inodes) if inodes.is_empty() => {}
            Ok(inodes) => {
                for (path, synced) in &self.baseline.paths {
                    let inode = synced.stamp.and_then(|stamp| stamp.file_inode());
                    if inode.is_some_and(|inode| inodes.contains(&inode)) {
                        watch.suspect(path.clone(), Suspicion::Modified);
                    }
                }
            }
            Err(error) => {
                tracing::debug!(%error, "failed to read the memory mappings of operations; scanning all files");
                watch.needs_full_scan = true;
            }
        }
        // A process that has released its mapping meanwhile has caused an event.
        watch.read_events(self.options.is_excluded)
    }

    /// Makes the next scan read every path.
    pub(crate) fn forget_watch(&mut self) {
        self.watch = None;
    }

    fn report_omitted(&mut self, paths: &[String]) {
        let directory = self.options.directory.display();
        let node = &self.options.node;
        let files = summarize_files(paths);
        let warning = format!("these files were not replicated, and are kept only in {directory} on {node}: {files}");
        // A commit scans several times.
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// Returns whether the directory differs from the baseline.
    pub(crate) fn has_changes(&mut self) -> Result<bool> {
        let directory = self.open()?;
        let scan = self.scan(&directory, Quota { bytes: 0, entries: 0 })?;
        // Version 0.4 and uploads store no time for a directory. The next commit adds it, but it is no local work.
        let lacks_only_time = |(path, stamp): &(FilePath, Stamp)| {
            let synced = self.baseline.paths.get(path);
            synced.is_some_and(|synced| synced.stamp == Some(stamp.without_directory_details()))
        };
        let has_writes = !scan.changes.changed.iter().all(lacks_only_time);
        Ok(has_writes || !scan.changes.removed.is_empty() || scan.exceeded.is_some())
    }

    /// Returns whether a scan has found an entry that the store cannot hold.
    pub(crate) fn has_skipped_entries(&self) -> bool {
        !self.reported.is_empty()
    }

    /// Returns the path of a directory entry, unless it is excluded or the store cannot hold it.
    pub(super) fn storable_path(&mut self, parent: Option<&FilePath>, name: &[u8]) -> Option<FilePath> {
        let bytes = match parent {
            None if (self.options.is_excluded)(name) => return None,
            None => name.to_vec(),
            Some(parent) => [parent.as_bytes(), name].join(&b'/'),
        };
        let public_path = self.options.public_path.join(&bytes);
        match public_path.and_then(|_| FilePath::new(&bytes)) {
            Ok(path) => Some(path),
            Err(fault) => {
                self.report_skipped(&bytes, &fault.to_string());
                None
            }
        }
    }

    /// Adds a warning, once for each path.
    pub(super) fn report_skipped(&mut self, path: &[u8], reason: &str) {
        const REPORTED_MAX: usize = 100;
        if self.reported.len() < REPORTED_MAX && self.reported.insert(path.to_vec()) {
            let path = String::from_utf8_lossy(path);
            self.warnings.push(format!("{path:?} was not replicated: {reason}"));
        }
    }
}

/// Measures the changed files that have holes. A file that cannot be opened counts in full, and its capture reports it.
fn sparse_sizes(directory: &Directory, changes: &LocalChanges) -> SparseSizes {
    /// Smaller files are not worth a system call.
    const MIN_BYTES: u64 = 64 << 10;
    let mut sizes = SparseSizes::default();
    for (path, stamp) in &changes.changed {
        if stamp.size() >= MIN_BYTES
            && let Ok(file) = directory.open_file(path)
            && let Ok(Some(metadata)) = FileMetadata::read(&file)
            && !metadata.attributes.holes.is_empty()
        {
            sizes.0.insert(path.clone(), metadata.stored_bytes());
        }
    }
    sizes
}
