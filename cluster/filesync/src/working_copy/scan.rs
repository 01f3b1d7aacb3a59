//! Finds the local changes of a working copy, and enforces its quota.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use conclave_cluster_state::files::FilePath;
use rustix::fs::{AtFlags, RawDir};
use rustix::io::Errno;

use super::baseline::Baseline;
use super::directory::{Directory, Stamp};
use super::plan::LocalChanges;
use super::watch::ChangeWatch;
use super::{SyncError, WorkingCopy};
use crate::tree::is_not_found;

/// Minimum number of entries for using inotify. A smaller working copy is scanned every time, which takes less than a
/// millisecond.
const WATCH_FROM_ENTRIES: usize = 256;

/// The number of entries that one directory may have beyond the quota, if they are not replicated.
const UNREPLICATED_MAX: usize = 10_000;

/// The size up to which a working copy may grow.
#[derive(Debug, Clone, Copy)]
pub struct Quota {
    /// The total size of the files.
    pub bytes: u64,
    /// The number of files, links and directories.
    pub entries: usize,
}

/// The result of a scan.
#[derive(Default)]
pub(super) struct Scan {
    pub(super) changes: LocalChanges,
    /// The total size of the files.
    pub(super) bytes: u64,
    /// Reports the changes that happen after the scan.
    pub(super) watch: Option<ChangeWatch>,
}

impl WorkingCopy {
    /// Compares the directory with the baseline. Stops when it has found more than `max_entries`.
    pub(super) fn scan(&mut self, directory: &Directory, max_entries: usize) -> Result<Scan, SyncError> {
        let mut watch = match self.watch.take() {
            Some(watch) if !watch.take_changes(self.options.is_excluded) => {
                return Ok(Scan {
                    watch: Some(watch),
                    ..Scan::default()
                });
            }
            None if self.baseline.paths.len() >= WATCH_FROM_ENTRIES => ChangeWatch::new(),
            watch => watch,
        };
        // A copy that is already over its quota may stay that large.
        let allowed = max_entries.max(self.baseline.paths.len());
        let listing_limit = allowed.saturating_add(UNREPLICATED_MAX);
        let (mut local, mut pending) = (BTreeMap::new(), vec![None]);
        while let Some(parent) = pending.pop() {
            let error = directory.error("list", parent.as_ref().map_or(b"".as_slice(), FilePath::as_bytes));
            let opened = match directory.open_directory(parent.as_ref()) {
                Err(cause) if is_not_found(&cause) => continue,
                opened => opened,
            };
            let listed = opened.and_then(|opened| {
                watch = watch.take().and_then(|watch| watch.with(&opened));
                list(&opened, listing_limit)
            });
            let listed = listed.map_err(error)?;
            let is_truncated = listed.len() == listing_limit;
            for (name, stamp) in listed {
                let Some(path) = self.storable_path(parent.as_ref(), &name) else {
                    continue;
                };
                if stamp.is_directory() {
                    pending.push(Some(path.clone()));
                }
                local.insert(path, stamp);
            }
            if is_truncated || local.len() > allowed {
                return Err(SyncError::TooManyEntries(max_entries));
            }
        }
        let size = |stamp: &Stamp| if let Stamp::File(file) = stamp { file.size } else { 0 };
        Ok(Scan {
            changes: LocalChanges::between(&self.baseline.paths, &local),
            bytes: local.values().map(size).fold(0, u64::saturating_add),
            watch,
        })
    }

    /// Returns the path of a directory entry, unless it is excluded or the store cannot hold it.
    fn storable_path(&mut self, parent: Option<&FilePath>, name: &[u8]) -> Option<FilePath> {
        let bytes = match parent {
            None if (self.options.is_excluded)(name) => return None,
            None => name.to_vec(),
            Some(parent) => [parent.as_bytes(), name].join(&b'/'),
        };
        let reason = match self.options.root.join(&bytes).and_then(|_| FilePath::new(&bytes)) {
            Ok(path) if str::from_utf8(name).is_ok() || self.baseline.paths.contains_key(&path) => return Some(path),
            // A snapshot could not hold the file.
            Ok(_) => "its name is not valid UTF-8".to_owned(),
            Err(fault) => fault.to_string(),
        };
        self.report_skipped(&bytes, &reason);
        None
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

/// Returns whether a working copy may differ from its last synchronized state. It needs no file store, so another process
/// can call it. An error counts as a change.
pub fn has_local_changes(path: &Path, state_dir: &Path, is_excluded: fn(&[u8]) -> bool) -> bool {
    let baseline = Baseline::load(state_dir).paths;
    let is_unchanged = || {
        let directory = Directory::open(path).ok()?;
        let limit = baseline.len() + UNREPLICATED_MAX;
        let (mut local, mut pending) = (BTreeMap::new(), vec![None::<FilePath>]);
        while let Some(parent) = pending.pop() {
            let listed = list(&directory.open_directory(parent.as_ref()).ok()?, limit).ok()?;
            if listed.len() == limit || local.len() > limit {
                return None;
            }
            for (name, stamp) in listed {
                let path = match &parent {
                    None if is_excluded(&name) => continue,
                    None => FilePath::new(&name).ok()?,
                    Some(parent) => parent.join(&name).ok()?,
                };
                if stamp.is_directory() {
                    pending.push(Some(path.clone()));
                }
                local.insert(path, stamp);
            }
        }
        Some(LocalChanges::between(&baseline, &local).is_empty())
    };
    is_unchanged() != Some(true)
}

/// Returns at most `limit` entries of a directory. Entries that disappear meanwhile are left out.
fn list(directory: &OwnedFd, limit: usize) -> io::Result<Vec<(Vec<u8>, Stamp)>> {
    let mut buffer = Vec::with_capacity(32 << 10);
    let mut reader = RawDir::new(directory, buffer.spare_capacity_mut());
    let mut entries = Vec::new();
    while entries.len() < limit {
        let entry = match reader.next() {
            None | Some(Err(Errno::NOENT)) => break,
            Some(entry) => entry?,
        };
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        match rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => entries.push((name.to_bytes().to_vec(), Stamp::of(&stat))),
            Err(Errno::NOENT) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(entries)
}
