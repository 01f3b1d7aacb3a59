//! Reads the changed files of a working copy.
//!
//! A capture alternates between scans and reads. A file is read again only if its stamp has changed, so the last read,
//! during which the processes are paused, has little left to do.

use std::collections::HashMap;
use std::fs::File;
use std::io::ErrorKind;

use conclave_cluster_state::files::{Entry, FilePath};
use conclave_filesync::{FileSyncError, SYNC_EACH_MAX, is_not_found};

use super::baseline::Synced;
use super::describe::{FileMetadata, directory_item, link_item};
use super::directory::{Directory, Stamp};
use super::scan::Scan;
use super::{Quota, QuotaExceeded, WorkingCopy};
use crate::{Change, Item, ObjectWriter, Result};

/// The changes of one working copy on their way into a commit.
pub(crate) struct Capture<'a> {
    copy: &'a mut WorkingCopy,
    directory: Directory,
    quota: Quota,
    scan: Scan,
    read: HashMap<FilePath, Synced>,
    /// The link IDs by inode. They are collected when the first file with several names is read.
    link_ids: Option<HashMap<u64, u64>>,
}

/// Files that were copied to a temporary file, so that paused processes do not wait for the network.
pub(crate) struct Spool {
    contents: File,
    /// The files in order, each with the length that was copied.
    files: Vec<(FilePath, FileMetadata)>,
}

impl<'a> Capture<'a> {
    /// Scans the working copy.
    pub(crate) fn start(copy: &'a mut WorkingCopy, quota: Quota) -> Result<Self> {
        let directory = copy.open()?;
        let scan = copy.scan(&directory, quota)?;
        Ok(Self {
            copy,
            directory,
            quota,
            scan,
            read: HashMap::new(),
            link_ids: None,
        })
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.scan.changes.is_empty()
    }

    pub(crate) fn exceeded(&self) -> Option<QuotaExceeded> {
        self.scan.exceeded
    }

    /// Scans again, and returns whether nothing has changed since the previous scan.
    pub(crate) fn rescan(&mut self) -> Result<bool> {
        let scan = self.copy.scan(&self.directory, self.quota)?;
        let is_equal = scan.changes == self.scan.changes;
        self.scan = scan;
        Ok(is_equal)
    }

    /// Stores the files that have changed since they were last read.
    pub(crate) fn store(&mut self, writer: &mut ObjectWriter<'_>) -> Result<()> {
        let unread = self.unread();
        // After a power failure, a file that was not flushed would look like a newer change, and replace the good copy.
        // A flush also makes the next write through `mmap` change the file's stamp.
        let sync_each = unread.len() <= SYNC_EACH_MAX;
        if !sync_each {
            self.directory.sync_file_system()?;
        }
        for (path, scanned) in unread {
            let Some((file, opened)) = self.open(&path, scanned)? else {
                continue;
            };
            if sync_each {
                file.sync_data()
                    .map_err(self.directory.error("sync", path.as_bytes()))?;
            }
            let stamp = (Stamp::File(opened.stamp) == scanned).then_some(scanned);
            // If the file changes during the read, the next scan finds another stamp.
            self.store_file(path, &file, 0, opened, stamp, writer)?;
        }
        Ok(())
    }

    /// Copies the files that have changed since they were last read to the local disk.
    pub(crate) fn spool(&mut self) -> Result<Spool> {
        let unread = self.unread();
        let state_dir = &self.copy.options.state_dir;
        let created = std::fs::create_dir_all(state_dir).and_then(|()| tempfile::tempfile_in(state_dir));
        let contents = created.map_err(FileSyncError::system("write to", state_dir))?;
        conclave_filesync::check_directory_space(
            state_dir,
            unread.iter().map(|(path, stamp)| self.scan.sizes.of(path, stamp)).sum(),
        )?;
        let mut files = Vec::new();
        let mut offset = 0;
        for (path, scanned) in unread {
            let Some((file, mut opened)) = self.open(&path, scanned)? else {
                continue;
            };
            let mut source = opened.content_in(&file, 0);
            let copied = opened.content_in(&contents, offset).write_from(&mut source);
            let size = copied.map_err(self.directory.error("copy", path.as_bytes()))?;
            opened.truncate(size);
            offset += size;
            files.push((path, opened));
        }
        Ok(Spool { contents, files })
    }

    /// Stores the copied files. They were not flushed, so they get no stamp, and the next commit reads them again.
    pub(crate) fn store_spooled(&mut self, spool: Spool, writer: &mut ObjectWriter<'_>) -> Result<()> {
        let mut offset = 0;
        for (path, metadata) in spool.files {
            let size = metadata.stamp.size;
            self.store_file(path, &spool.contents, offset, metadata, None, writer)?;
            offset += size;
        }
        Ok(())
    }

