//! Finds the history that a target has and its owner lacks, as after a recovery or a reverted disk. This module does no
//! I/O.
//!
//! A restore follows the highest timeline in the target, and an object's name must stand for one content. A primary
//! that would break either rule claims the target again, which moves it above all timelines (see `takeover`).

use conclave_cluster_state::database::Lsn;

use crate::RepositoryContents;
use crate::wal::History;

/// A primary's WAL, beside the listing of its target.
pub(crate) struct Divergence<'a> {
    pub(crate) history: &'a History,
    /// The end of the WAL, read after the listing.
    pub(crate) flushed: Lsn,
    pub(crate) contents: &'a RepositoryContents,
}

impl Divergence<'_> {
    /// Returns the timeline and the end of each segment and backup.
    fn archived_positions(&self) -> impl Iterator<Item = (u32, Lsn)> {
        let inventory = &self.contents.inventory;
        let segments = inventory
            .segments
            .iter()
            .map(|segment| (segment.timeline, segment.end()));
        let backups = inventory
            .backups
            .values()
            .map(|backup| (backup.timeline, backup.end_lsn));
        segments.chain(backups)
    }

    /// Returns whether the target continues beyond this primary, on its own timeline or on a higher one.
    pub(crate) fn is_target_ahead(&self) -> bool {
        let own_end = (self.history.timeline, self.flushed);
        let has_later_timeline = self.contents.highest_timeline() > self.history.timeline;
        has_later_timeline || self.archived_positions().any(|position| position > own_end)
    }

    /// Returns the highest earlier timeline with archived writes that this primary has abandoned. The cluster needs a
    /// backup above it, so that pruning by age never prefers those writes.
    pub(crate) fn last_abandoned_timeline(&self) -> Option<u32> {
        let positions = self.archived_positions();
        let abandoned = positions.filter(|(timeline, end)| !self.history.contains(*timeline, *end));
        abandoned.map(|(timeline, _)| timeline).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::{backup, lsn, segments};

    /// Judges a primary on timeline 3, which left timeline 1 in segment 6, and is now writing segment 9.
    fn judge(change: impl FnOnce(&mut RepositoryContents)) -> (bool, Option<u32>) {
        let mut contents = RepositoryContents::default();
        contents.inventory.segments = segments(&[(1, 1..6), (3, 6..9)]);
        contents.inventory.backups = [backup("a", 1, 2, 100), backup("b", 3, 9, 200)].into();
        contents.stored_histories = [3].into();
        change(&mut contents);
        let divergence = Divergence {
            history: &History::parse(3, &format!("1\t{}\tpromoted\n", lsn(6, 99))),
            flushed: lsn(9, 500),
            contents: &contents,
        };
        (divergence.is_target_ahead(), divergence.last_abandoned_timeline())
    }

    fn with_segment(timeline: u32, number: u64) -> (bool, Option<u32>) {
        let added = segments(&[(timeline, number..number + 1)]);
        judge(|contents| contents.inventory.segments.extend(added))
    }

    fn with_backup(timeline: u32, segment: u64) -> (bool, Option<u32>) {
        judge(|contents| contents.inventory.backups.extend([backup("c", timeline, segment, 300)]))
    }

    #[test]
    fn a_primary_continues_its_own_archive() {
        assert_eq!(judge(|_| {}), (false, None));
        assert_eq!(
            judge(|contents| *contents = RepositoryContents::default()),
            (false, None)
        );
    }

    #[test]
    fn every_kind_of_later_history_puts_the_target_ahead() {
        assert!(judge(|contents| contents.stored_histories.extend([4])).0);
        for (timeline, number) in [(4, 1), (3, 10)] {
            assert!(with_segment(timeline, number).0, "{timeline} {number}");
            assert!(with_backup(timeline, number).0, "{timeline} {number}");
        }
        assert!(with_segment(3, 9).0, "the primary has not completed this segment");
    }

    #[test]
    fn writes_on_lower_timelines_are_only_abandoned() {
        assert_eq!(with_segment(1, 6), (false, Some(1)));
        assert_eq!(with_segment(2, 40), (false, Some(2)));
        assert_eq!(with_backup(1, 40), (false, Some(1)));
    }
}
