//! Changes that clients make to a deployment's directories. They need no lease; running operations merge them.

use std::path::PathBuf;

use conclave_attempts::CommitVerdict;
use conclave_cluster_state::files::{ActualPathState, FilesRejection};
use conclave_filesync::{Entry, Expected, FilePath, FileSyncError, Namespace, NewFile, PACKS_DIR};
use conclave_store::DirectoryHead;
use conclave_trees::Quota;
use conclave_trees::{Change, Conflicts, ObjectWriter, Tree, import};
use parking_lot::Mutex;

use super::rules;
use super::{Location, ResourceTree};
use crate::Result;
use crate::storage::{DeploymentKey, Storage, decode_tree, rebase};

/// Concurrent uploads to one deployment take turns, so that they do not keep outdating each other's commits.
static EDIT_LOCKS: [Mutex<()>; 64] = [const { Mutex::new(()) }; 64];

impl Storage {
    /// Commits changes whose contents `writer` has received since `start` was read. `base` checks the current head,
    /// and returns the tree to apply them to. Returns the new version.
    pub(super) fn edit(
        &self,
        start: &DirectoryHead,
        changes: &[Change],
        quota: Option<Quota>,
        writer: &mut ObjectWriter<'_>,
        base: impl Fn(&DirectoryHead) -> Result<Tree>,
    ) -> Result<u64> {
        rules::check_names(changes)?;
        self.commit_changes(start, changes, quota, writer, base)
    }

    /// Like [`Self::edit`], but also accepts the names that only an operation can create.
    pub(super) fn commit_changes(
        &self,
        start: &DirectoryHead,
        changes: &[Change],
        quota: Option<Quota>,
        writer: &mut ObjectWriter<'_>,
        base: impl Fn(&DirectoryHead) -> Result<Tree>,
    ) -> Result<u64> {
        let key = DeploymentKey::of(start);
        let lock = &EDIT_LOCKS[key.number as usize % EDIT_LOCKS.len()];
        let _turn = lock.lock();
        loop {
            let head = self.head(&self.node, &key)?;
            let old = base(&head)?;
            let (tree, _) = old.apply(changes, Conflicts::Overwrite, writer)?;
            if let Some(quota) = quota {
                rules::check_quota(self, quota, changes, [old, tree])?;
            }
            let mut commit = self.replacement(&head, tree);
            commit.base.epoch = start.position.epoch;
            match self.query(|| self.store.directory_commit(&commit))? {
                Ok(version) => return Ok(version.unsigned_abs()),
                Err(CommitVerdict::Expired) => {
                    return Err(FileSyncError::Unavailable("the upload took too long; try again".into()));
                }
                // The head has changed or was deleted.
                Err(_) => {}
            }
        }
    }
}

impl Location {
    pub(super) fn replace(
        &self,
        storage: &Storage,
        after: Option<Entry>,
        expected: Expected,
        writer: &mut ObjectWriter<'_>,
    ) -> Result<u64> {
        let change = Change {
            path: self.in_tree.clone(),
            before: None,
            after: after.map(Into::into),
        };
        storage.edit(&self.head, &[change], Some(self.quota), writer, |head| {
            self.check(storage, head, expected)
        })
    }

    fn check(&self, storage: &Storage, head: &DirectoryHead, expected: Expected) -> Result<Tree> {
        let tree = decode_tree(&head.tree)?;
        let current = || tree.entry(storage, &self.in_tree);
        let is_met = match expected {
            Expected::Anything => true,
            Expected::Nothing => current()?.is_none(),
            Expected::Childless => tree.subtree(storage, &self.in_tree)?.is_empty(),
            Expected::Version(version) => {
                let seen = self.entry_in_version(storage, version)?;
                seen.is_some() && seen == current()?
            }
        };
        if is_met {
            return Ok(tree);
        }
        let found = match current()? {
            None => ActualPathState::Nothing,
            Some(_) => ActualPathState::Version(head.version.unsigned_abs()),
        };
        Err(FileSyncError::Conflict(FilesRejection::Unexpected {
            path: self.public.clone(),
            found,
        }))
    }
}

impl ResourceTree {
    /// Stores local files and links at paths below `root`, in one change.
    ///
    /// # Errors
    /// Fails if the cluster cannot store the files. Nothing is changed in that case.
    pub async fn put_local(&self, root: &FilePath, files: Vec<(FilePath, PathBuf)>) -> Result<u64> {
        let Some(location) = self.locate_for_change(root).await? else {
            let tree = |(path, source): (FilePath, PathBuf)| (path.as_bytes().to_vec(), source, Expected::Anything);
            return self
                .storage
                .files
                .put_trees(files.into_iter().map(tree).collect())
                .await;
        };
        let put = move |storage: &Storage| {
            let _transfer = storage.files.begin_transfer();
            let mut writer = ObjectWriter::new(storage);
            let mut changes = Vec::new();
            for (path, source) in &files {
                let target = rebase(path, &location.public, &location.in_tree)?;
                changes.extend(import(source, &target, &mut writer)?);
            }
            storage.edit(&location.head, &changes, Some(location.quota), &mut writer, |head| {
                decode_tree(&head.tree)
            })
        };
        self.storage.run(put).await
    }

    pub(super) async fn put_file(&self, path: &FilePath, mut file: NewFile, expected: Expected) -> Result<u64> {
        let is_directory = || FileSyncError::Rejected(path.to_string(), "a deployment's directory is at this path");
        let location = match self.locate_for_change(path).await? {
            Some(location) if location.in_tree.parent().is_some() => location,
            None if self.mounts_below(Some(path)).await?.is_empty() => {
                return self.storage.files.put(path, file, expected).await;
            }
            _ => return Err(is_directory()),
        };
        let put = move |storage: &Storage| {
            let _transfer = storage.files.begin_transfer();
            let mut writer = ObjectWriter::new(storage);
            let content = writer.add(&location.public, &mut file.content)?;
            let entry = Entry::File(content.into_file(file.mode & 0o777, file.modified));
            location.replace(storage, Some(entry), expected, &mut writer)
        };
        self.storage.run(put).await
    }

    pub(super) async fn remove_path(&self, path: &FilePath, expected: Expected) -> Result<u64> {
        if let Some(location) = self.locate_for_change(path).await? {
            return self.remove_location(location, expected).await;
        }
        let version = self.storage.files.remove_if(path, expected).await?;
        for mount in self.mounts_below(Some(path)).await? {
            if let Some(location) = self.locate(&mount).await? {
                self.remove_location(location, Expected::Anything).await?;
            }
        }
        Ok(version)
    }

    async fn remove_location(&self, location: Location, expected: Expected) -> Result<u64> {
        let remove =
            move |storage: &Storage| location.replace(storage, None, expected, &mut ObjectWriter::new(storage));
        self.storage.run(remove).await
    }

    pub(super) async fn locate_for_change(&self, path: &FilePath) -> Result<Option<Location>> {
        if path.first_component() == PACKS_DIR.as_bytes() {
            return Err(FileSyncError::Rejected(
                path.to_string(),
                "only the manager changes the packs of directories",
            ));
        }
        self.locate(path).await
    }
}
