//! The rules for what clients write to a deployment's directories. An operation's files follow the same ones.

use conclave_filesync::{Entry, FileSyncError};
use conclave_trees::{Change, Entries, Quota, Tree};

use crate::Result;
use crate::storage::Storage;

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
    let reason = "the deployment's files would exceed `operations.workdir_size` or `operations.workdir_files`";
    Err(FileSyncError::Rejected(written.path.to_string(), reason))
}
