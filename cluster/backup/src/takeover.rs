//! Moves a repository to another cluster (`conclave backup claim`), or to a cluster that has gone back in time.
//!
//! An original and its copy number their timelines independently, so one number can stand for two different WALs. A
//! claim therefore has two steps. The first stores an owner name that no cluster has, which stops all writers. The
//! second makes the new cluster the owner, once it is on a timeline above all those in the repository.

use conclave_cluster_state::backup::RestoreOrigin;
use conclave_cluster_state::database::{ChangeKind, DatabaseCommand};
use conclave_cluster_state::settings::RESTORE_ORIGIN;
use conclave_cluster_state::{ClusterState, Command};
use jiff::Timestamp;

use crate::plan::Inventory;
use crate::{ArchiveOptions, BackupError, BackupRepository, revert};

/// The cluster that claims a repository.
#[derive(Debug, Clone, Copy)]
pub struct Claimant<'a> {
    pub system_id: &'a str,
    pub owner: &'a str,
    /// The timeline of its primary.
    pub timeline: u32,
    pub origin: Option<&'a RestoreOrigin>,
}

/// The end of the WAL in a repository, if the claimant's database does not descend from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewerWrites {
    pub timeline: u32,
    pub until: Option<Timestamp>,
}

/// Returns the name that a repository stores between the two steps of a claim.
pub fn unfinished_owner(owner: &str) -> String {
    format!("{owner} (unfinished claim)")
}

impl Claimant<'_> {
    fn origin_in(&self, repository: &BackupRepository) -> Option<&RestoreOrigin> {
        let origin = self.origin?;
        let is_same_archive = origin.target_id.as_deref() == repository.id() && origin.system_id == self.system_id;
        is_same_archive.then_some(origin)
    }
}

fn newer_writes(inventory: &Inventory, origin: Option<&RestoreOrigin>) -> Option<NewerWrites> {
    let current = inventory.history(inventory.last_timeline());
    let last_segment = current.last_of(&inventory.segments);
    let segment_end = last_segment.map(|segment| (segment.timeline, segment.end()));
    // The first backup on a new timeline can be complete before that timeline's first segment.
    let backups = inventory.backups.values();
    let backup_ends = backups.map(|backup| (backup.timeline, backup.end_lsn));
    let current_backup_ends = backup_ends.filter(|(timeline, end)| current.contains(*timeline, *end));
    let (timeline, end) = current_backup_ends.chain(segment_end).max()?;
    if let Some(origin) = origin
        && end <= origin.wal_until
        && inventory.history(origin.source_timeline).contains(timeline, end)
    {
        return None;
    }
    Some(NewerWrites {
        timeline,
        until: inventory.ranges.get(&timeline).map(|range| range.until),
    })
}

impl BackupRepository {
    /// Compares the repository with the point from which the claimant was restored.
    pub async fn newer_writes(&self, claimant: Claimant<'_>) -> Result<Option<NewerWrites>, BackupError> {
        let contents = self.contents(claimant.system_id).await?;
        Ok(newer_writes(&contents.inventory, claimant.origin_in(self)))
    }

    /// Performs the second step of the claimant's unfinished claim, if there is one. If that is not possible yet, this
    /// returns the timeline above which the claimant must move first.
    ///
    /// # Errors
    /// Fails if the repository cannot be read or written.
    pub async fn finish_claim(&self, claimant: Claimant<'_>) -> Result<Option<u32>, BackupError> {
        let contents = self.listing(claimant.system_id).await?;
        // The claim is read last, because the command and the primary's node both try to finish it.
        let claim = self.read_claim(claimant.system_id).await?;
        let Some(mut claim) = claim.filter(|claim| claim.owner == unfinished_owner(claimant.owner)) else {
            return Ok(None);
        };
        let highest = contents.highest_timeline();
        if claimant.timeline <= highest {
            return Ok(Some(highest));
        }
        let continues_archive = claimant
            .origin_in(self)
            .is_some_and(|origin| origin.new_timeline > highest);
        if !continues_archive {
            claim.detached_timelines.insert(claimant.timeline);
        }
        claimant.owner.clone_into(&mut claim.owner);
        self.write_claim(claimant.system_id, &claim).await?;
        Ok(None)
    }
}

