//! Applies the store's changes to a working copy.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use conclave_cluster_state::files::{Entry, FileEntry, FilePath};
use conclave_filesync::{FileSyncError, SYNC_EACH_MAX, split_content, times};
use conclave_runtime::{RESERVE_BYTES, free_bytes};

use super::baseline::Synced;
use super::directory::{Directory, Stamp};
use super::{WorkingCopy, links, plan};
use crate::edit::conflict_name;
use crate::{Content, ContentReader, Entries, ObjectReader};

/// The policy of a pull for a path that has changed both locally and in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnConflict {
    /// Keeps the local version, for the next commit. Use this while a process may be writing to the directory.
    KeepLocal,
    /// Takes the store's version, and renames the local version to `NAME.conflict-NODE-ID`.
    RenameLocal,
}

/// The state of a path after [`WorkingCopy::prepare_target`].
enum TargetState {
    /// The store's version can be moved to the path.
    Free,
    /// The local entry already equals the store's version.
    Equal(Stamp),
    /// The local version stays.
    Occupied,
}

impl WorkingCopy {
    /// Applies the differences between the baseline and `stored`. Returns false if a local version was kept instead.
    ///
    /// # Errors
    /// When no reachable node has a file's content, or the disk fails. A later pull continues the work.
    pub fn pull(
        &mut self,
        stored: &Entries,
        objects: &dyn ObjectReader,
        on_conflict: OnConflict,
    ) -> Result<bool, FileSyncError> {
        let directory = self.open()?;
        let changes = plan::remote_changes(&self.baseline.paths, stored);
        if changes.is_empty() {
            return Ok(true);
        }
        let staging = self.options.state_dir.join("staging");
        let applied = self
            .stage_all(&directory, &changes, objects, &staging)
            .and_then(|()| self.apply_all(&directory, &changes, &staging, on_conflict));
        let cleaned = remove_tree(&staging).map_err(FileSyncError::system("remove", &staging));
        let saved = self.save_baseline();
        let is_complete = applied?;
        cleaned.and(saved)?;
        Ok(is_complete)
    }

    /// Returns whether the baseline has exactly these entries.
    pub(crate) fn is_based_on(&self, stored: &Entries) -> bool {
        let entries = self.baseline.paths.iter().map(|(path, synced)| (path, &synced.entry));
        entries.eq(stored)
    }

    /// Creates every new entry in the staging directory, durably and with its final owner and mode.
    fn stage_all(
        &self,
        directory: &Directory,
        changes: &BTreeMap<FilePath, Option<Entry>>,
        objects: &dyn ObjectReader,
        staging: &Path,
    ) -> Result<(), FileSyncError> {
        remove_tree(staging)
            .and_then(|()| std::fs::create_dir_all(staging))
            .map_err(FileSyncError::system("create", staging))?;
        let files = || changes.values().flatten().filter_map(Entry::file);
        check_space(staging, files().map(|file| file.size).sum())?;
        let mut contents = ContentReader::new(objects, files().map(Content::of))?;
        let sync_each = files().count() <= SYNC_EACH_MAX;
        for (index, (path, entry)) in changes.iter().enumerate() {
            let staged = staged_path(staging, index);
            let created = match entry {
                None => continue,
                Some(Entry::File(file)) => {
                    contents.next(file.size, |source| Ok(stage_file(source, file, &staged, sync_each)))?
                }
                Some(Entry::Symlink { target }) => symlink(OsStr::from_bytes(&links::decode(target)), &staged),
                Some(Entry::Directory { mode }) => std::fs::create_dir(&staged)
                    .and_then(|()| std::fs::set_permissions(&staged, Permissions::from_mode(mode | 0o700))),
            };
            let (user, group) = self.options.owner.unzip();
            created
                .and_then(|()| lchown(&staged, user, group))
                .map_err(directory.error("create", path.as_bytes()))?;
        }
        if sync_each {
            Ok(())
        } else {
            directory.sync_file_system()
        }
    }

    /// Applies deletions, children first, and then the staged entries, parents first. Returns whether all were applied.
    fn apply_all(
        &mut self,
        directory: &Directory,
        changes: &BTreeMap<FilePath, Option<Entry>>,
        staging: &Path,
        on_conflict: OnConflict,
    ) -> Result<bool, FileSyncError> {
        for (path, _) in changes.iter().rev().filter(|(_, entry)| entry.is_none()) {
            self.delete(directory, path, on_conflict)
                .map_err(directory.error("remove", path.as_bytes()))?;
        }
        let mut kept: Vec<&FilePath> = Vec::new();
        for (index, (path, entry)) in changes.iter().enumerate() {
            let Some(entry) = entry else { continue };
            if kept.iter().any(|parent| path.is_within(parent)) {
                continue;
            }
            let installed = self.install(directory, path, entry, &staged_path(staging, index), on_conflict);
            if !installed.map_err(directory.error("update", path.as_bytes()))? {
                kept.push(path);
            }
        }
        Ok(kept.is_empty())
    }

    /// Removes a path that the store has deleted. Anything that stays counts as new, and the next commit includes it.
    fn delete(&mut self, directory: &Directory, path: &FilePath, on_conflict: OnConflict) -> io::Result<()> {
        match directory.stamp(path)? {
            None => {}
            Some(local) if local.is_directory() => {
                remove_if_empty(directory, path, &local)?;
            }
            Some(local) if self.is_unchanged(directory, path, local)? => directory.remove(path, &local)?,
            Some(_) => {
                self.resolve_conflict(directory, path, on_conflict)?;
            }
        }
        self.baseline.paths.remove(path);
        Ok(())
    }

