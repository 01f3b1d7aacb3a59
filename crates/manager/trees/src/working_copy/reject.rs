//! Moves uncommitted changes out of a working copy.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use conclave_cluster_state::files::FilePath;

use super::describe::has_content;
use super::directory::{Directory, Stamp};
use super::{Quota, WorkingCopy};
use crate::{Entries, Item, Result};

impl WorkingCopy {
    /// Undoes all local changes, so that the next pull restores `stored`. Files that the store does not have are moved
    /// to a new directory below the state directory, and a warning names it.
    pub(crate) fn reject_local_changes(&mut self, stored: &Entries, reason: &str) -> Result<()> {
        let directory = self.open()?;
        self.forget_watch();
        let changes = self.scan(&directory, Quota::UNLIMITED)?.changes;
        let name = format!("rejected-{}", uuid::Uuid::new_v4().simple());
        let rejected = self.options.state_dir.join(name);
        for (path, stamp) in changes.changed.iter().rev() {
            let moved = move_away(&directory, path, *stamp, stored.get(path), &rejected);
            moved.map_err(directory.error("move", path.as_bytes()))?;
        }
        for path in changes.paths() {
            self.baseline.paths.remove(path);
        }
        self.pulled = None;
        if rejected.exists() {
            let node = &self.options.node;
            self.warnings.push(format!(
                "{reason}; its files were moved to {} on {node}",
                rejected.display()
            ));
        }
        self.save_baseline()
    }
}

fn move_away(
    directory: &Directory,
    path: &FilePath,
    stamp: Stamp,
    stored: Option<&Item>,
    rejected: &Path,
) -> io::Result<()> {
    if stamp.is_directory() {
        return match directory.remove(path, &stamp) {
            // The directory contains unchanged entries, or entries that are not replicated.
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
            removed => removed,
        };
    }
    if let Some(stored) = stored
        && has_content(directory, path, stamp, stored)?
    {
        return Ok(());
    }
    let target = rejected.join(OsStr::from_bytes(path.as_bytes()));
    std::fs::create_dir_all(target.parent().unwrap_or(rejected))?;
    directory.move_out(path, &target)
}
