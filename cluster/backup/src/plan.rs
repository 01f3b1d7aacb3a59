//! Decides what to restore from, what to archive next and what to prune. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use conclave_cluster_state::database::Lsn;

use crate::manifest::Manifest;
use crate::wal::{History, Segment};
use crate::{BackupError, TimelineRange};

/// The recovery target of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// Everything in the archive.
    Latest,
    /// The commits up to this time, by the primary's clock.
    Time(jiff::Timestamp),
    /// The commits up to this position.
    Lsn(Lsn),
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Latest => f.write_str("the latest point"),
            Self::Time(time) => write!(f, "the time {time}"),
            Self::Lsn(lsn) => write!(f, "position {lsn}"),
        }
    }
}

/// The usable backups and archived WAL of one database.
#[derive(Debug, Clone, Default)]
pub struct Inventory {
    /// Complete backups by ID. An ID comes from a clock, so only [`Self::oldest_first`] gives their order.
    pub backups: BTreeMap<String, Manifest>,
    /// The IDs of the backups that are kept without the WAL and the files that followed them.
    pub long_term: BTreeSet<String>,
    /// The archived segments.
    pub segments: BTreeSet<Segment>,
    /// The histories of all timelines that have one.
    pub histories: BTreeMap<u32, History>,
    /// The periods in which the timelines were in use.
    pub ranges: BTreeMap<u32, TimelineRange>,
}

/// The backup, timeline and WAL segments to use for a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorePlan {
    /// ID of the base backup to start from.
    pub backup: String,
    /// The recovery target timeline.
    pub timeline: u32,
    /// The archived segments that recovery needs.
    pub segments: Vec<Segment>,
    /// End of the available WAL.
    pub until: Lsn,
    /// The segment that is missing at `until`, if the archive continues after it.
    pub gap: Option<Segment>,
    /// Whether the restore ends with its long-term backup.
    pub is_long_term: bool,
    /// The highest timeline ID ever used.
    pub last_timeline: u32,
}

impl Inventory {
    /// Returns the backups in the order in which they were created. That follows from the WAL, so a clock that was
    /// wrong does not affect it.
    pub fn oldest_first(&self) -> Vec<&Manifest> {
        let mut backups: Vec<&Manifest> = self.backups.values().collect();
        backups.sort_by_key(|backup| (backup.timeline, backup.start_lsn));
        backups
    }

    /// Returns the newest timeline, which has the highest ID.
    pub fn last_timeline(&self) -> u32 {
        let histories = self.histories.keys().copied().max();
        let segments = self.segments.iter().map(|segment| segment.timeline).max();
        let backups = self.backups.values().map(|backup| backup.timeline).max();
        histories.max(segments).max(backups).unwrap_or(1)
    }

    /// Like [`Self::last_timeline`], but also counts a timeline of which only files are archived.
    pub(crate) fn highest_used_timeline(&self) -> u32 {
        self.ranges.keys().copied().fold(self.last_timeline(), u32::max)
    }

    /// Returns a timeline with its ancestors. The first timeline has no history file.
    pub fn history(&self, timeline: u32) -> History {
        self.histories
            .get(&timeline)
            .cloned()
            .unwrap_or_else(|| History::parse(timeline, ""))
    }

    /// Returns the newest timeline that contains a backup, and the position up to which its WAL is archived without a
    /// gap.
    pub fn wal_coverage(&self, backup: &Manifest) -> (u32, Lsn) {
        let history = self.newest_timeline_for(backup);
        (history.timeline, self.restorable_until(backup, &history))
    }

    /// Returns the position up to which a backup can be restored along a timeline.
    pub(crate) fn restorable_until(&self, backup: &Manifest, history: &History) -> Lsn {
        let run = history.last_contiguous(&self.segments, backup.first_segment().number);
        run.map_or(backup.end_lsn, |last| last.end().max(backup.end_lsn))
    }

