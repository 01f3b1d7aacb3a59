//! The rules for what clients write to a deployment's directories. An operation's files follow the same ones.

use std::collections::HashMap;

use conclave_filesync::{Entry, FilePath, FileSyncError};
use conclave_trees::{Change, Entries, Item, Quota, Tree};

use super::ResourceTree;
use crate::Result;
use crate::storage::Storage;

const EXCEEDS_QUOTA: &str =
    "the deployment's files would exceed `operations.workdir_size` or `operations.workdir_files`";

/// Rejects the names and link targets that a zip archive cannot store.
pub(super) fn check_names(changes: &[Change]) -> Result<()> {
    for change in changes {
        let target = match change.after.as_ref().map(|item| &item.entry) {
            None => continue,
            Some(Entry::Symlink { target }) => target.as_bytes(),
            Some(_) => &[],
        };
        if str::from_utf8(change.path.as_bytes()).is_err() || str::from_utf8(target).is_err() {
            let reason = "its name or link target is not valid UTF-8";
            return Err(FileSyncError::Rejected(change.path.to_string(), reason));
        }
    }
    Ok(())
}

fn bytes(entries: &Entries) -> u64 {
    entries.values().map(Item::stored_bytes).sum()
}

/// Rejects changes with which a tree grows beyond its quota. A tree that exceeds it already may stay that large.
pub(super) fn check_quota(storage: &Storage, quota: Quota, changes: &[Change], [old, new]: [Tree; 2]) -> Result<()> {
    let Some(written) = changes.iter().find(|change| change.after.is_some()) else {
        return Ok(());
    };
    let new = new.entries(storage)?;
    if bytes(&new) <= quota.bytes && new.len() <= quota.entries {
        return Ok(());
    }
    let old = old.entries(storage)?;
    if bytes(&new) <= quota.bytes.max(bytes(&old)) && new.len() <= quota.entries.max(old.len()) {
        return Ok(());
    }
    Err(FileSyncError::Rejected(written.path.to_string(), EXCEEDS_QUOTA))
}

impl ResourceTree {
    /// Returns whether a path belongs to no existing deployment, so that its files have no tree to commit to.
    pub async fn is_before_deployment(&self, path: &FilePath) -> Result<bool> {
        Ok(self.locate(path).await?.is_none())
    }

    /// Applies one deployment's quota to all files of a tenant for which [`Self::is_before_deployment`] holds. `new`
    /// has the path and the size of each uploaded file below `target`.
    ///
    /// # Errors
    /// [`FileSyncError::Rejected`] if the quota would be exceeded.
    pub fn check_early_upload(&self, target: &FilePath, mut new: HashMap<FilePath, u64>) -> Result<()> {
        let components = target.as_bytes().split(|byte| *byte == b'/');
        let tenant_dir = super::parse_path(components.take(2).collect::<Vec<_>>().join(&b'/'))?;
        let files = &self.storage.files;
        let mut pending = Vec::from_iter(files.entry(&tenant_dir));
        while let Some(listing) = pending.pop() {
            match listing.entry.file() {
                Some(file) => {
                    new.entry(listing.path.clone()).or_insert(file.size);
                }
                None => pending.extend(files.list(&listing.path).into_iter().flatten()),
            }
        }
        if new.values().sum::<u64>() > self.quota.bytes || new.len() > self.quota.entries {
            return Err(FileSyncError::Rejected(target.to_string(), EXCEEDS_QUOTA));
        }
        Ok(())
    }
}
