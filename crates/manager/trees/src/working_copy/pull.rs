//! Applies the store's changes to a working copy.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use conclave_cluster_state::files::{Entry, FileEntry, FilePath};
use conclave_filesync::{FileSyncError, SYNC_EACH_MAX, times};
use rustix::fs::{AtFlags, CWD};

use super::baseline::Synced;
use super::describe::{has_content, matching_item};
use super::directory::{Directory, Stamp};
use super::sparse::SparseFile;
use super::watch::Suspicion;
use super::{WorkingCopy, links, plan};
use crate::edit::conflict_name;
use crate::{Content, ContentReader, Entries, Item, ObjectReader};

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
        // The baseline of a path can change without any change of the directory.
        if let Some(watch) = &mut self.watch {
            for path in changes.keys() {
                watch.suspect(path.clone(), Suspicion::Modified);
            }
        }
        let staging = self.options.state_dir.join("staging");
        let mut parents = Vec::new();
        let applied = self
            .stage_all(&directory, &changes, objects, &staging)
            .and_then(|()| self.open_parents(&directory, &changes, &mut parents))
            .and_then(|()| self.apply_all(&directory, &changes, &staging, on_conflict));
        let closed = self.close_parents(&directory, &parents, on_conflict);
        let cleaned = remove_tree(&staging).map_err(FileSyncError::system("remove", &staging));
        let saved = self.save_baseline();
        let is_complete = applied?;
        closed.and(cleaned).and(saved)?;
        Ok(is_complete)
    }

    /// Returns whether the baseline has exactly these entries. It ignores their attributes, which version 0.4 drops.
    pub(crate) fn is_based_on(&self, stored: &Entries) -> bool {
        let entries = self
            .baseline
            .paths
            .iter()
            .map(|(path, synced)| (path, &synced.item.entry));
        entries.eq(stored.iter().map(|(path, item)| (path, &item.entry)))
    }

    /// Creates every new entry in the staging directory, durably and with its final owner.
    fn stage_all(
        &self,
        directory: &Directory,
        changes: &BTreeMap<FilePath, Option<Item>>,
        objects: &dyn ObjectReader,
        staging: &Path,
    ) -> Result<(), FileSyncError> {
        remove_tree(staging)
            .and_then(|()| std::fs::create_dir_all(staging))
            .map_err(FileSyncError::system("create", staging))?;
        let StagingPlan { originals, hard_links } = StagingPlan::new(changes);
        let files = || originals.iter().filter_map(|(_, _, item)| item.file());
        conclave_filesync::check_directory_space(
            staging,
            originals.iter().map(|(_, _, item)| item.stored_bytes()).sum(),
        )?;
        let mut contents = ContentReader::new(objects, files().map(Content::of))?;
        let sync_each = files().count() <= SYNC_EACH_MAX;
        for &(index, path, item) in &originals {
            let staged = staged_path(staging, index);
            let size = item.file().map_or(0, |file| file.size);
            let created = contents.next(size, |source| Ok(self.stage(source, item, &staged, sync_each)))?;
            created.map_err(directory.error("create", path.as_bytes()))?;
        }
        for (original, link) in hard_links {
            let linked = std::fs::hard_link(staged_path(staging, original), staged_path(staging, link));
            linked.map_err(FileSyncError::system("create a hard link in", staging))?;
        }
        if sync_each {
            Ok(())
        } else {
            directory.sync_file_system()
        }
    }

    fn stage(&self, content: &mut dyn Read, item: &Item, staged: &Path, sync: bool) -> io::Result<()> {
        let (user, group) = self.options.owner.unzip();
        match &item.entry {
            Entry::File(entry) => {
                let file = File::create_new(staged)?;
                SparseFile::new(&file, 0, entry.size, item.holes()).write_from(content)?;
                // A tenant's setuid and setgid bits must never apply to this process's account.
                lchown(staged, user, group)?;
                let allowed_bits = if user.is_none() && rustix::process::geteuid().is_root() {
                    0o1777
                } else {
                    0o7777
                };
                file.set_permissions(Permissions::from_mode(item.mode() & allowed_bits))?;
                rustix::fs::futimens(&file, &times(entry.modified))?;
                if sync {
                    file.sync_all()?;
                }
            }
            Entry::Symlink { target } => {
                symlink(OsStr::from_bytes(&links::decode(target)), staged)?;
                lchown(staged, user, group)?;
                if let Some(modified) = item.modified() {
                    rustix::fs::utimensat(CWD, staged, &times(modified), AtFlags::SYMLINK_NOFOLLOW)?;
                }
            }
            Entry::Directory { .. } => {
                std::fs::create_dir(staged)?;
                lchown(staged, user, group)?;
                std::fs::set_permissions(staged, Permissions::from_mode(item.mode() | 0o700))?;
            }
        }
        Ok(())
    }

    /// Applies deletions, children first, and then the staged entries, parents first. Returns whether all were applied.
    fn apply_all(
        &mut self,
        directory: &Directory,
        changes: &BTreeMap<FilePath, Option<Item>>,
        staging: &Path,
        on_conflict: OnConflict,
    ) -> Result<bool, FileSyncError> {
        for (path, _) in changes.iter().rev().filter(|(_, entry)| entry.is_none()) {
            self.delete(directory, path, on_conflict)
                .map_err(directory.error("remove", path.as_bytes()))?;
        }
        let mut hard_links = Vec::new();
        let mut kept: Vec<&FilePath> = Vec::new();
        for (index, (path, entry)) in changes.iter().enumerate() {
            let Some(entry) = entry else { continue };
            if kept.iter().any(|parent| path.is_within(parent)) {
                continue;
            }
            let installed = self.install(directory, path, entry, &staged_path(staging, index), on_conflict);
            if !installed.map_err(directory.error("update", path.as_bytes()))? {
                kept.push(path);
            } else if entry.link_id().is_some() {
                hard_links.push(path);
            }
        }
        // Moving one name of a file has changed the `ctime` of its other names.
        for path in hard_links {
            let current = directory
                .stamp(path)
                .map_err(directory.error("inspect", path.as_bytes()))?;
            if let Some(Synced { stamp, .. }) = self.baseline.paths.get_mut(path) {
                *stamp = current.filter(|current| stamp.is_some_and(|moved| current.is_renamed_from(&moved)));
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
        item: &Item,
        staged: &Path,
        on_conflict: OnConflict,
    ) -> io::Result<bool> {
        let stamp = match self.prepare_target(directory, path, item, on_conflict)? {
            TargetState::Occupied => return Ok(false),
            TargetState::Equal(stamp) => Some(stamp),
            TargetState::Free if item.is_directory() => {
                directory.move_in(staged, path)?;
                Some(Stamp::of_stored_directory(item))
            }
            TargetState::Free => {
                let before = Stamp::of(&rustix::fs::lstat(staged)?);
                directory.move_in(staged, path)?;
                // A process may have changed the file since it was moved.
                directory.stamp(path)?.filter(|now| now.is_renamed_from(&before))
            }
        };
        let item = item.clone();
        self.baseline.paths.insert(path.clone(), Synced { item, stamp });
        Ok(true)
    }

    fn prepare_target(
        &mut self,
        directory: &Directory,
        path: &FilePath,
        item: &Item,
        on_conflict: OnConflict,
    ) -> io::Result<TargetState> {
        let Some(local) = directory.stamp(path)? else {
            return Ok(TargetState::Free);
        };
        if local.is_directory() && item.is_directory() {
            return Ok(TargetState::Equal(Stamp::of_stored_directory(item)));
        }
        if local.is_directory() {
            if remove_if_empty(directory, path, &local)? {
                return Ok(TargetState::Free);
            }
        } else if self.is_unchanged(directory, path, local)? {
            // A rename replaces a file atomically, but not with a directory.
            if item.is_directory() {
                directory.remove(path, &local)?;
            }
            return Ok(TargetState::Free);
        } else if let Some(matching) = matching_item(directory, path, local, item)? {
            // An idle file that differs only in its metadata is replaced.
            let stays = matching == *item || on_conflict == OnConflict::KeepLocal;
            return Ok(if stays {
                TargetState::Equal(local)
            } else {
                TargetState::Free
            });
        }
        self.resolve_conflict(directory, path, on_conflict)
    }

    fn is_unchanged(&self, directory: &Directory, path: &FilePath, local: Stamp) -> io::Result<bool> {
        match self.baseline.paths.get(path) {
            None => Ok(false),
            Some(synced) if synced.stamp == Some(local) => Ok(true),
            // Replacing one name of a file changes the `ctime` of its other names.
            Some(synced) if synced.stamp.is_none_or(|stamp| local.is_renamed_from(&stamp)) => {
                has_content(directory, path, local, &synced.item)
            }
            Some(_) => Ok(false),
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

/// The entries to create in the staging directory. Each is named by its index among the changes.
#[derive(Default)]
struct StagingPlan<'a> {
    originals: Vec<(usize, &'a FilePath, &'a Item)>,
    /// Pairs of an original and another name for it.
    hard_links: Vec<(usize, usize)>,
}

impl<'a> StagingPlan<'a> {
    fn new(changes: &'a BTreeMap<FilePath, Option<Item>>) -> Self {
        let mut plan = Self::default();
        let mut first_names = HashMap::new();
        for (index, (path, item)) in changes.iter().enumerate() {
            let Some(item) = item else { continue };
            // After a conflict, files with the same link ID can differ.
            let identify = |(id, file): (u64, &FileEntry)| (id, file.content, file.modified, item.mode());
            let identity = item.link_id().zip(item.file()).map(identify);
            let original = identity.map_or(index, |identity| *first_names.entry(identity).or_insert(index));
            if original == index {
                plan.originals.push((index, path, item));
            } else {
                plan.hard_links.push((original, index));
            }
        }
        plan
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