    /// Returns the timeline that a restore follows by default: the newest, or an ancestor with the same WAL up to the
    /// target.
    ///
    /// The ancestor is needed when the target is just before a fork and the new timeline's first segment is not
    /// archived.
    fn timeline_for_target(&self, backup: &Manifest, target: Target) -> History {
        let newest = self.newest_timeline_for(backup);
        let lsn = match target {
            Target::Latest => return newest,
            Target::Time(_) => return self.archived_part(newest, backup),
            Target::Lsn(lsn) => lsn,
        };
        let sharing = newest.ancestors.iter().rev().filter(|(_, fork)| lsn < *fork);
        let mut candidates =
            std::iter::once(newest.clone()).chain(sharing.map(|(timeline, _)| self.history(*timeline)));
        let found = candidates.find(|history| {
            history.contains(backup.timeline, backup.end_lsn) && lsn <= self.restorable_until(backup, history)
        });
        found.unwrap_or_else(|| newest.clone())
    }

    /// Returns a timeline, or its nearest ancestor with archived WAL if the timeline itself has none yet.
    fn archived_part(&self, history: History, backup: &Manifest) -> History {
        let has_wal = |timeline: &u32| self.segments.iter().any(|segment| segment.timeline == *timeline);
        let ancestors = history.ancestors.iter().rev().map(|(timeline, _)| *timeline);
        let mut timelines = std::iter::once(history.timeline).chain(ancestors);
        match timelines.find(has_wal).filter(|timeline| *timeline >= backup.timeline) {
            Some(timeline) => self.history(timeline),
            None => history,
        }
    }

    /// Returns the newest of the eligible backups, and prefers one that `timeline`, by default the newest,
    /// descends from. A later one may be on a timeline that a restore has abandoned.
    fn default_backup(&self, timeline: Option<u32>, is_eligible: impl Fn(&&Manifest) -> bool) -> Option<&Manifest> {
        let current = self.history(timeline.unwrap_or_else(|| self.last_timeline()));
        let eligible = self.oldest_first().into_iter().filter(is_eligible);
        eligible.max_by_key(|backup| current.contains(backup.timeline, backup.end_lsn))
    }

    /// Returns the backup from which the latest state would be restored.
    pub(crate) fn current_backup(&self) -> Option<&Manifest> {
        self.default_backup(None, |_| true)
    }

    /// Returns the newest timeline that descends from a backup.
    fn newest_timeline_for(&self, backup: &Manifest) -> History {
        let newest = self
            .histories
            .values()
            .rev()
            .find(|history| history.contains(backup.timeline, backup.end_lsn));
        newest.cloned().unwrap_or_else(|| self.history(backup.timeline))
    }

