//! Compares the WAL of a stopped node with the WAL that a restore would reach.

use conclave_cluster_state::database::Lsn;
use conclave_postgres::StoppedWal;

use crate::plan::Inventory;
use crate::wal::{History, Segment};
use crate::wal_archiver::read_segment;
use crate::{BackupError, BackupRepository, NewerWrites};

const PAGE_BYTES: u64 = 8192;
/// Byte range of the page address in a WAL page header.
const PAGE_ADDRESS: std::ops::Range<usize> = 8..16;

/// The last WAL that a restore reaches, apart from a branch that the node's later timeline has abandoned.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RestorableEnd {
    /// It is on a timeline that began after the node's.
    LaterTimeline,
    /// It is an archived segment of the node's history.
    Segment(Segment),
    /// It is the end of a backup, in a segment of the node's history that is not archived.
    Backup(Segment, Lsn),
}

/// Returns `None` if nothing can be restored that the node's history continues or lacks.
pub(crate) fn restorable_end(inventory: &Inventory, own: &History) -> Option<RestorableEnd> {
    let backup = inventory.current_backup()?;
    let (timeline, until) = inventory.wal_coverage(backup);
    let restored = inventory.history(timeline);
    let size = backup.segment_size;
    let numbers = backup.first_segment().number..=size.number_at(Lsn(until.0 - 1));
    for segment in numbers.rev().map(|number| restored.segment(number, size)) {
        if segment.timeline > own.timeline {
            return Some(RestorableEnd::LaterTimeline);
        }
        if own.segment(segment.number, size) != segment {
            continue;
        }
        if inventory.segments.contains(&segment) {
            return Some(RestorableEnd::Segment(segment));
        }
        return Some(RestorableEnd::Backup(segment, until.min(segment.end())));
    }
    None
}

/// Returns whether a segment file has the page of the last byte before `end`. A recycled file has older page addresses.
fn has_page_before(content: &[u8], segment: Segment, end: Lsn) -> bool {
    let address = (end.0 - 1) / PAGE_BYTES * PAGE_BYTES;
    let offset = usize::try_from(address - segment.start().0).unwrap_or(usize::MAX);
    let stored = content.get(offset..).and_then(|page| page.get(PAGE_ADDRESS));
    stored == Some(address.to_le_bytes().as_slice())
}

fn history_of(wal: &StoppedWal) -> History {
    let pairs = wal.timeline_starts.windows(2);
    History {
        timeline: wal.timeline_starts.last().map_or(1, |start| start.timeline),
        ancestors: pairs.map(|pair| (pair[0].timeline, pair[1].lsn)).collect(),
    }
}

/// Returns whether the server has replayed a segment, and may have recycled it since.
fn is_before_checkpoint(wal: &StoppedWal, segment: Segment) -> bool {
    Segment::parse(&wal.redo_segment, segment.size).is_some_and(|redo| segment.number < redo.number)
}

impl BackupRepository {
    /// Returns the writes that a restore would give and a stopped node lacks. `wal` is `None` if the node has no copy
    /// of the database.
    ///
    /// # Errors
    /// Fails if the repository or the node's WAL cannot be read.
    pub async fn writes_beyond(
        &self,
        system_id: &str,
        wal: Option<&StoppedWal>,
    ) -> Result<Option<NewerWrites>, BackupError> {
        let inventory = self.contents(system_id).await?.inventory;
        let Some(backup) = inventory.current_backup() else {
            return Ok(None);
        };
        if let Some(wal) = wal
            && self.is_contained_in(system_id, &inventory, wal).await?
        {
            return Ok(None);
        }
        let (timeline, _) = inventory.wal_coverage(backup);
        let until = inventory.ranges.get(&timeline).map(|range| range.until);
        Ok(Some(NewerWrites { timeline, until }))
    }

