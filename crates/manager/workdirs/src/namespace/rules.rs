//! The rules for what clients write to a deployment's directories. An operation's files follow the same ones.

use conclave_filesync::{Entry, FilePath, FileSyncError};
use conclave_trees::{Change, Entries, Quota, Tree};

use super::ResourceTree;
use crate::Result;
use crate::storage::Storage;

const EXCEEDS_QUOTA: &str =
    "the deployment's files would exceed `operations.workdir_size` or `operations.workdir_files`";

/// Rejects the names and link targets that a snapshot cannot store.
pub(super) fn check_names(changes: &[Change]) -> Result<()> {
    for change in changes {
        let target = match &change.after {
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
    entries.values().filter_map(Entry::file).map(|file| file.size).sum()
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
    /// Applies the quota to an upload for a deployment that does not exist yet, whose files have no tree to commit to.
    ///
    /// # Errors
    /// [`FileSyncError::Rejected`] if the files that are already there, and these new ones, exceed the quota.
    pub async fn check_early_upload(&self, path: &FilePath, new_bytes: u64, new_files: usize) -> Result<()> {
        if self.locate(path).await?.is_some() {
            return Ok(());
        }
        let components = path.as_bytes().split(|byte| *byte == b'/');
        let root = super::parse_path(components.take(3).collect::<Vec<_>>().join(&b'/'))?;
        let mut stored = Vec::new();
        if self
            .storage
            .files
            .entry(&root)
            .is_some_and(|listing| listing.entry.is_directory())
        {
            stored = self.descendants(&root, |_| true).await?;
        }
        stored.retain(|listing| listing.path != *path);
        let stored_bytes: u64 = stored
            .iter()
            .filter_map(|listing| listing.entry.file())
            .map(|file| file.size)
            .sum();
        if stored_bytes + new_bytes > self.quota.bytes || stored.len() + new_files > self.quota.entries {
            return Err(FileSyncError::Rejected(path.to_string(), EXCEEDS_QUOTA));
        }
        Ok(())
    }
}
