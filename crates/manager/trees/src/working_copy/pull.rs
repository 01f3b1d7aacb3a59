//! Applies the store's changes to a working copy.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, ErrorKind};
use std::path::Path;

use conclave_cluster_state::files::FilePath;
use conclave_filesync::FileSyncError;

use super::baseline::Synced;
use super::describe::{has_content, matching_item};
use super::directory::{Directory, Stamp};
use super::staging::StagedEntry;
use super::watch::Suspicion;
use super::{WorkingCopy, plan};
use crate::edit::conflict_name;
use crate::{Entries, Item, ObjectReader};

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

/// The outcome of installing a staged entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Installation {
    /// The entry was moved into the working copy, with all that was staged inside it.
    Moved,
    AlreadyPresent,
    KeptLocal,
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
        remove_tree(&staging).map_err(FileSyncError::system("remove", &staging))?;
        let mut parents = Vec::new();
        let applied = self
            .stage_all(&directory, &changes, objects, &staging)
            .and_then(|staged| {
                self.open_parents(&directory, &changes, &mut parents)?;
                self.delete_all(&directory, &changes, on_conflict)?;
                self.install_all(&directory, &staged, &staging, on_conflict)
            });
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

    /// Applies the deletions, children first.
    fn delete_all(
        &mut self,
        directory: &Directory,
        changes: &BTreeMap<FilePath, Option<Item>>,
        on_conflict: OnConflict,
    ) -> Result<(), FileSyncError> {
        for (path, _) in changes.iter().rev().filter(|(_, entry)| entry.is_none()) {
            self.delete(directory, path, on_conflict)
                .map_err(directory.error("remove", path.as_bytes()))?;
        }
        Ok(())
    }

    /// Installs the staged entries, parents first. Returns false if a local version was kept instead.
    fn install_all(
        &mut self,
        directory: &Directory,
        entries: &[StagedEntry<'_>],
        staging: &Path,
        on_conflict: OnConflict,
    ) -> Result<bool, FileSyncError> {
        let mut hard_links = Vec::new();
        let mut directories: HashMap<&FilePath, Installation> = HashMap::new();
        let mut is_complete = true;
        for entry in entries {
            let StagedEntry { path, item, stamp, .. } = *entry;
            let of_parent = path.parent().and_then(|parent| directories.get(&parent).copied());
            let installation = match of_parent {
                Some(Installation::KeptLocal) => Installation::KeptLocal,
                Some(Installation::Moved) if entry.is_nested() => {
                    let item = item.clone();
                    self.baseline.paths.insert(path.clone(), Synced { item, stamp });
                    Installation::Moved
                }
                _ => self
                    .install(directory, path, item, &entry.location(staging), on_conflict)
                    .map_err(directory.error("update", path.as_bytes()))?,
            };
            if item.is_directory() {
                directories.insert(path, installation);
            }
            if installation == Installation::KeptLocal {
                is_complete = false;
            } else if item.link_id().is_some() {
                hard_links.push(path);
            }
        }
        // Adding or moving one name of a file has changed the `ctime` of its other names.
        for path in hard_links {
            let current = directory
                .stamp(path)
                .map_err(directory.error("inspect", path.as_bytes()))?;
            if let Some(Synced { stamp, .. }) = self.baseline.paths.get_mut(path) {
                *stamp = current.filter(|current| stamp.is_some_and(|moved| current.is_renamed_from(&moved)));
            }
        }
        Ok(is_complete)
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

    /// Moves a staged entry to its path, unless the local version stays.
    fn install(
        &mut self,
        directory: &Directory,
        path: &FilePath,
        item: &Item,
        staged: &Path,
        on_conflict: OnConflict,
    ) -> io::Result<Installation> {
        let mut installation = Installation::Moved;
        let stamp = match self.prepare_target(directory, path, item, on_conflict)? {
            TargetState::Occupied => return Ok(Installation::KeptLocal),
            TargetState::Equal(stamp) => {
                installation = Installation::AlreadyPresent;
                Some(stamp)
            }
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
        Ok(installation)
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

#[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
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
