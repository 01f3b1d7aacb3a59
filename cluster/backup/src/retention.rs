//! Retention: removes old backups and the WAL that only they need.

use serde::Serialize;

use crate::schedule::is_in_future;
use crate::wal::Segment;
use crate::{BackupError, BackupRepository, UnusableReason};

/// Summary of what [`prune`] removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Pruned {
    /// IDs of the removed backups.
    pub backups: Vec<String>,
    /// IDs of removed incomplete backups, which were started before the newest complete one.
    pub incomplete: Vec<String>,
    /// Number of removed WAL segments.
    pub segments: usize,
}

/// Keeps the newest `keep` backups and the WAL from the oldest of them on, and removes the rest. Incomplete backups
/// that started after the newest complete one are kept, because they may be in progress. `owner` is the calling
/// cluster's owner name.
///
/// # Errors
/// Fails if `keep` is zero, another cluster owns the repository, a backup was created by a newer version, or the object
/// store returns an error. The remaining backups are usable after a failure, because a backup is removed before its
/// WAL.
#[tracing::instrument(name = "prune_backups", skip_all, fields(system_id = system_id, keep = keep))]
pub async fn prune(
    repository: &BackupRepository,
    system_id: &str,
    owner: &str,
    keep: usize,
) -> Result<Pruned, BackupError> {
    if keep == 0 {
        return Err(BackupError::Other("at least one backup must be kept".into()));
    }
    repository.claim(system_id, owner).await?;
    let contents = repository.contents(system_id).await?;
    let newer = |(_, unusable): &(&String, &UnusableReason)| matches!(unusable, UnusableReason::Newer(_));
    if let Some((id, newer)) = contents.unusable.iter().find(newer) {
        // That backup may need WAL that no other backup needs.
        return Err(BackupError::Other(format!(
            "nothing was removed because of backup {id}: {newer}"
        )));
    }
    let now = conclave_runtime::clock::now();
    let mut backups = contents.inventory.backups.values();
    let newest = backups
        .rfind(|backup| !is_in_future(backup.began_at, now))
        .map(|backup| &backup.id);
    let is_abandoned = |id: &&String| newest.is_some_and(|newest| *id < newest);
    let incomplete: Vec<String> = contents.incomplete.iter().filter(is_abandoned).cloned().collect();
    let (mut backups, segments) = contents.inventory.expired(keep);
    // A damaged backup stays for as long as an intact one of its age would.
    let oldest_kept = contents.inventory.backups.keys().find(|id| !backups.contains(id));
    let is_full = contents.inventory.backups.len() >= keep;
    let is_expired = |id: &&String| is_full && oldest_kept.is_some_and(|oldest| *id < oldest);
    backups.extend(contents.unusable.keys().filter(is_expired).cloned());
    for id in backups.iter().chain(&incomplete) {
        repository.remove_backup(system_id, id).await?;
    }
    // Segments are removed oldest first, so the remaining WAL is always contiguous.
    let mut ordered: Vec<Segment> = segments;
    ordered.sort_unstable();
    for segment in &ordered {
        repository.remove_segment(system_id, *segment).await?;
    }
    Ok(Pruned {
        backups,
        incomplete,
        segments: ordered.len(),
    })
}
