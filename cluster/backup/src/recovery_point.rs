//! Decides up to which instant everything can be restored. This module does no I/O.

use conclave_cluster_state::backup::RecoveryPoint;
use conclave_cluster_state::database::Lsn;

use crate::Manifest;
use crate::plan::Inventory;
use crate::state::ExactTimes;
use crate::wal::History;

/// The maximum number of candidates. More accumulate only while nothing is archived.
const MAX_CANDIDATES: usize = 4096;

/// What the target holds of the primary's history.
pub(crate) struct Coverage<'a> {
    /// All backups, and the segments from the start of the newest on.
    pub(crate) inventory: &'a Inventory,
    pub(crate) history: &'a History,
    /// The end of the WAL that was archived before the target was listed.
    pub(crate) wal_until: Lsn,
    /// The position up to which the files and keys are completely archived.
    pub(crate) state_until: Lsn,
    /// A restore to another time could give much later files and keys, and bring back deleted ones.
    pub(crate) state_times: &'a ExactTimes,
}

impl Coverage<'_> {
    /// Returns the backups from which the primary's history can be restored, oldest first.
    fn backups(&self) -> Vec<&Manifest> {
        let mut backups = self.inventory.oldest_first();
        backups.retain(|backup| self.history.contains(backup.timeline, backup.end_lsn));
        backups
    }

    /// Returns the end of the WAL that follows a backup without a gap.
    fn contiguous_until(&self, backup: &Manifest) -> Lsn {
        self.inventory.restorable_until(backup, self.history)
    }

    /// Describes the first segments that are missing after the newest backup.
    pub(crate) fn gap(&self) -> Option<String> {
        let Some(backup) = self.backups().pop() else {
            let has_backups = !self.inventory.backups.is_empty();
            return has_backups.then(|| format!("from the backups to timeline {}", self.history.timeline));
        };
        let size = backup.segment_size;
        let is_missing = |number: &u64| !self.inventory.segments.contains(&self.history.segment(*number, size));
        let numbers = size.number_at(backup.start_lsn)..size.number_at(self.wal_until);
        let mut missing = numbers.skip_while(|number| !is_missing(number)).take_while(is_missing);
        let first = missing.next()?;
        let name = |number| self.history.segment(number, size).name();
        Some(format!("{} to {}", name(first), name(missing.last().unwrap_or(first))))
    }

    fn reaches(&self, point: RecoveryPoint) -> bool {
        let follows = |backup: &Manifest| backup.ended_at <= point.time && point.lsn <= self.contiguous_until(backup);
        let has_state = self.state_times.contains(point.time) && point.lsn <= self.state_until;
        has_state && self.backups().pop().is_some_and(follows)
    }

    /// Returns whether a point that was reached earlier still is. Its files were archived then.
    fn still_reaches(&self, point: RecoveryPoint) -> bool {
        let mut backups = self.backups();
        let Some(newest) = backups.pop() else { return false };
        if newest.ended_at <= point.time {
            return point.lsn <= self.contiguous_until(newest);
        }
        // The WAL before the newest backup is not listed. Pruning removes it only after the backups that need it.
        backups.retain(|backup| !self.inventory.long_term.contains(&backup.id));
        backups.iter().any(|backup| backup.ended_at <= point.time)
    }
}

/// The instants that become restorable as the archive advances, oldest first.
#[derive(Default)]
pub(crate) struct Candidates(Vec<RecoveryPoint>);

impl Candidates {
    pub(crate) fn push(&mut self, point: RecoveryPoint) {
        if self.0.len() >= MAX_CANDIDATES {
            self.0 = self.0.iter().copied().step_by(2).collect();
        }
        self.0.push(point);
    }