    /// Plans a restore to `target`. By default it uses the latest backup that completed before the target, and the
    /// timeline that was current at the target time, or else the newest one.
    /// `backup` and `timeline` override these choices.
    ///
    /// # Errors
    /// Fails if no backup is suitable or required WAL is missing.
    pub fn plan(
        &self,
        target: Target,
        backup: Option<&str>,
        timeline: Option<u32>,
    ) -> Result<RestorePlan, BackupError> {
        if let Some(unknown) = timeline.filter(|timeline| !(1..=self.highest_used_timeline()).contains(timeline)) {
            return Err(BackupError::Other(format!(
                "the target has no timeline {unknown}: `conclave backup list` shows the available timelines"
            )));
        }
        let timeline = match (timeline, target) {
            (None, Target::Time(time)) => self.timeline_at(time)?,
            (requested, _) => requested,
        };
        let before = |backup: &&Manifest| match target {
            Target::Latest => true,
            Target::Time(time) => backup.ended_at <= time,
            Target::Lsn(lsn) => backup.end_lsn <= lsn,
        };
        let on_timeline = |backup: &&Manifest| {
            timeline.is_none_or(|timeline| self.history(timeline).contains(backup.timeline, backup.end_lsn))
        };
        let fail = |reason: String| Err(BackupError::Other(reason));
        // Another timeline may descend from such a backup, because it was restored before.
        let is_long_term =
            target == Target::Latest && timeline.is_none() && backup.is_some_and(|id| self.long_term.contains(id));
        let backup = match backup {
            Some(id) => {
                let Some(backup) = self.backups.get(id) else {
                    return fail(format!(
                        "there is no complete backup {id}: `conclave backup list` shows the available backups"
                    ));
                };
                if !before(&backup) {
                    return fail(format!(
                        "backup {id} was complete at {} ({}), which is after {target}: choose an earlier one",
                        backup.ended_at, backup.end_lsn
                    ));
                }
                if !on_timeline(&backup) {
                    return fail(format!("backup {id} is not part of the requested timeline"));
                }
                backup
            }
            None => match self.default_backup(timeline, |backup| before(backup) && on_timeline(backup)) {
                Some(backup) => backup,
                None if self.backups.is_empty() => {
                    return fail("there is no complete backup: create one with `conclave backup create`".to_owned());
                }
                None => {
                    return fail(format!(
                        "no backup was completed before {target}: `conclave backup list` shows the available backups"
                    ));
                }
            },
        };
        let timeline = timeline.or(is_long_term.then_some(backup.timeline));
        let history = timeline.map_or_else(
            || self.timeline_for_target(backup, target),
            |timeline| self.history(timeline),
        );
        let size = backup.segment_size;
        let first = backup.first_segment().number;
        let run = history.last_contiguous(&self.segments, first);
        let until = self.restorable_until(backup, &history);
        // WAL after a gap is unusable. Only recovery can tell whether a time is before the gap.
        let has_gap = !is_long_term && history.last_of(&self.segments).is_some_and(|last| last.end() > until);
        let is_pruned = self.long_term.contains(&backup.id) && until <= backup.last_segment().end();
        if is_pruned && matches!(target, Target::Time(_)) {
            return fail(format!(
                "only long-term backups remain from around {target}. The nearest earlier one is from {:.0}: to restore \
                 it, use `--backup {}` instead of --to-time",
                backup.ended_at, backup.id
            ));
        }
        let is_missing = match target {
            Target::Latest => has_gap,
            Target::Time(_) => false,
            Target::Lsn(lsn) => lsn > until,
        };
        let first_missing = history.segment(size.number_at(until), size);
        if is_missing {
            return Err(BackupError::MissingWal {
                from: until,
                segment: first_missing.name(),
                wanted: target.to_string(),
            });
        }
        let last = match target {
            Target::Lsn(lsn) => run.map(|run| run.number.min(size.number_at(lsn))),
            _ => run.map(|run| run.number),
        };
        Ok(RestorePlan {
            backup: backup.id.clone(),
            timeline: history.timeline,
            segments: last.map_or_else(Vec::new, |last| {
                (first..=last).map(|number| history.segment(number, size)).collect()
            }),
            until,
            gap: has_gap.then_some(first_missing),
            is_long_term,
            last_timeline: self.highest_used_timeline(),
        })
    }

    /// Returns what can be removed if the newest `keep` backups are retained: the IDs of the other backups, and the
    /// segments before the start of every retained backup. Recovery only moves forward, on any timeline.
    pub fn expired(&self, keep: usize) -> (Vec<String>, Vec<Segment>) {
        let mut old = self.oldest_first();
        let mut kept = old.split_off(old.len().saturating_sub(keep));
        // After a restore to an earlier time, the newest backups are on an abandoned timeline.
        let current = self.current_backup().filter(|_| keep > 0);
        kept.extend(old.extract_if(.., |backup| Some(*backup) == current));
        let old: Vec<String> = old.iter().map(|backup| backup.id.clone()).collect();
        let Some(needed) = kept.iter().map(|backup| backup.first_segment().number).min() else {
            return (old, Vec::new());
        };
        let first_timeline = kept.iter().map(|backup| backup.timeline).min().unwrap_or(0);
        let is_expired = |segment: &&Segment| segment.number < needed || segment.timeline < first_timeline;
        let segments = self.segments.iter().filter(is_expired);
        (old, segments.copied().collect())
    }
}

