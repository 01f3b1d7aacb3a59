//! Retention: removes old backups and the WAL and timelines that only they need.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use serde::Serialize;

use crate::repository::history_object;
use crate::schedule::is_in_future;
use crate::wal::Segment;
use crate::{BackupError, BackupRepository, RepositoryContents, RetentionPolicy, UnusableReason};

/// An incomplete backup is abandoned when it has received no part for this long.
const ABANDONED_AFTER: SignedDuration = SignedDuration::from_hours(6);

/// Summary of what [`prune`] removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Pruned {
    /// IDs of the removed backups.
    pub backups: Vec<String>,
    /// IDs of removed incomplete backups.
    pub incomplete: Vec<String>,
    /// Number of removed WAL segments.
    pub segments: usize,
}

/// Keeps the newest backups with the WAL from the oldest of them on, and the long-term backups. Incomplete backups that
/// started after the newest complete one are kept while they may be in progress. `owner` is the calling cluster's
/// owner name.
///
/// # Errors
/// Fails if nothing would be kept, another cluster owns the repository, a backup is from a newer version, or the object
/// store returns an error. The remaining backups are usable after a failure, because a backup is removed before its
/// WAL.
#[tracing::instrument(name = "prune_backups", skip_all, fields(system_id = system_id, keep = policy.newest))]
pub async fn prune(
    repository: &BackupRepository,
    system_id: &str,
    owner: &str,
    policy: RetentionPolicy,
) -> Result<Pruned, BackupError> {
    let keep = policy.newest;
    if keep == 0 {
        return Err(BackupError::Other("at least one backup must be kept".into()));
    }
    repository.claim(system_id, owner).await?;
    let contents = repository.listing_with_histories(system_id).await?;
    reject_newer_backups(&contents)?;
    let now = conclave_runtime::clock::now();
    let mut backups = contents.inventory.backups.values();
    let newest = backups
        .rfind(|backup| !is_in_future(backup.began_at, now))
        .map(|backup| &backup.id);
    let mut incomplete = Vec::new();
    for id in &contents.incomplete {
        let parts = repository.list(&format!("{system_id}/base/{id}")).await?;
        let is_stalled = parts
            .iter()
            .all(|part| now.duration_since(part.modified) >= ABANDONED_AFTER);
        if is_stalled || newest.is_some_and(|newest| id < newest) {
            incomplete.push(id.clone());
        }
    }
    let (mut backups, mut segments) = contents.inventory.expired(keep);
    // A damaged backup stays for as long as an intact one of its age would.
    let oldest_kept = contents.inventory.backups.keys().find(|id| !backups.contains(id));
    let is_full = contents.inventory.backups.len() >= keep;
    let is_expired = |id: &&String| is_full && oldest_kept.is_some_and(|oldest| *id < oldest);
    backups.extend(contents.unusable.keys().filter(is_expired).cloned());
    let chosen = choose_long_term(&contents, policy, now);
    let long_term: Vec<String> = backups.extract_if(.., |id| chosen.contains(&*id)).collect();
    // With its own segments, the archive has no gap after a restore of a long-term backup.
    for backup in long_term.iter().filter_map(|id| contents.inventory.backups.get(id)) {
        let numbers = backup.first_segment().number..=backup.last_segment().number;
        segments.retain(|segment| segment.timeline != backup.timeline || !numbers.contains(&segment.number));
    }
    for id in backups.iter().chain(&incomplete) {
        repository.remove_backup(system_id, id).await?;
    }
    // Segments are removed oldest first, so the remaining WAL is always contiguous.
    let mut ordered: Vec<Segment> = segments;
    ordered.sort_unstable();
    for segment in &ordered {
        repository.remove_segment(system_id, *segment).await?;
    }
    // This is the only write, so it follows the removals that make room for it.
    for id in long_term
        .iter()
        .filter(|id| !contents.inventory.long_term.contains(*id))
    {
        repository.set_long_term(system_id, id).await?;
    }
    let kept = contents
        .inventory
        .backups
        .values()
        .filter(|backup| !backups.contains(&backup.id));
    if let Some(first_needed) = kept.map(|backup| backup.timeline).min() {
        for timeline in contents.stored_histories.range(..first_needed) {
            repository.remove(&history_object(system_id, *timeline)).await?;
        }
        repository.remove_idle_periods_before(system_id, first_needed).await?;
    }
    Ok(Pruned {
        backups,
        incomplete,
        segments: ordered.len(),
    })
}

/// An unreadable backup stays for as long as an intact one would, because it may only be in cold storage. It does not
/// take the place of an intact one.
fn choose_long_term(contents: &RepositoryContents, policy: RetentionPolicy, now: Timestamp) -> BTreeSet<&String> {
    let mut ids: BTreeSet<&String> = contents.inventory.backups.keys().collect();
    let mut chosen = policy.long_term(&ids, now);
    ids.extend(contents.unusable.keys());
    chosen.extend(policy.long_term(&ids, now));
    chosen
}

/// Removes every base backup, for a repository that has no space for a second one.
///
/// # Errors
/// The same as [`prune`].
pub async fn remove_all_backups(
    repository: &BackupRepository,
    system_id: &str,
    owner: &str,
) -> Result<Pruned, BackupError> {
    repository.claim(system_id, owner).await?;
    let contents = repository.base_backups(system_id).await?;
    reject_newer_backups(&contents)?;
    let mut backups: Vec<String> = contents.unusable.into_keys().collect();
    backups.extend(contents.inventory.backups.into_keys());
    for id in contents.incomplete.iter().chain(&backups) {
        repository.remove_backup(system_id, id).await?;
    }
    Ok(Pruned {
        backups,
        incomplete: contents.incomplete,
        segments: 0,
    })
}

pub(crate) fn reject_newer_backups(contents: &RepositoryContents) -> Result<(), BackupError> {
    let newer = |(_, unusable): &(&String, &UnusableReason)| matches!(unusable, UnusableReason::Newer(_));
    if let Some((id, newer)) = contents.unusable.iter().find(newer) {
        // That backup may need WAL that no other backup needs.
        return Err(BackupError::Other(format!(
            "nothing was removed because of backup {id}: {newer}"
        )));
    }
    Ok(())
}