    async fn is_contained_in(
        &self,
        system_id: &str,
        inventory: &Inventory,
        wal: &StoppedWal,
    ) -> Result<bool, BackupError> {
        let (segment, backup_end) = match restorable_end(inventory, &history_of(wal)) {
            None => return Ok(true),
            Some(RestorableEnd::LaterTimeline) => return Ok(false),
            Some(RestorableEnd::Segment(segment)) => (segment, None),
            Some(RestorableEnd::Backup(segment, end)) => (segment, Some(end)),
        };
        let Some(own) = read_segment(&wal.directory, segment).await? else {
            return Ok(is_before_checkpoint(wal, segment));
        };
        match backup_end {
            Some(end) => Ok(has_page_before(&own, segment, end)),
            // A position would not do, because a node whose disk was reverted has other WAL under the same name.
            None => Ok(self.segment(system_id, segment).await? == own),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::{SIZE, backup, lsn, segments};

    fn segment(timeline: u32, number: u64) -> Segment {
        Segment::containing(timeline, lsn(number, 0), SIZE)
    }

    /// Returns the history of a timeline that left timeline 1 in a segment.
    fn forked(timeline: u32, segment: u64) -> History {
        History::parse(timeline, &format!("1\t{}\tpromoted\n", lsn(segment, 99)))
    }

    fn archive(runs: &[(u32, std::ops::Range<u64>)]) -> Inventory {
        Inventory {
            backups: [backup("a", 1, 2, 100)].into(),
            segments: segments(runs),
            ..Inventory::default()
        }
    }

    #[test]
    fn a_node_needs_the_last_segment_that_a_restore_reaches() {
        let own = History::parse(1, "");
        let end = |runs: &[_]| restorable_end(&archive(runs), &own);
        assert_eq!(end(&[(1, 1..7)]), Some(RestorableEnd::Segment(segment(1, 6))));
        let with_gap = [(1, 1..4), (1, 5..7)];
        assert_eq!(end(&with_gap), Some(RestorableEnd::Segment(segment(1, 3))));
        assert_eq!(end(&[]), Some(RestorableEnd::Backup(segment(1, 2), lsn(2, 400))));
    }

    #[test]
    fn wal_without_a_backup_cannot_be_restored() {
        let mut inventory = archive(&[(1, 1..7)]);
        inventory.backups.clear();
        assert_eq!(restorable_end(&inventory, &History::parse(1, "")), None);
    }

    #[test]
    fn a_later_timeline_counts_once_it_has_archived_wal() {
        let own = History::parse(1, "");
        let mut inventory = archive(&[(1, 1..6)]);
        inventory.histories.insert(3, forked(3, 6));
        let last_shared = RestorableEnd::Segment(segment(1, 5));
        assert_eq!(restorable_end(&inventory, &own), Some(last_shared));

        inventory.segments.insert(segment(3, 6));
        assert_eq!(restorable_end(&inventory, &own), Some(RestorableEnd::LaterTimeline));
        let followed = RestorableEnd::Segment(segment(3, 6));
        assert_eq!(restorable_end(&inventory, &forked(3, 6)), Some(followed));
    }

    #[test]
    fn the_wal_of_a_deposed_primary_counts_only_before_the_fork() {
        let inventory = archive(&[(1, 1..9)]);
        let last_shared = RestorableEnd::Segment(segment(1, 5));
        assert_eq!(restorable_end(&inventory, &forked(2, 6)), Some(last_shared));
    }

    #[test]
    fn a_recycled_segment_lacks_the_end_of_a_backup() {
        let with_second_page_of = |number: u64| {
            let mut content = vec![0; 3 * 8192];
            content[8192..][PAGE_ADDRESS].copy_from_slice(&lsn(number, PAGE_BYTES).0.to_le_bytes());
            content
        };
        let has_end = |content: &[u8], offset| has_page_before(content, segment(1, 7), lsn(7, offset));
        assert!(has_end(&with_second_page_of(7), 2 * PAGE_BYTES));
        assert!(!has_end(&with_second_page_of(7), 2 * PAGE_BYTES + 1));
        assert!(!has_end(&with_second_page_of(3), 2 * PAGE_BYTES));
    }
}
