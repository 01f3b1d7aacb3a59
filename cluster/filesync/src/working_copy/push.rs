//! Commits the local changes of a working copy, or rejects them.

use std::cell::Cell;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use conclave_cluster_state::files::{Entry, FilePath};
use tokio::runtime::Handle;

use super::baseline::Synced;
use super::directory::{Directory, Stamp};
use super::scan::Scan;
use super::{Fence, Quota, SyncError, WorkingCopy, links, plan};
use crate::FileSyncError;
use crate::ingest::{ChunkBatcher, chunking_error, file_entry, ingest};
use crate::tree::{SYNC_EACH_MAX, is_not_found};

/// The longest tick of the clock that file systems take timestamps from. A second write within one tick may leave the
/// stamp unchanged, so files are read no sooner than this after the scan.
const TIMESTAMP_TICK: Duration = Duration::from_millis(10);

/// The policy of a push for a file that changes while it is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangingFiles {
    /// Leaves the file for a later push.
    Skip,
    /// Commits the bytes that were read. A later push reads the file again.
    Include,
}

/// The result of reading one changed path.
enum Captured {
    Entry(Synced),
    /// The path is changing, or has disappeared since the scan.
    Changing,
    Unsupported(&'static str),
}

/// Reads changed paths into the chunk store.
struct Capture {
    directory: Directory,
    owner: Option<u32>,
    changing: ChangingFiles,
    sync_each: bool,
    /// The number of bytes by which files may still grow between the scan and their reading.
    spare_bytes: Cell<u64>,
}

impl WorkingCopy {
    /// Commits all local changes in one step. It returns when the contents are on a majority of the nodes.
    ///
    /// # Errors
    /// When the quota is exceeded, the writer has been replaced, or the cluster or the disk fails. The local changes
    /// remain for the next push.
    pub fn push(&mut self, fence: &Fence, quota: Quota, changing: ChangingFiles) -> Result<(), SyncError> {
        let directory = self.open(&self.files.manifest())?;
        let Scan { changes, bytes, watch } = self.scan(&directory, quota.entries)?;
        if changes.is_empty() {
            self.watch = watch;
            return Ok(());
        }
        let synced_files = self.baseline.paths.values().filter_map(|synced| synced.entry.file());
        let allowed = quota.bytes.max(synced_files.map(|file| file.size).sum());
        let spare_bytes = allowed.checked_sub(bytes).ok_or(SyncError::TooLarge(quota.bytes))?;
        let capture = Capture {
            directory,
            owner: self.options.owner.map(|(user, _)| user),
            changing,
            sync_each: changes.changed.len() <= SYNC_EACH_MAX,
            spare_bytes: Cell::new(spare_bytes),
        };
        let runtime = Handle::current();
        let capturing = ingest(self.files.replicator(), move |batcher| {
            capture.all(batcher, changes.changed)
        });
        let (captured, _leases) = runtime.block_on(capturing)?;

        let (mut written, mut is_complete) = (Vec::new(), true);
        for (path, captured) in captured {
            is_complete &= matches!(&captured, Captured::Entry(synced) if synced.stamp.is_some());
            match (captured, self.baseline.paths.get_mut(&path)) {
                // Only the stamp differs, for example after a `chown`.
                (Captured::Entry(now), Some(before)) if now.entry == before.entry => *before = now,
                (Captured::Entry(now), _) => written.push((path, now)),
                (Captured::Changing, _) => {}
                (Captured::Unsupported(reason), _) => self.report_skipped(path.as_bytes(), reason),
            }
        }
        let (baseline, root, removed) = (&self.baseline.paths, &self.options.root, &changes.removed);
        if !written.is_empty() || !removed.is_empty() {
            runtime.block_on(fence.commit(|manifest| plan::push_steps(baseline, manifest, root, &written, removed)))?;
        }
        for path in removed {
            self.baseline.paths.remove(path);
        }
        self.baseline.paths.extend(written);
        self.watch = watch.filter(|_| is_complete);
        Ok(self.save_baseline(&self.files.manifest())?)
    }

    /// Undoes all local changes, so that the next pull restores the store's state. Changed files are moved to a new
    /// directory below the state directory, which is returned if there were any.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn reject_local_changes(&mut self) -> Result<Option<PathBuf>, SyncError> {
        let manifest = self.files.manifest();
        let directory = self.open(&manifest)?;
        let changes = self.scan(&directory, usize::MAX)?.changes;
        let name = format!("rejected-{}", uuid::Uuid::new_v4().simple());
        let rejected = self.options.state_dir.join(name);
        for (path, stamp) in changes.changed.iter().rev() {
            if !stamp.is_directory() {
                let target = rejected.join(std::ffi::OsStr::from_bytes(path.as_bytes()));
                std::fs::create_dir_all(target.parent().unwrap_or(&rejected))
                    .and_then(|()| directory.move_out(path, &target))
                    .map_err(directory.error("move", path.as_bytes()))?;
            } else if self
                .baseline
                .paths
                .get(path)
                .is_none_or(|synced| !synced.entry.is_directory())
            {
                match directory.remove(path, stamp) {
                    // The directory contains sockets or other entries that are not replicated.
                    Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
                    removed => removed.map_err(directory.error("remove", path.as_bytes()))?,
                }
            }
        }
        for path in changes.changed.iter().map(|(path, _)| path).chain(&changes.removed) {
            self.baseline.paths.remove(path);
        }
        self.pulled_version = None;
        self.save_baseline(&manifest)?;
        Ok(rejected.exists().then_some(rejected))
    }
}

