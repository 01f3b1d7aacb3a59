//! Applies the store's changes to a working copy.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use conclave_cluster_state::files::{Entry, FileEntry, FilePath, MAX_COMPONENT_BYTES};
use futures::TryStreamExt;
use tokio::runtime::Handle;

use super::baseline::Synced;
use super::directory::{Directory, Stamp};
use super::{WorkingCopy, links, plan};
use crate::FileSyncError;
use crate::chunk::split_into_chunks;
use crate::tree::{SYNC_EACH_MAX, times};

/// The policy of a pull for a path that has changed both locally and in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnConflict {
    /// Keeps the local version, which the next push commits. Use this while a process may be writing to the directory.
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
    /// Applies the changes that this node knows. Call [`crate::FileSync::catch_up`] first to include every
    /// acknowledged change.
    ///
    /// # Errors
    /// When no reachable node has a file's content, or the disk fails. A later pull continues the work.
    pub fn pull(&mut self, on_conflict: OnConflict) -> Result<(), FileSyncError> {
        let manifest = self.files.manifest();
        let directory = self.open(&manifest)?;
        if self.pulled_version == Some(manifest.version()) {
            return Ok(());
        }
        let changes = plan::remote_changes(&self.baseline.paths, &manifest, &self.options.root);
        let mut is_complete = true;
        if !changes.is_empty() {
            let staging = self.options.state_dir.join("staging");
            let applied = self
                .stage_all(&directory, &changes, &staging)
                .and_then(|()| self.apply_all(&directory, &changes, &staging, on_conflict));
            let cleaned = remove_tree(&staging).map_err(FileSyncError::system("remove", &staging));
            let saved = self.save_baseline(&manifest);
            is_complete = applied?;
            cleaned.and(saved)?;
        }
        self.pulled_version = is_complete.then_some(manifest.version());
        Ok(())
    }

    /// Creates every new entry in the staging directory, durably and with its final owner and mode.
    fn stage_all(
        &self,
        directory: &Directory,
        changes: &BTreeMap<FilePath, Option<Entry>>,
        staging: &Path,
    ) -> Result<(), FileSyncError> {
        remove_tree(staging)
            .and_then(|()| std::fs::create_dir_all(staging))
            .map_err(FileSyncError::system("create", staging))?;
        let files = || changes.values().flatten().filter_map(Entry::file);
        self.files.check_space(staging, files().map(|file| file.size).sum())?;
        let sync_each = files().count() <= SYNC_EACH_MAX;
        for (index, (path, entry)) in changes.iter().enumerate() {
            let staged = staged_path(staging, index);
            let created = match entry {
                None => continue,
                Some(Entry::File(file)) => Ok(self.stage_file(path, file, &staged, sync_each)?),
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

    fn stage_file(&self, path: &FilePath, entry: &FileEntry, staged: &Path, sync: bool) -> Result<(), FileSyncError> {
        let error = || FileSyncError::system("write", staged);
        let mut file = File::create_new(staged).map_err(error())?;
        Handle::current().block_on(async {
            let reader = self.files.open_entry(path, entry, 0).await?;
            let mut pieces = std::pin::pin!(reader.read_all());
            while let Some(piece) = pieces.try_next().await? {
                file.write_all(&piece).map_err(error())?;
            }
            Ok::<(), FileSyncError>(())
        })?;
        let finish = || {
            file.set_permissions(Permissions::from_mode(entry.mode | 0o400))?;
            rustix::fs::futimens(&file, &times(entry.modified))?;
            if sync { file.sync_all() } else { Ok(()) }
        };
        finish().map_err(error())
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

    /// Removes a path that the store has deleted. Anything that stays counts as new, and the next push commits it.
    fn delete(&mut self, directory: &Directory, path: &FilePath, on_conflict: OnConflict) -> io::Result<()> {
        match directory.stamp(path)? {
            None => {}
            Some(local) if local.is_directory() => {
                remove_if_empty(directory, path, &local)?;
            }
            Some(local) if self.is_unchanged(path, local) => directory.remove(path, &local)?,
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
        } else if self.is_unchanged(path, local) {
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

    fn is_unchanged(&self, path: &FilePath, local: Stamp) -> bool {
        let synced = self.baseline.paths.get(path);
        synced.is_some_and(|synced| synced.stamp == Some(local))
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
        let id = uuid::Uuid::new_v4().simple().to_string();
        let suffix = format!(".conflict-{}-{}", self.options.node, &id[..8]);
        let stem = String::from_utf8_lossy(path.name());
        let stem = &stem[..stem.floor_char_boundary(MAX_COMPONENT_BYTES.saturating_sub(suffix.len()))];
        let name = format!("{stem}{suffix}");
        directory.rename(path, name.as_bytes())?;
        self.warnings.push(format!(
            "{path} was changed both on this node and elsewhere; this node's version was renamed to {name}"
        ));
        Ok(TargetState::Free)
    }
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
fn has_content(directory: &Directory, path: &FilePath, local: Stamp, entry: &Entry) -> io::Result<bool> {
    Ok(match (local, entry) {
        (Stamp::Symlink { .. }, Entry::Symlink { target }) => directory.read_link(path)? == links::decode(target),
        (Stamp::File(local), Entry::File(stored)) if local.size == stored.size => {
            let content = io::Read::take(directory.open_file(path)?, local.size);
            split_into_chunks(content, |_| true).map_err(io::Error::other)?.content == stored.content
        }
        _ => false,
    })
}