    /// Moves a staged entry to its path. Returns `false` if the local version was kept instead.
    fn install(
        &mut self,
        directory: &Directory,
        path: &FilePath,
        entry: &Entry,
        staged: &Path,
        on_conflict: OnConflict,
    ) -> io::Result<bool> {
        let stamp = match self.prepare_target(directory, path, entry, on_conflict)? {
            TargetState::Occupied => return Ok(false),
            TargetState::Equal(stamp) => Some(stamp),
            TargetState::Free => {
                let before = Stamp::of(&rustix::fs::lstat(staged)?);
                directory.move_in(staged, path)?;
                // A process may have changed the file since it was moved.
                directory.stamp(path)?.filter(|now| now.is_renamed_from(&before))
            }
        };
        let entry = entry.clone();
        self.baseline.paths.insert(path.clone(), Synced { entry, stamp });
        Ok(true)
    }

    fn prepare_target(
        &mut self,
        directory: &Directory,
        path: &FilePath,
        entry: &Entry,
        on_conflict: OnConflict,
    ) -> io::Result<TargetState> {
        let Some(local) = directory.stamp(path)? else {
            return Ok(TargetState::Free);
        };
        if let (true, Entry::Directory { mode }) = (local.is_directory(), entry) {
            let mode = mode | 0o700;
            return Ok(TargetState::Equal(match self.baseline.paths.get(path) {
                // The directory is listed only as a parent, so a local change of its mode stays.
                Some(Synced {
                    entry: synced,
                    stamp: Some(stamp),
                }) if synced == entry => *stamp,
                _ => {
                    directory.set_directory_mode(path, mode)?;
                    Stamp::Directory { mode }
                }
            }));
        }
        if local.is_directory() {
            if remove_if_empty(directory, path, &local)? {
                return Ok(TargetState::Free);
            }
        } else if self.is_unchanged(directory, path, local)? {
            // A rename replaces a file atomically, but not with a directory.
            if entry.is_directory() {
                directory.remove(path, &local)?;
            }
            return Ok(TargetState::Free);
        } else if has_content(directory, path, local, entry)? {
            return Ok(TargetState::Equal(local));
        }
        self.resolve_conflict(directory, path, on_conflict)
    }

    fn is_unchanged(&self, directory: &Directory, path: &FilePath, local: Stamp) -> io::Result<bool> {
        match self.baseline.paths.get(path) {
            None => Ok(false),
            Some(Synced { entry, stamp: None }) => has_content(directory, path, local, entry),
            Some(synced) => Ok(synced.stamp == Some(local)),
        }
    }

    fn resolve_conflict(
        &mut self,
        directory: &Directory,
        path: &FilePath,
        on_conflict: OnConflict,
    ) -> io::Result<TargetState> {
        if on_conflict == OnConflict::KeepLocal {
            return Ok(TargetState::Occupied);
        }
        let name = conflict_name(path, &self.options.node);
        directory.rename(path, name.as_bytes())?;
        self.warnings.push(format!(
            "{path} was changed both on this node and elsewhere; this node's version was renamed to {name}"
        ));
        Ok(TargetState::Free)
    }
}

fn stage_file(source: &mut dyn Read, entry: &FileEntry, staged: &Path, sync: bool) -> io::Result<()> {
    const BUFFER_BYTES: u64 = 1 << 20;
    let mut file = File::create_new(staged)?;
    let capacity = entry.size.clamp(1, BUFFER_BYTES) as usize;
    io::copy(&mut BufReader::with_capacity(capacity, source), &mut file)?;
    file.set_permissions(Permissions::from_mode(entry.mode | 0o400))?;
    rustix::fs::futimens(&file, &times(entry.modified))?;
    if sync { file.sync_all() } else { Ok(()) }
}

/// Checks that the disk of a directory has this many bytes free in addition to the reserve.
pub(super) fn check_space(directory: &Path, bytes: u64) -> Result<(), FileSyncError> {
    let free = free_bytes(directory).map_err(FileSyncError::system("inspect", directory))?;
    if free < bytes.saturating_add(RESERVE_BYTES) {
        return Err(FileSyncError::DiskFull {
            path: directory.to_owned(),
            free,
            reserve: RESERVE_BYTES,
        });
    }
    Ok(())
}

fn staged_path(staging: &Path, index: usize) -> PathBuf {
    staging.join(index.to_string())
}

fn remove_tree(path: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn remove_if_empty(directory: &Directory, path: &FilePath, stamp: &Stamp) -> io::Result<bool> {
    match directory.remove(path, stamp) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(false),
        removed => removed.map(|()| true),
    }
}

/// Returns whether a local file or link has the content of an entry.
pub(super) fn has_content(directory: &Directory, path: &FilePath, local: Stamp, entry: &Entry) -> io::Result<bool> {
    Ok(match (local, entry) {
        (Stamp::Symlink { .. }, Entry::Symlink { target }) => directory.read_link(path)? == links::decode(target),
        (Stamp::File(local), Entry::File(stored)) if local.size == stored.size => {
            let mut content = directory.open_file(path)?.take(local.size);
            let (hash, ..) = split_content(&mut content, &mut |_, _| true)?;
            hash == stored.content
        }
        _ => false,
    })
}
