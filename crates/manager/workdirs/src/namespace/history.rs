//! The previous versions of a path in a deployment's directories.

use conclave_filesync::{Entry, Expected, FilePath, FileSyncError, Listing, Namespace, PreviousVersion};
use conclave_trees::{Content, Item, ObjectReader, ObjectWriter, Tree, copy_contents};

use super::{FIRST_TREE_VERSION, Location, ResourceTree};
use crate::Result;
use crate::storage::{ManifestChunks, Storage, decode_tree};

impl Location {
    /// Returns the files and links that the path has had, oldest first.
    pub(super) fn previous_versions(&self, storage: &Storage) -> Result<Vec<PreviousVersion>> {
        let mut previous = Vec::new();
        let mut current: Option<(u64, Item)> = None;
        for (number, tree) in storage.query(|| storage.store.directory_versions(self.head.deployment))? {
            let until = number.unsigned_abs();
            let next = decode_tree(&tree)?.item(storage, &self.in_tree)?;
            let is_replaced = |item: &Item| next.as_ref().is_none_or(|next| !next.is_same_version(item));
            if let Some((version, item)) = current.take_if(|(_, item)| is_replaced(item)) {
                previous.push(PreviousVersion {
                    entry: item.entry,
                    version,
                    until,
                    retention: Default::default(),
                });
            }
            current = current.or(next.map(|item| (until, item)));
        }
        previous.retain(|past| !past.entry.is_directory());
        Ok(previous)
    }

    /// Returns the last tree before the path's version was replaced, which also has the hard links that were added
    /// later. The tree is empty if that version is not retained.
    fn last_tree_of_version(&self, storage: &Storage, version: u64) -> Result<Tree> {
        let versions = storage.query(|| storage.store.directory_versions(self.head.deployment))?;
        let mut first_item: Option<Item> = None;
        let mut last_tree = Tree::default();
        for (_, encoded) in versions
            .iter()
            .skip_while(|(number, _)| number.unsigned_abs() != version)
        {
            let tree = decode_tree(encoded)?;
            // A damaged later tree must not prevent the restore.
            let item = match tree.item(storage, &self.in_tree) {
                Ok(Some(item)) => item,
                Ok(None) | Err(FileSyncError::ContentMissing(_)) => break,
                Err(error) => return Err(error),
            };
            if !first_item.get_or_insert_with(|| item.clone()).is_same_version(&item) {
                break;
            }
            last_tree = tree;
        }
        Ok(last_tree)
    }

    /// Restores a version of the path with its attributes. `writer` has received its content.
    fn restore_from_tree(&self, storage: &Storage, version: u64, writer: &mut ObjectWriter<'_>) -> Result<u64> {
        let old = self.last_tree_of_version(storage, version)?;
        let current = decode_tree(&self.head.tree)?;
        let changes = current.changes_to_restore(storage, old, &self.in_tree)?;
        if changes.is_empty() {
            return Err(FileSyncError::NotFound(format!("{} of version {version}", self.public)));
        }
        storage.commit_changes(&self.head, &changes, Some(self.quota), writer, |head| {
            decode_tree(&head.tree)
        })
    }

    /// Returns the path's entry in a version of the tree, if that version is retained.
    pub(super) fn entry_in_version(&self, storage: &Storage, version: u64) -> Result<Option<Entry>> {
        let versions = storage.query(|| storage.store.directory_versions(self.head.deployment))?;
        match versions.iter().find(|(number, _)| number.unsigned_abs() == version) {
            Some((_, tree)) => decode_tree(tree)?.entry(storage, &self.in_tree),
            None => Ok(None),
        }
    }
}

impl ResourceTree {
    pub(super) async fn entry_in_version(&self, path: &FilePath, version: u64) -> Result<Listing> {
        let entry = match self.locate(path).await? {
            Some(location) if version >= FIRST_TREE_VERSION => {
                self.storage
                    .run(move |storage| location.entry_in_version(storage, version))
                    .await?
            }
            _ => {
                let files = &self.storage.files;
                let current = files.entry(path).filter(|current| current.version == version);
                let past = files.versions(path)?.into_iter().find(|past| past.version == version);
                past.map(|past| past.entry).or(current.map(|current| current.entry))
            }
        };
        let entry = entry.ok_or_else(|| FileSyncError::NotFound(format!("{path} of version {version}")))?;
        Ok(Listing {
            path: path.clone(),
            entry,
            version,
        })
    }

    pub(super) async fn restore_version(&self, path: &FilePath, version: Option<u64>) -> Result<u64> {
        let Some(location) = self.locate_for_change(path).await? else {
            return self.storage.files.restore(path, version).await;
        };
        let version = match version {
            None => self.versions(path).await?.pop().map(|past| past.version),
            given => given,
        };
        let version = version.ok_or_else(|| FileSyncError::NotFound(format!("{path} in a previous version")))?;
        let entry = self.entry_in_version(path, version).await?.entry;
        let restore = move |storage: &Storage| {
            // The content is stored again, because a garbage collection may be deleting the old version.
            let manifest = ManifestChunks(storage);
            let source: &dyn ObjectReader = if version < FIRST_TREE_VERSION {
                &manifest
            } else {
                storage
            };
            let mut writer = ObjectWriter::new(storage);
            copy_contents(source, entry.file().map(Content::of).as_slice(), &mut writer)?;
            if version >= FIRST_TREE_VERSION {
                return location.restore_from_tree(storage, version, &mut writer);
            }
            location.replace(storage, Some(entry), Expected::Anything, &mut writer)
        };
        self.storage.run(restore).await
    }
}
