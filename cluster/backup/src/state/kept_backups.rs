//! Decides which records of the state the remaining backups need. This module does no I/O.

use super::record::RecordName;
use super::selection::{RestorePoint, obsolete};
use crate::Manifest;
use crate::plan::Inventory;

/// The backups that decide which records stay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeptBackups {
    /// The oldest backup from which on every time can be restored.
    continuous_from: Manifest,
    /// The backups before it, each of which needs only the records of its own time.
    long_term: Vec<Manifest>,
}

impl KeptBackups {
    pub(crate) fn of(inventory: &Inventory) -> Option<Self> {
        let backups = inventory.oldest_first();
        let is_continuous = |backup: &&Manifest| !inventory.long_term.contains(&backup.id);
        // The newer backups may all have been deleted by hand.
        let start = backups.iter().position(is_continuous).unwrap_or(0);
        Some(Self {
            continuous_from: (*backups.get(start)?).clone(),
            long_term: backups[..start].iter().copied().cloned().collect(),
        })
    }

    /// Splits sorted records into those that no backup needs and the others.
    pub(super) fn split(&self, records: &[RecordName]) -> (Vec<RecordName>, Vec<RecordName>) {
        let range_of = |backup| first_needed(records, backup)..=last_needed(records, backup);
        let mut needed: Vec<_> = self.long_term.iter().map(range_of).collect();
        needed.push(first_needed(records, &self.continuous_from)..=records.len());
        let (mut old, mut kept) = (Vec::new(), Vec::new());
        for (index, name) in records.iter().enumerate() {
            match needed.iter().any(|range| range.contains(&index)) {
                true => kept.push(*name),
                false => old.push(*name),
            }
        }
        (old, kept)
    }
}

fn first_needed(records: &[RecordName], backup: &Manifest) -> usize {
    let end = RestorePoint {
        lsn: backup.end_lsn,
        time: Some(backup.ended_at),
    };
    obsolete(records, backup.timeline, end)
}

/// Returns the index of the first record after a backup, which shows that no change is missing.
fn last_needed(records: &[RecordName], backup: &Manifest) -> usize {
    let is_later = |name: &RecordName| match backup.has_database() {
        true => (name.timeline, name.position.lsn) > (backup.timeline, backup.last_segment().end()),
        false => (name.timeline, name.position.time) > (backup.timeline, backup.ended_at),
    };
    records.iter().position(is_later).unwrap_or(records.len())
}

#[cfg(test)]
mod tests {
    use super::super::record::Position;
    use super::super::selection::select;
    use super::*;
    use crate::plan::tests::{at, backup, lsn};
    use crate::wal::History;

    #[test]
    fn a_long_term_backup_keeps_only_the_records_that_its_restore_selects() {
        let record = |number: u64| RecordName {
            timeline: 1,
            number,
            is_full: number.is_multiple_of(5),
            position: Position {
                lsn: lsn(number, 0),
                time: at(number.cast_signed()),
            },
        };
        let records: Vec<RecordName> = (0..30).map(record).collect();
        let inventory = Inventory {
            backups: [backup("monthly", 1, 7, 8), backup("recent", 1, 26, 27)].into(),
            long_term: ["monthly".to_owned()].into(),
            ..Inventory::default()
        };
        let (old, kept) = KeptBackups::of(&inventory).unwrap().split(&records);
        let numbers: Vec<u64> = kept.iter().map(|name| name.number).collect();
        assert_eq!(numbers, [5, 6, 7, 8, 9, 25, 26, 27, 28, 29]);
        assert_eq!(old.len(), 20);

        let end = RestorePoint {
            lsn: inventory.backups["monthly"].last_segment().end(),
            time: None,
        };
        let history = History::parse(1, "");
        assert_eq!(select(&kept, &history, end), select(&records, &history, end));
    }
}
