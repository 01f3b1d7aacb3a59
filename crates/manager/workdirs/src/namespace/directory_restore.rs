//! Restores a part of a deployment's directories as it was at a given time.

use conclave_filesync::{DirectoryRestore, FileSyncError, RestorePoint};
use conclave_trees::{Change, Content, ObjectWriter, Tree, copy_contents};

use super::Location;
use crate::Result;
use crate::storage::{Storage, decode_tree, rebase};

impl Location {
    pub(super) fn restore_to(&self, storage: &Storage, point: RestorePoint) -> Result<DirectoryRestore> {
        let versions = storage.query(|| storage.store.directory_version_times(self.head.deployment))?;
        let Some((_, encoded)) = versions.iter().rfind(|(time, _)| *time <= point.time) else {
            return Err(point.too_early(&self.public, versions.first().map(|(time, _)| *time)));
        };
        let changes = self.changes_to(storage, decode_tree(encoded)?)?;
        let mut report = DirectoryRestore::default();
        for change in &changes {
            let paths = match change.after {
                Some(_) => &mut report.restored,
                None => &mut report.removed,
            };
            paths.push(rebase(&change.path, &self.in_tree, &self.public)?);
        }
        if point.is_dry_run || changes.is_empty() {
            return Ok(report);
        }
        // The contents are stored again, because a garbage collection may be deleting the old version.
        let files = changes.iter().filter_map(|change| change.after.as_ref()?.entry.file());
        let _transfer = storage.files.begin_transfer();
        let mut writer = ObjectWriter::new(storage);
        copy_contents(storage, &Vec::from_iter(files.map(Content::of)), &mut writer)?;
        let base = |head: &conclave_store::DirectoryHead| decode_tree(&head.tree);
        report.version = Some(storage.commit_changes(&self.head, &changes, Some(self.quota), &mut writer, base)?);
        Ok(report)
    }

    /// Returns the changes at and below this path that turn the current tree into an earlier one.
    fn changes_to(&self, storage: &Storage, earlier: Tree) -> Result<Vec<Change>> {
        let mut wanted = earlier.entries(storage)?;
        let mut current = self.tree.entries(storage)?;
        wanted.retain(|path, _| path.is_within(&self.in_tree));
        current.retain(|path, _| path.is_within(&self.in_tree));
        if wanted.is_empty() && current.is_empty() {
            return Err(FileSyncError::NotFound(self.public.to_string()));
        }
        let mut changes = Vec::new();
        for (path, item) in wanted {
            let before = current.remove(&path);
            if before.as_ref() != Some(&item) {
                let after = Some(item);
                changes.push(Change { path, before, after });
            }
        }
        for (path, item) in current {
            let before = Some(item);
            changes.push(Change {
                path,
                before,
                after: None,
            });
        }
        Ok(changes)
    }
}