/// Claims this cluster's own repository again, because it has history that the primary of `timeline` lacks. If that
/// would give up writes, the cluster is held instead, unless an operator has consented.
pub(crate) async fn move_above(
    options: &ArchiveOptions,
    repository: &BackupRepository,
    system_id: &str,
    timeline: u32,
    gives_up_writes: bool,
) -> Result<(), BackupError> {
    // A deposed primary also finds a higher timeline, but Raft has then allocated it before it was archived.
    let state = options.consensus.linearizable().await?;
    let database = state.database();
    let config = database.replication_config.as_ref();
    let is_current = config.is_some_and(|config| config.timeline == timeline) && database.change.is_none();
    let owner = (options.owner)();
    let claim = repository.read_claim(system_id).await?;
    let Some(mut claim) = claim.filter(|claim| is_current && claim.owner == owner) else {
        return Ok(());
    };
    if gives_up_writes && !revert::has_consent(options, &state) {
        return Err(revert::hold(options, &state).await);
    }
    tracing::warn!(
        timeline,
        "the backup target has history that this cluster lacks; moving above it and creating a backup"
    );
    claim.owner = unfinished_owner(&owner);
    repository.write_claim(system_id, &claim).await?;
    continue_claim(options, repository, &state, system_id).await
}

/// Finishes the claim, or starts the election that moves the database to a timeline above the target's.
pub(crate) async fn continue_claim(
    options: &ArchiveOptions,
    repository: &BackupRepository,
    state: &ClusterState,
    system_id: &str,
) -> Result<(), BackupError> {
    let database = state.database();
    let Some(config) = database
        .replication_config
        .as_ref()
        .filter(|_| database.change.is_none())
    else {
        return Ok(());
    };
    let origin = state.setting(&RESTORE_ORIGIN).map_err(BackupError::other)?;
    let claimant = Claimant {
        system_id,
        owner: &(options.owner)(),
        timeline: config.timeline,
        origin: origin.as_ref(),
    };
    let Some(last) = repository.finish_claim(claimant).await? else {
        return Ok(());
    };
    tracing::info!(
        last,
        "moving the database to a timeline above those of the backup target"
    );
    let skip = Command::Database(DatabaseCommand::SkipTimelines { last });
    options.consensus.propose(skip).await?;
    let election = DatabaseCommand::Claim {
        epoch: database.last_epoch + 1,
        kind: ChangeKind::Failover,
    };
    options.consensus.propose(Command::Database(election)).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::{backup, lsn, segments};
    use crate::wal::History;

    #[test]
    fn wal_after_the_restore_point_or_on_another_timeline_is_newer() {
        let origin = RestoreOrigin {
            target_id: None,
            system_id: "7".into(),
            source_timeline: 1,
            wal_until: lsn(5, 0),
            last_commit: None,
            new_timeline: 2,
        };
        let newer_timeline = |inventory: &Inventory| newer_writes(inventory, Some(&origin)).map(|newer| newer.timeline);
        let mut inventory = Inventory {
            segments: segments(&[(1, 1..5)]),
            ..Inventory::default()
        };
        assert_eq!(newer_timeline(&inventory), None);
        assert!(newer_writes(&inventory, None).is_some());

        inventory.segments = segments(&[(1, 1..6)]);
        assert_eq!(newer_timeline(&inventory), Some(1));

        inventory.segments = segments(&[(1, 1..5), (2, 2..3)]);
        inventory
            .histories
            .insert(2, History::parse(2, "1\t0/200100\trestored\n"));
        assert_eq!(newer_timeline(&inventory), Some(2));

        inventory.segments = segments(&[(1, 1..5)]);
        inventory.backups = [backup("a", 2, 2, 100)].into();
        assert_eq!(newer_timeline(&inventory), Some(2), "only a backup has the writes");
    }
}