/// The next segment for the primary to archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NextSegment {
    pub(crate) segment: Segment,
    /// First and last number of the segments that are neither archived nor in `pg_wal` any more. The archive has a gap
    /// there.
    pub(crate) lost: Option<(u64, u64)>,
}

/// Returns the next complete segment of the primary's WAL that is not archived.
///
/// `present` lists the segments in `pg_wal`, including recycled files whose number the WAL has not reached yet.
/// `flushed` is the end of the WAL.
pub(crate) fn next_segment(
    history: &History,
    archived: Option<Segment>,
    present: &BTreeSet<Segment>,
    flushed: Lsn,
) -> Option<NextSegment> {
    let is_complete_in_history =
        |segment: &&Segment| history.segment(segment.number, segment.size) == **segment && segment.end() <= flushed;
    let expected = archived.map(|last| last.number + 1);
    let segment = present
        .iter()
        .filter(is_complete_in_history)
        .find(|segment| expected.is_none_or(|expected| segment.number >= expected))?;
    let lost = expected
        .filter(|expected| *expected < segment.number)
        .map(|expected| (expected, segment.number - 1));
    Some(NextSegment {
        segment: *segment,
        lost,
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::manifest::VERSION;
    use crate::wal::SegmentSize;

    pub(crate) const SIZE: SegmentSize = SegmentSize::SMALL;

    pub(crate) fn at(second: i64) -> jiff::Timestamp {
        jiff::Timestamp::from_second(second).unwrap()
    }

    pub(crate) fn lsn(segment: u64, offset: u64) -> Lsn {
        Lsn(segment * SIZE.bytes() + offset)
    }

    pub(crate) fn backup(id: &str, timeline: u32, segment: u64, ended: i64) -> (String, Manifest) {
        let manifest = Manifest {
            version: VERSION,
            id: id.into(),
            system_id: "7".into(),
            cluster_id: "c".into(),
            made_by: "node1".into(),
            postgres_version: "15".into(),
            began_at: at(ended - 1),
            ended_at: at(ended),
            timeline,
            start_lsn: lsn(segment, 40),
            end_lsn: lsn(segment, 400),
            segment_size: SIZE,
            bytes: 1,
            parts: Vec::new(),
        };
        (id.into(), manifest)
    }

    fn segment(timeline: u32, number: u64) -> Segment {
        Segment::containing(timeline, lsn(number, 0), SIZE)
    }

    pub(crate) fn segments(runs: &[(u32, std::ops::Range<u64>)]) -> BTreeSet<Segment> {
        let of = |(timeline, numbers): &(u32, std::ops::Range<u64>)| {
            let timeline = *timeline;
            numbers.clone().map(move |number| segment(timeline, number))
        };
        runs.iter().flat_map(of).collect()
    }

    /// Timeline 3 forked from timeline 1 in the middle of segment 6.
    fn inventory() -> Inventory {
        let text = format!("1\t{}\tpromoted\n", lsn(6, 99));
        Inventory {
            backups: BTreeMap::from([backup("a", 1, 2, 100), backup("b", 1, 4, 200), backup("c", 3, 8, 300)]),
            segments: segments(&[(1, 1..7), (3, 6..11)]),
            histories: BTreeMap::from([(3, History::parse(3, &text))]),
            ..Inventory::default()
        }
    }

    #[test]
    fn plan_uses_latest_backup_before_target() {
        let inventory = inventory();
        let plan = |target| inventory.plan(target, None, None).unwrap();
        let latest = plan(Target::Latest);
        assert_eq!((latest.backup.as_str(), latest.timeline), ("c", 3));
        assert_eq!(latest.until, lsn(11, 0));
        let earlier = plan(Target::Time(at(250)));
        assert_eq!((earlier.backup.as_str(), earlier.timeline), ("b", 3));
        let timelines: Vec<u32> = earlier.segments.iter().map(|segment| segment.timeline).collect();
        assert_eq!(timelines, [1, 1, 3, 3, 3, 3, 3], "segments 4 and 5, then 6 to 10");
        let early = plan(Target::Lsn(lsn(3, 7)));
        assert_eq!(early.backup, "a");
        assert_eq!(early.segments, Vec::from_iter(segments(&[(1, 2..4)])));
        assert_eq!(early.last_timeline, 3);
    }

    #[test]
    fn abandoned_timeline_can_be_restored() {
        let plan = inventory().plan(Target::Latest, None, Some(1)).unwrap();
        assert_eq!((plan.backup.as_str(), plan.timeline, plan.until), ("b", 1, lsn(7, 0)));
        let error = inventory().plan(Target::Latest, Some("c"), Some(1)).unwrap_err();
        assert!(
            error.to_string().contains("not part of the requested timeline"),
            "{error}"
        );
    }

    #[test]
    fn a_point_before_a_fork_needs_no_wal_of_the_new_timeline() {
        let mut inventory = inventory();
        inventory.backups.remove("c");
        inventory.segments = segments(&[(1, 1..7)]);
        let plan = inventory.plan(Target::Lsn(lsn(6, 98)), None, None).unwrap();
        assert_eq!((plan.timeline, plan.last_timeline), (1, 3));
        assert_eq!(plan.segments, Vec::from_iter(segments(&[(1, 4..7)])));
        let abandoned = inventory.plan(Target::Lsn(lsn(6, 100)), None, None);
        assert!(matches!(abandoned, Err(BackupError::MissingWal { .. })));
    }

    #[test]
    fn a_later_backup_on_an_abandoned_timeline_is_not_the_default() {
        let inventory = Inventory {
            backups: [backup("a", 1, 2, 100), backup("b", 1, 6, 200)].into(),
            segments: segments(&[(1, 1..8), (2, 4..6)]),
            histories: [(2, History::parse(2, &format!("1\t{}\trestored\n", lsn(4, 9))))].into(),
            ..Inventory::default()
        };
        let plan = inventory.plan(Target::Latest, None, None).unwrap();
        assert_eq!((plan.backup.as_str(), plan.timeline), ("a", 2));
        assert_eq!(inventory.plan(Target::Latest, None, Some(1)).unwrap().backup, "b");
    }

    #[test]
    fn a_time_needs_no_wal_after_a_gap_or_of_a_timeline_that_has_none() {
        let mut inventory = inventory();
        inventory.segments.remove(&segment(3, 9));
        let plan = inventory.plan(Target::Time(at(301)), None, None).unwrap();
        assert_eq!((plan.until, plan.gap.unwrap().number), (lsn(9, 0), 9));
        inventory.segments = segments(&[(1, 1..7)]);
        let plan = inventory.plan(Target::Time(at(201)), None, None).unwrap();
        assert_eq!((plan.timeline, plan.until), (1, lsn(7, 0)));
    }

    #[test]
    fn unreachable_target_error_names_an_alternative() {
        let mut inventory = inventory();
        let none = inventory.plan(Target::Time(at(50)), None, None).unwrap_err();
        assert!(none.to_string().contains("no backup was completed before"), "{none}");
        let unknown = inventory.plan(Target::Latest, None, Some(99)).unwrap_err();
        assert!(unknown.to_string().contains("no timeline 99"), "{unknown}");
        inventory.segments.remove(&segment(3, 9));
        let gap = inventory.plan(Target::Latest, None, None).unwrap_err();
        assert!(gap.to_string().contains("--to-lsn 0/900000"), "{gap}");
        assert!(inventory.plan(Target::Lsn(lsn(9, 0)), None, None).is_ok());
        assert!(inventory.plan(Target::Lsn(lsn(9, 1)), None, None).is_err());
        // A backup can be restored without archived WAL.
        inventory.segments.clear();
        let alone = inventory.plan(Target::Latest, Some("a"), None).unwrap();
        assert_eq!((alone.segments.len(), alone.until), (0, lsn(2, 400)));
    }

    #[test]
    fn a_backup_that_is_dated_in_the_future_is_not_the_newest() {
        let inventory = Inventory {
            backups: [backup("1", 1, 2, 10), backup("9", 1, 3, 9000), backup("2", 1, 4, 20)].into(),
            ..Inventory::default()
        };
        assert_eq!(inventory.expired(1).0, ["1", "9"]);
        assert_eq!(inventory.plan(Target::Latest, None, None).unwrap().backup, "2");
    }

    #[test]
    fn retention_keeps_wal_needed_by_retained_backups() {
        let inventory = inventory();
        let (old, segments) = inventory.expired(2);
        assert_eq!(old, ["a"]);
        assert_eq!(
            segments.iter().map(|segment| segment.number).collect::<Vec<_>>(),
            [1, 2, 3]
        );
        assert_eq!(inventory.expired(3).0.len(), 0);
        assert_eq!(inventory.expired(3).1.len(), 1, "segment 1 is before the first backup");
        assert_eq!(
            inventory.expired(0).1.len(),
            0,
            "no WAL is pruned if no backup is retained"
        );
    }

    #[test]
    fn a_long_term_backup_restores_its_own_time_and_no_other() {
        let mut inventory = inventory();
        inventory.backups.remove("b");
        inventory.segments = segments(&[(1, 2..3), (3, 8..11)]);
        assert!(
            inventory.plan(Target::Latest, Some("a"), None).is_err(),
            "this WAL is lost"
        );

        inventory.long_term.insert("a".into());
        let plan = inventory.plan(Target::Latest, Some("a"), None).unwrap();
        assert_eq!((plan.timeline, plan.until, plan.gap), (1, lsn(3, 0), None));
        let between = inventory.plan(Target::Time(at(200)), None, None).unwrap_err();
        assert!(between.to_string().contains("`--backup a`"), "{between}");
        assert_eq!(inventory.plan(Target::Latest, None, None).unwrap().backup, "c");

        // A restore of that backup has begun timeline 4, which has no backup yet.
        let text = format!("1\t{}\trestored\n", lsn(3, 0));
        inventory.histories.insert(4, History::parse(4, &text));
        inventory.segments.extend(segments(&[(4, 3..5)]));
        let plan = inventory.plan(Target::Latest, None, None).unwrap();
        assert_eq!((plan.backup.as_str(), plan.timeline, plan.until), ("a", 4, lsn(5, 0)));
    }

    #[test]
    fn retention_keeps_the_backup_of_the_current_timeline() {
        let inventory = Inventory {
            backups: BTreeMap::from([backup("a", 1, 2, 100), backup("abandoned", 1, 9, 200)]),
            ..inventory()
        };
        let (old, segments) = inventory.expired(1);
        assert_eq!((old.len(), segments.len()), (0, 1));
        assert_eq!(inventory.current_backup().unwrap().id, "a");
    }

    #[test]
    fn archiving_resumes_after_last_segment_and_detects_gaps() {
        let history = History::parse(3, &format!("1\t{}\tpromoted\n", lsn(6, 99)));
        // Segment 20 is a recycled file.
        let present = segments(&[(1, 4..7), (3, 6..9), (3, 20..21)]);
        let after = |number| (number > 0).then(|| history.segment(number, SIZE));
        let take = |number| next_segment(&history, after(number), &present, lsn(8, 5));
        assert_eq!(take(0).unwrap().segment, segment(1, 4));
        assert_eq!(take(5).unwrap().segment, segment(3, 6));
        assert_eq!(take(7), None, "segment 8 is not complete yet");
        let gap = take(1).unwrap();
        assert_eq!((gap.segment.number, gap.lost), (4, Some((2, 3))));
    }
}
