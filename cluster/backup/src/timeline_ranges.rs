//! Finds the timeline that was current at a given time. This module does no I/O.

use conclave_cluster_state::database::Lsn;
use jiff::Timestamp;

use crate::BackupError;
use crate::plan::Inventory;

/// The first and the last time at which a primary is known to have used a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimelineRange {
    pub from: Timestamp,
    pub until: Timestamp,
}

impl Inventory {
    /// Returns the timeline that a restore to `time` must follow, or `None` if no known range begins before that time.
    ///
    /// # Errors
    /// Fails if two clusters were running at that time, as an original and its copy do before a claim.
    pub(crate) fn timeline_at(&self, time: Timestamp) -> Result<Option<u32>, BackupError> {
        let mut begun = self.ranges.iter().filter(|(_, range)| range.from <= time);
        let Some((&current, _)) = begun.next_back() else {
            return Ok(None);
        };
        for (&other, range) in begun {
            // The clocks of two nodes can make the ranges around a failover overlap.
            if time < range.until && !self.continuations(other).any(|timeline| timeline == current) {
                return Err(BackupError::Other(format!(
                    "timelines {other} and {current} were both in use at {time}: choose one with --timeline. \
                     `conclave backup list` shows their ranges"
                )));
            }
        }
        // After a failover, only the next timeline has the last segment of this one.
        let archived = self
            .continuations(current)
            .filter(|timeline| self.wal_end(*timeline).is_some());
        Ok(Some(archived.last().unwrap_or(current)))
    }

    /// Returns the earlier timelines that end with archived WAL that `timeline` lacks, as a restore leaves them.
    pub(crate) fn abandoned_before(&self, timeline: u32) -> Vec<u32> {
        let has_wal = |candidate| self.wal_end(candidate).is_some();
        let ancestors = self.history(timeline).ancestors;
        let is_followed = |candidate| candidate == timeline || ancestors.iter().any(|(id, _)| *id == candidate);
        let is_continued = |earlier| {
            self.continuations(earlier)
                .any(|later| is_followed(later) || has_wal(later))
        };
        (1..timeline)
            .filter(|earlier| has_wal(*earlier) && !is_continued(*earlier))
            .collect()
    }

    /// Returns the chain of later timelines that abandon none of the archived WAL of their parents.
    fn continuations(&self, timeline: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(self.continuation(timeline), |timeline| self.continuation(*timeline))
    }

    fn continuation(&self, parent: u32) -> Option<u32> {
        let wal_end = self.wal_end(parent);
        let mut children = Vec::new();
        for (&child, history) in self.histories.range(parent + 1..) {
            if let Some(&(ancestor, fork)) = history.ancestors.last()
                && ancestor == parent
                && Some(fork) >= wal_end
            {
                children.push((fork, child));
            }
        }
        children.into_iter().max().map(|(_, child)| child)
    }

    fn wal_end(&self, timeline: u32) -> Option<Lsn> {
        let last = self.segments.iter().rfind(|segment| segment.timeline == timeline)?;
        Some(last.end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Target;
    use crate::plan::tests::{at, backup, lsn, segments};
    use crate::wal::History;

    fn range(from: i64, until: i64) -> TimelineRange {
        TimelineRange {
            from: at(from),
            until: at(until),
        }
    }

    /// A failover began timeline 2. Timelines 3 and 4 are restores to the middle and to the end of timeline 1.
    fn inventory() -> Inventory {
        let child = |timeline, fork: Lsn| (timeline, History::parse(timeline, &format!("1\t{fork}\treason\n")));
        Inventory {
            backups: [backup("a", 1, 2, 10), backup("b", 1, 5, 60)].into(),
            segments: segments(&[(1, 1..7), (2, 7..9), (3, 3..5), (4, 7..8)]),
            histories: [child(2, lsn(7, 900)), child(3, lsn(3, 50)), child(4, lsn(7, 50))].into(),
            ranges: [
                (1, range(0, 101)),
                (2, range(99, 200)),
                (3, range(300, 400)),
                (4, range(500, 600)),
            ]
            .into(),
            ..Inventory::default()
        }
    }

    #[test]
    fn a_time_selects_the_timeline_that_was_current_then() {
        let expected = [
            (20, "a", 2),
            (70, "b", 2),
            (100, "b", 2),
            (250, "b", 2),
            (350, "a", 3),
            (550, "b", 4),
        ];
        for (second, backup, timeline) in expected {
            let plan = inventory().plan(Target::Time(at(second)), None, None).unwrap();
            assert_eq!(
                (plan.backup.as_str(), plan.timeline),
                (backup, timeline),
                "second {second}"
            );
        }
    }

    #[test]
    fn a_restore_abandons_a_timeline_and_a_failover_does_not() {
        assert!(inventory().abandoned_before(2).is_empty());
        assert_eq!(inventory().abandoned_before(3), [2]);
        assert_eq!(inventory().abandoned_before(4), [2, 3]);
    }

    #[test]
    fn a_time_at_which_two_clusters_were_running_needs_a_timeline() {
        let mut inventory = inventory();
        inventory.ranges.insert(3, range(150, 400));
        let error = inventory.plan(Target::Time(at(170)), None, None).unwrap_err();
        assert!(error.to_string().contains("timelines 2 and 3"), "{error}");
        assert_eq!(
            inventory.plan(Target::Time(at(170)), None, Some(3)).unwrap().timeline,
            3
        );
    }
}
