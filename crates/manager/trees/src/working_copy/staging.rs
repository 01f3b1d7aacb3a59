//! Creates the entries of a pull in a private directory. An entry is created inside its staged parent, so that one
//! rename installs a whole directory that the working copy lacks.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, fchown, lchown, symlink};
use std::path::{Path, PathBuf};

use conclave_cluster_state::files::{Entry, FileEntry, FilePath};
use conclave_filesync::{FileSyncError, SYNC_EACH_MAX, times};
use rustix::fs::{AtFlags, CWD};

use super::directory::{Directory, Stamp};
use super::sparse::SparseFile;
use super::{WorkingCopy, links};
use crate::{Content, ContentReader, Item, ObjectReader, Result};

/// A longer path could exceed `PATH_MAX` below the staging directory, so its entry is staged under a number.
const MAX_NESTED_PATH_BYTES: usize = 1024;
const NESTED_ROOT: &str = "tree";

/// An entry in the staging directory.
pub(super) struct StagedEntry<'a> {
    pub(super) path: &'a FilePath,
    pub(super) item: &'a Item,
    /// The stamp after the creation. Renaming a parent does not change it.
    pub(super) stamp: Option<Stamp>,
    number: usize,
    /// The number of an earlier entry of which this one is a hard link.
    original: Option<usize>,
}

impl StagedEntry<'_> {
    /// Returns whether the entry moves with its parent.
    pub(super) fn is_nested(&self) -> bool {
        self.path.as_bytes().len() <= MAX_NESTED_PATH_BYTES
    }

    pub(super) fn location(&self, staging: &Path) -> PathBuf {
        if self.is_nested() {
            staging.join(NESTED_ROOT).join(OsStr::from_bytes(self.path.as_bytes()))
        } else {
            staging.join(self.number.to_string())
        }
    }
}

/// Lists the entries to create, parents first.
fn plan_entries(changes: &BTreeMap<FilePath, Option<Item>>) -> Result<Vec<StagedEntry<'_>>> {
    let mut entries = Vec::new();
    let mut first_names = HashMap::new();
    for (path, item) in changes {
        let Some(item) = item else { continue };
        // An entry below a staged symbolic link would be created outside the staging directory.
        if let Some(parent) = path.parent()
            && !matches!(changes.get(&parent), Some(Some(stored)) if stored.is_directory())
        {
            return Err(FileSyncError::Rejected(
                path.to_string(),
                "its stored parent is not a directory",
            ));
        }
        let number = entries.len();
        // After a conflict, files with the same link ID can differ.
        let identify = |(id, file): (u64, &FileEntry)| (id, file.content, file.modified, item.mode());
        let identity = item.link_id().zip(item.file()).map(identify);
        let first = identity.map(|identity| *first_names.entry(identity).or_insert(number));
        entries.push(StagedEntry {
            path,
            item,
            stamp: None,
            number,
            original: first.filter(|first| *first != number),
        });
    }
    Ok(entries)
}

impl WorkingCopy {
    /// Creates the staging directory and every new entry in it, durably and with its final owner.
    pub(super) fn stage_all<'a>(
        &self,
        directory: &Directory,
        changes: &'a BTreeMap<FilePath, Option<Item>>,
        objects: &dyn ObjectReader,
        staging: &Path,
    ) -> Result<Vec<StagedEntry<'a>>> {
        // The tenant owns the staged directories, and must not reach them while this process writes there.
        std::fs::create_dir_all(staging)
            .and_then(|()| DirBuilder::new().mode(0o700).create(staging.join(NESTED_ROOT)))
            .map_err(FileSyncError::system("create", staging))?;
        let mut entries = plan_entries(changes)?;
        let originals = || entries.iter().filter(|entry| entry.original.is_none());
        let files = || originals().filter_map(|entry| entry.item.file());
        conclave_filesync::check_directory_space(staging, originals().map(|entry| entry.item.stored_bytes()).sum())?;
        let mut contents = ContentReader::new(objects, files().map(Content::of))?;
        let sync_each = files().count() <= SYNC_EACH_MAX;
        for number in 0..entries.len() {
            let StagedEntry {
                path, item, original, ..
            } = entries[number];
            let location = entries[number].location(staging);
            let created = if let Some(original) = original {
                let original = &entries[original];
                std::fs::hard_link(original.location(staging), &location).map(|()| original.stamp)
            } else {
                let size = item.file().map_or(0, |file| file.size);
                contents.next(size, |source| {
                    Ok(self.stage(source, item, &location, sync_each).map(Some))
                })?
            };
            entries[number].stamp = created.map_err(directory.error("create", path.as_bytes()))?;
        }
        if !sync_each {
            directory.sync_file_system()?;
        }
        Ok(entries)
    }

    fn stage(&self, content: &mut dyn Read, item: &Item, staged: &Path, sync: bool) -> io::Result<Stamp> {
        let (user, group) = self.options.owner.unzip();
        match &item.entry {
            Entry::File(entry) => {
                let file = File::create_new(staged)?;
                SparseFile::new(&file, 0, entry.size, item.holes()).write_from(content)?;
                // A tenant's setuid and setgid bits must never apply to this process's account.
                fchown(&file, user, group)?;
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
                Ok(Stamp::of(&rustix::fs::fstat(&file)?))
            }
            Entry::Symlink { target } => {
                symlink(OsStr::from_bytes(&links::decode(target)), staged)?;
                lchown(staged, user, group)?;
                if let Some(modified) = item.modified() {
                    rustix::fs::utimensat(CWD, staged, &times(modified), AtFlags::SYMLINK_NOFOLLOW)?;
                }
                Ok(Stamp::of(&rustix::fs::lstat(staged)?))
            }
            Entry::Directory { .. } => {
                std::fs::create_dir(staged)?;
                lchown(staged, user, group)?;
                std::fs::set_permissions(staged, Permissions::from_mode(item.mode() | 0o700))?;
                Ok(Stamp::of_stored_directory(item))
            }
        }
    }
}
