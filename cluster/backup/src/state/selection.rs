//! Selects the records that a restore needs, and the records that no backup needs any more. This module does no I/O.

use conclave_cluster_state::database::Lsn;
use jiff::Timestamp;

use super::record::{Position, RecordName};
use crate::wal::History;

/// The instant to which a database was restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestorePoint {
    /// The end of the replayed WAL.
    pub lsn: Lsn,
    /// The requested time, if there was one. Files can change while the WAL does not.
    pub time: Option<Timestamp>,
}

impl RestorePoint {
    pub(super) fn includes(&self, position: Position) -> bool {
        position.lsn <= self.lsn && self.time.is_none_or(|time| position.time <= time)
    }
}

/// The records to replay, each with the restore point that applies to its timeline.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Selection {
    pub(super) records: Vec<(RecordName, RestorePoint)>,
    /// Whether the records hold every change up to the restore point.
    pub(super) is_complete: bool,
}

/// Selects the records to replay from `all`, which must be sorted. Returns `None` if no full record precedes the
/// restore point.
pub(super) fn select(all: &[RecordName], history: &History, point: RestorePoint) -> Option<Selection> {
    // A timeline may have continued after the fork, if a restore abandoned it.
    let point_on_timeline = |timeline: u32| {
        let fork = history.ancestors.iter().find(|(ancestor, _)| *ancestor == timeline);
        match fork {
            Some((_, fork)) => Some(RestorePoint {
                lsn: point.lsn.min(*fork),
                ..point
            }),
            None => (timeline == history.timeline).then_some(point),
        }
    };
    let candidates: Vec<(RecordName, RestorePoint)> = all
        .iter()
        .filter_map(|name| Some((*name, point_on_timeline(name.timeline)?)))
        .collect();
    let start = candidates
        .iter()
        .rposition(|(name, point)| name.is_full && point.includes(name.position))?;
    let mut records: Vec<(RecordName, RestorePoint)> = Vec::new();
    for (name, timeline_point) in &candidates[start..] {
        if let Some((last, last_point)) = records.last() {
            let is_same_timeline = last.timeline == name.timeline;
            if is_same_timeline && !last_point.includes(last.position) {
                continue;
            }
            if !(name.is_full || is_same_timeline && name.number == last.number + 1) {
                break;
            }
        }
        records.push((*name, *timeline_point));
        // On a timeline that ended before the restore point, only a position before the fork shows that the records are
        // complete.
        if !point.includes(name.position) && (*timeline_point == point || name.position.lsn <= timeline_point.lsn) {
            return Some(Selection {
                records,
                is_complete: true,
            });
        }
    }
    let is_complete = records
        .last()
        .is_some_and(|(last, timeline_point)| *timeline_point == point && last.position.lsn >= point.lsn);
    Some(Selection { records, is_complete })
}

/// Returns how many of the oldest records are not needed to restore a backup that ended at `end` on `timeline`, or any
/// later backup.
pub(super) fn obsolete(all: &[RecordName], timeline: u32, end: RestorePoint) -> usize {
    let is_base = |name: &RecordName| name.is_full && name.timeline == timeline && end.includes(name.position);
    all.iter().rposition(is_base).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses records such as `1:10F`: the timeline, the position, and `F` for a full one. The time equals the
    /// position.
    fn records(text: &str) -> Vec<RecordName> {
        let parse = |(number, word): (usize, &str)| {
            let (timeline, rest) = word.split_once(':')?;
            let lsn: u32 = rest.trim_end_matches('F').parse().unwrap();
            Some(RecordName {
                timeline: timeline.parse().unwrap(),
                number: number as u64,
                is_full: rest.ends_with('F'),
                position: Position {
                    lsn: Lsn(lsn.into()),
                    time: Timestamp::from_second(lsn.into()).unwrap(),
                },
            })
        };
        text.split(' ').enumerate().filter_map(parse).collect()
    }

    fn selected(all: &str, history: &History, lsn: u64, second: Option<i64>) -> Option<(String, bool)> {
        let time = second.map(|second| Timestamp::from_second(second).unwrap());
        let selection = select(&records(all), history, RestorePoint { lsn: Lsn(lsn), time })?;
        let labels = selection
            .records
            .iter()
            .map(|(name, _)| format!("{}:{}", name.timeline, name.position.lsn.0));
        Some((labels.collect::<Vec<_>>().join(" "), selection.is_complete))
    }

    fn forked_at(fork: u64) -> History {
        History {
            timeline: 3,
            ancestors: vec![(1, Lsn(fork))],
        }
    }

    #[test]
    fn selection_spans_last_full_record_to_first_record_after_restore_point() {
        let all = "1:10F 1:20 1:30F 1:40 1:50 1:60";
        let history = History::parse(1, "");
        let at = |lsn, time| selected(all, &history, lsn, time);
        assert_eq!(at(5, None), None);
        assert_eq!(at(15, None), Some(("1:10 1:20".into(), true)));
        assert_eq!(at(45, None), Some(("1:30 1:40 1:50".into(), true)));
        assert_eq!(at(55, Some(15)), Some(("1:10 1:20".into(), true)));
        assert_eq!(at(60, None), Some(("1:30 1:40 1:50 1:60".into(), true)));
        assert_eq!(at(61, None), Some(("1:30 1:40 1:50 1:60".into(), false)));
    }

    #[test]
    fn a_missing_record_makes_the_selection_incomplete() {
        let selection = selected("1:10F 1:20 gone 1:40", &History::parse(1, ""), 35, None);
        assert_eq!(selection, Some(("1:10 1:20".into(), false)));
    }

    #[test]
    fn the_new_primarys_first_record_covers_the_end_of_the_old_timeline() {
        let all = "1:10F 1:20 2:26F 3:35F 3:40";
        assert_eq!(
            selected(all, &forked_at(30), 25, None),
            Some(("1:10 1:20 3:35".into(), true))
        );
        assert_eq!(
            selected(all, &forked_at(30), 32, None),
            Some(("1:10 1:20 3:35".into(), true))
        );
        assert_eq!(
            selected(all, &forked_at(30), 38, None),
            Some(("3:35 3:40".into(), true))
        );
    }

    #[test]
    fn abandoned_timeline_is_not_replayed_past_the_fork() {
        let all = "1:10F 1:20 1:30F 1:40 3:18F 3:45";
        assert_eq!(
            selected(all, &forked_at(15), 42, None),
            Some(("3:18 3:45".into(), true))
        );
        assert_eq!(
            selected(all, &forked_at(15), 17, None),
            Some(("1:10 1:20 3:18".into(), true))
        );
        assert_eq!(
            selected("1:10F 1:20 1:30F 1:40", &forked_at(15), 17, None),
            Some(("1:10 1:20".into(), false))
        );
    }

    #[test]
    fn retention_keeps_the_full_record_before_the_oldest_backup() {
        let all = records("1:10F 1:20 1:30F 1:40 3:18F 3:45");
        let count = |timeline, lsn| {
            obsolete(
                &all,
                timeline,
                RestorePoint {
                    lsn: Lsn(lsn),
                    time: None,
                },
            )
        };
        assert_eq!(
            [count(1, 5), count(1, 25), count(1, 35), count(3, 17), count(3, 20)],
            [0, 0, 2, 0, 4]
        );
    }
}
