//! The state archive of a cluster whose database is external.
//!
//! There is no WAL, so a restore selects records by their time. Each leader writes its own timeline, which begins with
//! a full record. A deposed leader can only add to a lower timeline, which a restore of the latest state ignores.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_cluster_state::database::Lsn;
use conclave_cluster_state::settings::BACKUP_TIMELINE;
use jiff::Timestamp;

use super::outdated::count_outdated;
use super::record::RecordName;
use super::replay::Snapshot;
use super::selection::{RestorePoint, Selection, select};
use crate::wal::History;
use crate::{ArchiveOptions, BackupError, BackupRepository, revert};

/// The timeline of a leader that has not reserved one yet.
pub(super) const NO_TIMELINE: u32 = 0;
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns this leader's timeline. It keeps `current` unless the repository has a higher one.
pub(super) async fn reserve_timeline(
    options: &ArchiveOptions,
    repository: &BackupRepository,
    system_id: &str,
    current: u32,
) -> Result<u32, BackupError> {
    repository.claim(system_id, &(options.owner)()).await?;
    let records = repository.records(system_id).await?;
    let highest_archived = records.last().map_or(NO_TIMELINE, |name| name.timeline);
    if current != NO_TIMELINE && current >= highest_archived {
        return Ok(current);
    }
    let Some(term) = options.database.serving_epoch() else {
        return Err(BackupError::other("this node is no longer the leader"));
    };
    let state = options.consensus.linearizable().await?;
    let highest_reserved = state.setting_or_default(&BACKUP_TIMELINE);
    // Raft stores each timeline before it is used, so a higher one shows that the state has gone back in time.
    let has_gone_back = highest_archived > highest_reserved;
    if !revert::has_consent(options, &state) {
        let lacks_files = has_gone_back && count_outdated(repository, system_id, &state).await? > 0;
        if lacks_files || state.is_reverted() {
            return Err(revert::hold(options, &state).await);
        }
    }
    let timeline = highest_reserved.max(highest_archived) + 1;
    let command = BACKUP_TIMELINE.put(&timeline);
    options
        .consensus
        .propose_in_term(term, command, PROPOSAL_TIMEOUT)
        .await?;
    Ok(timeline)
}

/// The latest point of an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArchiveEnd {
    pub timeline: u32,
    /// Every change before this backup marker is archived.
    pub marker: Lsn,
    pub time: Timestamp,
}

/// Returns the time that the last records reach. A timeline's first record is slightly later than its second.
fn end_time(records: &[RecordName]) -> Option<Timestamp> {
    records.iter().rev().take(2).map(|name| name.position.time).max()
}

/// Returns the latest point of the archive, if it has one.
pub async fn archive_end(repository: &BackupRepository, system_id: &str) -> Result<Option<ArchiveEnd>, BackupError> {
    let mut records = repository.records(system_id).await?;
    let Some(last) = records.iter().rfind(|name| !name.is_full).copied() else {
        return Ok(None);
    };
    records.retain(|name| name.timeline == last.timeline);
    Ok(end_time(&records).map(|time| ArchiveEnd {
        timeline: last.timeline,
        marker: last.position.lsn,
        time,
    }))
}

/// The archived files and Consul keys of one time.
pub struct FilesAtTime {
    pub snapshot: Snapshot,
    pub timeline: u32,
    /// The requested time, or the end of the records if that is earlier.
    pub reached: Timestamp,
    /// Whether no record is missing before the requested time.
    pub is_complete: bool,
}

pub(super) fn select_by_time(records: &[RecordName], time: Option<Timestamp>) -> Option<Selection> {
    let point = RestorePoint {
        lsn: Lsn(u64::MAX),
        time,
    };
    let mut timelines: BTreeSet<u32> = records.iter().map(|name| name.timeline).collect();
    let timeline = timelines.pop_last()?;
    let ancestors = timelines.into_iter().map(|ancestor| (ancestor, point.lsn)).collect();
    let mut selection = select(records, &History { timeline, ancestors }, point)?;
    selection.is_complete |= selection.records.last().map(|(name, _)| name) == records.last();
    Some(selection)
}

/// Returns the state at a time, or else the latest one. `timeline` limits the search to one leader's records.
///
/// # Errors
/// Fails if nothing was archived at that time, or if the repository cannot be read.
pub async fn files_at(
    repository: &BackupRepository,
    system_id: &str,
    time: Option<Timestamp>,
    timeline: Option<u32>,
) -> Result<FilesAtTime, BackupError> {
    let not_archived =
        || BackupError::other("no files are archived for that point: `conclave backup list` shows the time ranges");
    let mut records = repository.records(system_id).await?;
    records.retain(|name| timeline.is_none_or(|timeline| name.timeline == timeline));
    let selection = select_by_time(&records, time).ok_or_else(not_archived)?;
    let mut snapshot = Snapshot::default();
    let mut replayed = Vec::new();
    for (name, point) in selection.records {
        for change in repository.record(system_id, &name).await? {
            snapshot.apply(change, name.is_full, point);
        }
        replayed.push(name);
    }
    let end = end_time(&replayed).ok_or_else(not_archived)?;
    Ok(FilesAtTime {
        snapshot,
        timeline: replayed.last().map_or(NO_TIMELINE, |name| name.timeline),
        reached: time.map_or(end, |time| time.min(end)),
        is_complete: selection.is_complete,
    })
}

#[cfg(test)]
mod tests {
    use super::super::record::Position;
    use super::*;

    fn record(timeline: u32, number: u64, second: i64) -> RecordName {
        let time = Timestamp::from_second(second).unwrap();
        RecordName {
            timeline,
            number,
            is_full: number == 0,
            position: Position { lsn: Lsn(0), time },
        }
    }

    fn selected_times(records: &[RecordName], second: Option<i64>) -> Option<(Vec<i64>, bool)> {
        let time = second.map(|second| Timestamp::from_second(second).unwrap());
        let selection = select_by_time(records, time)?;
        let times = selection.records.iter().map(|(name, _)| name.position.time.as_second());
        Some((times.collect(), selection.is_complete))
    }

    #[test]
    fn selection_by_time_ignores_a_deposed_leader_and_notices_a_gap() {
        let mut records = vec![
            record(1, 0, 10),
            record(1, 1, 20),
            record(1, 2, 50),
            record(3, 0, 30),
            record(3, 1, 40),
        ];
        assert_eq!(selected_times(&records, None), Some((vec![30, 40], true)));
        assert_eq!(selected_times(&records, Some(15)), Some((vec![10, 20], true)));
        assert_eq!(selected_times(&records, Some(5)), None);
        records.remove(2);
        assert_eq!(selected_times(&records, Some(25)), Some((vec![10, 20, 30], true)));
        records.push(record(3, 3, 60));
        assert_eq!(selected_times(&records, None), Some((vec![30, 40], false)));
    }
}