impl Capture {
    fn all(
        &self,
        batcher: &mut ChunkBatcher,
        changed: Vec<(FilePath, Stamp)>,
    ) -> Result<Vec<(FilePath, Captured)>, FileSyncError> {
        if changed.iter().any(|(_, stamp)| matches!(stamp, Stamp::File(_))) {
            std::thread::sleep(TIMESTAMP_TICK);
        }
        let mut all = Vec::with_capacity(changed.len());
        for (path, stamp) in changed {
            let captured = self.one(batcher, &path, stamp)?;
            all.push((path, captured));
        }
        // After a power failure, a file that was not flushed would look like a newer change, and replace the good copy.
        if !self.sync_each {
            self.directory.sync_file_system()?;
        }
        Ok(all)
    }

    fn one(&self, batcher: &mut ChunkBatcher, path: &FilePath, stamp: Stamp) -> Result<Captured, FileSyncError> {
        let error = self.directory.error("read", path.as_bytes());
        let entry = match stamp {
            // Every node must be able to manage its copy, also if it does not run as root.
            Stamp::Directory { mode } => Entry::Directory { mode: mode | 0o700 },
            Stamp::Symlink { .. } => match self.directory.read_link(path).map(|target| links::encode(&target)) {
                Ok(target) if target.stays_inside(path) => Entry::Symlink { target },
                Ok(_) => return Ok(Captured::Unsupported("the link's target is too long")),
                Err(cause) if is_not_found(&cause) || cause.kind() == ErrorKind::InvalidInput => {
                    return Ok(Captured::Changing);
                }
                Err(cause) => return Err(error(cause)),
            },
            Stamp::File(_) => {
                return match self.directory.open_file(path) {
                    Ok(file) => self.file(batcher, path, &file, stamp),
                    Err(cause) if is_not_found(&cause) => Ok(Captured::Changing),
                    Err(cause) if cause.kind() == ErrorKind::PermissionDenied => {
                        Ok(Captured::Unsupported("it is not readable"))
                    }
                    Err(cause) => Err(error(cause)),
                };
            }
            Stamp::Special => return Ok(Captured::Changing),
        };
        let stamp = Some(stamp);
        Ok(Captured::Entry(Synced { entry, stamp }))
    }

    fn file(
        &self,
        batcher: &mut ChunkBatcher,
        path: &FilePath,
        file: &File,
        scanned: Stamp,
    ) -> Result<Captured, FileSyncError> {
        let error = |action| self.directory.error(action, path.as_bytes());
        let stamp = || match rustix::fs::fstat(file) {
            Ok(stat) => Ok(Stamp::of(&stat)),
            Err(cause) => Err(error("inspect")(cause.into())),
        };
        let opened = stamp()?;
        let Stamp::File(metadata) = opened else {
            return Ok(Captured::Changing);
        };
        // A hard link must not give the directory's user the content of a file that this user cannot read.
        if self.owner.is_some_and(|user| user != metadata.owner) && metadata.mode & 0o004 == 0 {
            return Ok(Captured::Unsupported("it is a private file of another account"));
        }
        if opened != scanned && self.changing == ChangingFiles::Skip {
            return Ok(Captured::Changing);
        }
        let scanned_size = if let Stamp::File(file) = scanned { file.size } else { 0 };
        let growth = metadata.size.saturating_sub(scanned_size);
        // The next scan reports that the quota is exceeded.
        let Some(spare_bytes) = self.spare_bytes.get().checked_sub(growth) else {
            return Ok(Captured::Changing);
        };
        self.spare_bytes.set(spare_bytes);
        let content = batcher
            .add_file(file.take(metadata.size))
            .map_err(|cause| chunking_error(path, cause))?;
        if self.sync_each {
            file.sync_data().map_err(error("sync"))?;
        }
        let is_stable = stamp()? == scanned;
        if !is_stable && self.changing == ChangingFiles::Skip {
            return Ok(Captured::Changing);
        }
        Ok(Captured::Entry(Synced {
            entry: Entry::File(file_entry(content, metadata.mode | 0o400, metadata.modified)),
            stamp: is_stable.then_some(scanned),
        }))
    }
}