    /// Returns the latest point that can be restored, which may be the `previous` one.
    pub(crate) fn latest(&mut self, coverage: &Coverage<'_>, previous: Option<RecoveryPoint>) -> Option<RecoveryPoint> {
        let archived = self.0.partition_point(|point| point.lsn <= coverage.wal_until);
        match self.0[..archived].iter().rposition(|point| coverage.reaches(*point)) {
            Some(index) => {
                self.0.drain(..index);
                self.0.first().copied()
            }
            None => previous.filter(|point| coverage.still_reaches(*point)),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::plan::Target;
    use crate::plan::tests::{SIZE, at, backup, lsn};
    use crate::wal::Segment;

    /// The clock advances by ten seconds with each segment.
    fn point(segment: u64) -> RecoveryPoint {
        let time = at(segment.cast_signed() * 10 + 5);
        let lsn = lsn(segment, 500);
        RecoveryPoint { time, lsn }
    }

    proptest! {
        #[test]
        fn the_recovery_point_is_the_latest_that_a_restore_can_plan(
            backups in prop::collection::btree_set(1..20u64, 0..3),
            lost in prop::collection::btree_set(1..20u64, 0..3),
            wal_until in 1..22u64,
            state_until in 1..22u64,
            first_sample in 0..22u64,
        ) {
            let history = History::parse(2, &format!("1\t{}\tpromoted\n", lsn(8, 9)));
            let manifest = |number: &u64| {
                let Segment { timeline, .. } = history.segment(*number, SIZE);
                backup(&number.to_string(), timeline, *number, number.cast_signed() * 10 + 1)
            };
            let stored = (1..wal_until).filter(|number| !lost.contains(number));
            let inventory = Inventory {
                backups: backups.iter().map(manifest).collect(),
                segments: stored.map(|number| history.segment(number, SIZE)).collect(),
                histories: [(2, history.clone())].into(),
                ..Inventory::default()
            };
            let coverage = Coverage {
                inventory: &inventory,
                history: &history,
                wal_until: lsn(wal_until, 0),
                state_until: lsn(state_until, 0),
                state_times: &ExactTimes::since(point(first_sample).time),
            };
            let mut candidates = Candidates::default();
            (1..22).for_each(|number| candidates.push(point(number)));

            let first = backups.last().copied().unwrap_or(u64::MAX);
            let expected = (first..wal_until.min(state_until)).take_while(|number| !lost.contains(number)).last();
            let expected = expected.filter(|number| *number >= first_sample);
            let latest = candidates.latest(&coverage, None);
            prop_assert_eq!(latest, expected.map(point));
            prop_assert_eq!(coverage.gap().is_some(), lost.iter().any(|number| (first..wal_until).contains(number)));
            if let Some(latest) = latest {
                let plan = inventory.plan(Target::Time(latest.time), None, None).unwrap();
                prop_assert!(plan.until >= latest.lsn);
                prop_assert_eq!(Candidates::default().latest(&coverage, Some(latest)), Some(latest));
            }
        }
    }

    #[test]
    fn a_point_is_withdrawn_with_its_backup_or_its_wal() {
        let history = History::parse(1, "");
        let previous_with = |backups: &[u64], segments: std::ops::Range<u64>| {
            let manifest = |number: &u64| backup(&number.to_string(), 1, *number, number.cast_signed() * 10 + 1);
            let inventory = Inventory {
                backups: backups.iter().map(manifest).collect(),
                segments: segments.map(|number| history.segment(number, SIZE)).collect(),
                ..Inventory::default()
            };
            let coverage = Coverage {
                inventory: &inventory,
                history: &history,
                wal_until: lsn(7, 0),
                state_until: Lsn(0),
                state_times: &ExactTimes::since(point(6).time),
            };
            Candidates::default().latest(&coverage, Some(point(5)))
        };
        assert_eq!(previous_with(&[2], 2..7), Some(point(5)));
        assert_eq!(previous_with(&[2, 6], 6..7), Some(point(5)));
        assert_eq!(previous_with(&[6], 6..7), None);
        assert_eq!(previous_with(&[2], 3..7), None);
    }
}