    /// Applies the changes to the baseline in memory, and returns those that the store needs.
    pub(crate) fn finish(mut self) -> Vec<Change> {
        if let Some(patch) = &mut self.copy.patch {
            patch.paths.extend(self.scan.changes.paths().cloned());
        }
        let mut mark_committed = |path: &FilePath| {
            if let Some(watch) = &mut self.copy.watch {
                watch.suspects.remove(path);
            }
        };
        let paths = &mut self.copy.baseline.paths;
        let mut changes = Vec::new();
        for path in self.scan.changes.removed {
            mark_committed(&path);
            let before = paths.remove(&path).map(|synced| synced.item);
            changes.push(Change {
                path,
                before,
                after: None,
            });
        }
        for (path, scanned) in self.scan.changes.changed {
            let Some(synced) = self.read.remove(&path) else {
                continue;
            };
            if synced.stamp == Some(scanned) {
                mark_committed(&path);
            }
            let after = Some(synced.item.clone());
            let before = paths.insert(path.clone(), synced).map(|synced| synced.item);
            // After a `chown`, for example, only the stamp differs.
            if before != after {
                changes.push(Change { path, before, after });
            }
        }
        changes
    }

    fn unread(&self) -> Vec<(FilePath, Stamp)> {
        let is_unread =
            |(path, stamp): &&(FilePath, Stamp)| self.read.get(path).is_none_or(|synced| synced.stamp != Some(*stamp));
        self.scan.changes.changed.iter().filter(is_unread).cloned().collect()
    }

    fn store_file(
        &mut self,
        path: FilePath,
        source: &File,
        offset: u64,
        mut metadata: FileMetadata,
        stamp: Option<Stamp>,
        writer: &mut ObjectWriter<'_>,
    ) -> Result<()> {
        if let Some(link_id) = &mut metadata.attributes.link_id {
            let known = self.link_ids.get_or_insert_with(|| self.copy.baseline.link_ids());
            *link_id = *known.entry(metadata.stamp.inode).or_insert(*link_id);
        }
        let content = writer.add(&path, &mut metadata.content_in(source, offset))?;
        let item = metadata.into_item(content);
        self.read.insert(path, Synced { item, stamp });
        Ok(())
    }

    /// Opens a file. A directory or a link is recorded at once, and a path that cannot be stored is reported.
    fn open(&mut self, path: &FilePath, scanned: Stamp) -> Result<Option<(File, FileMetadata)>> {
        self.read.remove(path);
        let item = match scanned {
            Stamp::File(_) => return self.open_file(path, scanned),
            Stamp::Directory { .. } => directory_item(scanned),
            Stamp::Symlink { .. } => self.read_link(path)?,
            Stamp::Special => None,
        };
        if let Some(item) = item {
            let stamp = Some(scanned);
            self.read.insert(path.clone(), Synced { item, stamp });
        }
        Ok(None)
    }

    fn read_link(&mut self, path: &FilePath) -> Result<Option<Item>> {
        match link_item(&self.directory, path) {
            Ok(item) if matches!(&item.entry, Entry::Symlink { target } if target.stays_inside(path)) => Ok(Some(item)),
            Ok(_) => Ok(self.skip(path, "the link's target is too long")),
            Err(cause) if is_not_found(&cause) || cause.kind() == ErrorKind::InvalidInput => Ok(None),
            Err(cause) => Err(self.directory.error("read", path.as_bytes())(cause)),
        }
    }

    fn open_file(&mut self, path: &FilePath, scanned: Stamp) -> Result<Option<(File, FileMetadata)>> {
        /// Limits by how much a file that is being written can exceed the size that the quota has admitted.
        const MAX_GROWTH_BYTES: u64 = 1 << 20;
        let file = match self.directory.open_file(path) {
            Err(cause) if is_not_found(&cause) => return Ok(None),
            Err(cause) if cause.kind() == ErrorKind::PermissionDenied => {
                return Ok(self.skip(path, "it is not readable"));
            }
            opened => opened.map_err(self.directory.error("read", path.as_bytes()))?,
        };
        let metadata = FileMetadata::read(&file);
        let Some(mut opened) = metadata.map_err(self.directory.error("inspect", path.as_bytes()))? else {
            return Ok(None);
        };
        // A hard link must not give the directory's user the content of a file that this user cannot read.
        let is_foreign = self
            .copy
            .options
            .owner
            .is_some_and(|(user, _)| user != opened.stamp.owner);
        if is_foreign && opened.stamp.mode & 0o004 == 0 {
            return Ok(self.skip(path, "it is a private file of another account"));
        }
        opened.truncate(scanned.size() + MAX_GROWTH_BYTES);
        // A process has filled the holes since the scan. The next scan applies the quota to the new size.
        if opened.stored_bytes() > self.scan.sizes.of(path, &scanned) + MAX_GROWTH_BYTES {
            return Ok(None);
        }
        Ok(Some((file, opened)))
    }

    fn skip<T>(&mut self, path: &FilePath, reason: &str) -> Option<T> {
        self.copy.report_skipped(path.as_bytes(), reason);
        None
    }
}
