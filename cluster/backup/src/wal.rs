//! PostgreSQL WAL files: segments, timelines and timeline histories. This module does no I/O.

use std::collections::BTreeSet;

use conclave_cluster_state::database::Lsn;
pub use conclave_postgres::SegmentSize;

/// One segment of one timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Segment {
    /// Index in the WAL. Segments are numbered from 0, independently of their timeline.
    pub number: u64,
    pub timeline: u32,
    pub size: SegmentSize,
}

impl Segment {
    /// Returns the segment that contains the byte at `lsn`.
    pub fn containing(timeline: u32, lsn: Lsn, size: SegmentSize) -> Self {
        Self {
            number: size.number_at(lsn),
            timeline,
            size,
        }
    }

    /// Parses a file name such as `000000010000000000000003`. Returns `None` for any other name.
    pub fn parse(name: &str, size: SegmentSize) -> Option<Self> {
        let (timeline, number) = size.parse_file_name(name)?;
        Some(Self { number, timeline, size })
    }

    /// Returns the segment's file name.
    pub fn name(self) -> String {
        self.size.file_name(self.timeline, self.number)
    }

    /// Returns the segment's name in a backup target. It includes any size but 16 MiB, because the meaning of a file
    /// name depends on the size.
    pub fn object_name(self) -> String {
        match self.size {
            SegmentSize::LARGE => format!("{}.gz", self.name()),
            size => format!("{}.{}MiB.gz", self.name(), size.mebibytes()),
        }
    }

    pub(crate) fn parse_object_name(object: &str) -> Option<Self> {
        let stem = object.strip_suffix(".gz")?;
        let Some((name, suffix)) = stem.split_once('.') else {
            return Self::parse(stem, SegmentSize::LARGE);
        };
        let mebibytes: u32 = suffix.strip_suffix("MiB")?.parse().ok()?;
        let size = SegmentSize::try_from(u64::from(mebibytes) << 20).ok()?;
        Self::parse(name, size)
    }

    /// Returns the position of the segment's first byte.
    pub fn start(self) -> Lsn {
        Lsn(self.number * self.size.bytes())
    }

    /// Returns the position of the first byte after the segment.
    pub fn end(self) -> Lsn {
        Lsn((self.number + 1) * self.size.bytes())
    }
}

/// Returns the name of a timeline's history file.
pub fn history_name(timeline: u32) -> String {
    format!("{timeline:08X}.history")
}

/// Parses the timeline ID from the name of a history file.
pub fn parse_history_name(name: &str) -> Option<u32> {
    let number = name.strip_suffix(".history")?;
    (number.len() == 8)
        .then(|| u32::from_str_radix(number, 16).ok())
        .flatten()
}

/// A timeline and its ancestors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    pub timeline: u32,
    /// The ancestors, oldest first, each with the position at which the next timeline forked from it.
    pub ancestors: Vec<(u32, Lsn)>,
}

impl History {
    /// Parses a timeline's history file. The first timeline has no file, so its text is empty.
    pub fn parse(timeline: u32, text: &str) -> Self {
        let ancestor = |line: &str| {
            let mut fields = line.split_whitespace();
            let number = fields.next()?.parse().ok()?;
            Some((number, fields.next()?.parse().ok()?))
        };
        let mut ancestors: Vec<(u32, Lsn)> = Vec::new();
        for (mut parent, fork) in text.lines().filter_map(ancestor) {
            // PostgreSQL names the target timeline of a recovery as the parent, even if it stopped before that began.
            while let Some((earlier, _)) = ancestors.pop_if(|(_, end)| *end > fork) {
                parent = earlier;
            }
            ancestors.push((parent, fork));
        }
        Self { timeline, ancestors }
    }

    /// Removes the ancestors of the `detached` timelines. The archive may have another cluster's WAL under their IDs.
    pub(crate) fn without_ancestors_of(mut self, detached: &BTreeSet<u32>) -> Self {
        if detached.contains(&self.timeline) {
            self.ancestors.clear();
        }
        let first = self
            .ancestors
            .iter()
            .rposition(|(ancestor, _)| detached.contains(ancestor));
        self.ancestors.drain(..first.unwrap_or(0));
        self
    }

    /// Returns the ancestors and the timeline itself, oldest first.
    pub(crate) fn timelines(&self) -> impl DoubleEndedIterator<Item = u32> {
        let ancestors = self.ancestors.iter().map(|(timeline, _)| *timeline);
        ancestors.chain([self.timeline])
    }

    /// Returns the history of an ancestor, which is the beginning of this one.
    pub(crate) fn of_ancestor(&self, timeline: u32) -> Option<Self> {
        let index = self.ancestors.iter().position(|(ancestor, _)| *ancestor == timeline)?;
        let ancestors = self.ancestors[..index].to_vec();
        Some(Self { timeline, ancestors })
    }

    /// Returns the segment file that holds segment `number` in this history. A segment that contains a fork belongs to
    /// the new timeline, whose file starts with a copy of the old timeline's data.
    pub fn segment(&self, number: u64, size: SegmentSize) -> Segment {
        let end = (number + 1) * size.bytes();
        let fork = self.ancestors.get(self.ancestors.partition_point(|(_, at)| at.0 < end));
        Segment {
            number,
            timeline: fork.map_or(self.timeline, |(timeline, _)| *timeline),
            size,
        }
    }

    /// Returns whether position `lsn` on `timeline` is part of this history.
    pub fn contains(&self, timeline: u32, lsn: Lsn) -> bool {
        let fork = self.ancestors.iter().find(|(ancestor, _)| *ancestor == timeline);
        timeline == self.timeline || fork.is_some_and(|(_, at)| lsn <= *at)
    }

    /// Returns the last of `segments` that is part of this history.
    pub fn last_of(&self, segments: &BTreeSet<Segment>) -> Option<Segment> {
        segments
            .iter()
            .rev()
            .find(|segment| self.segment(segment.number, segment.size) == **segment)
            .copied()
    }

    /// Returns the last segment of the contiguous run that starts at `number`, or `None` if that segment is missing.
    pub fn last_contiguous(&self, segments: &BTreeSet<Segment>, number: u64) -> Option<Segment> {
        let size = segments.first()?.size;
        (number..)
            .map(|number| self.segment(number, size))
            .take_while(|segment| segments.contains(segment))
            .last()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn segments_are_named_as_postgresql_names_them() {
        let segment = Segment::containing(7, Lsn(0x1_0300_0000), SegmentSize::LARGE);
        assert_eq!(segment.name(), "000000070000000100000003");
        assert_eq!(Segment::parse(&segment.name(), segment.size), Some(segment));
        assert_eq!(segment.start(), Lsn(0x1_0300_0000));
        assert_eq!(segment.end(), Lsn(0x1_0400_0000));
        for other in [
            "000000070000000100000003.partial",
            "00000007.history",
            "0000000700000001000001FF",
            "00000007000000010000000g",
        ] {
            assert_eq!(Segment::parse(other, segment.size), None, "{other}");
        }
        assert_eq!(parse_history_name(&history_name(18)), Some(18));
    }

    #[test]
    fn an_object_name_has_the_segment_size() {
        let cases = [
            (SegmentSize::LARGE, "000000070000000100000013.gz"),
            (SegmentSize::SMALL, "000000070000000100000130.1MiB.gz"),
        ];
        for (size, name) in cases {
            let segment = Segment::containing(7, Lsn(0x1_1300_0000), size);
            assert_eq!(segment.object_name(), name);
            assert_eq!(Segment::parse_object_name(name), Some(segment));
        }
    }

    #[test]
    fn segment_with_a_fork_belongs_to_the_new_timeline() {
        let history = History::parse(
            5,
            "1\t0/3000000\tno recovery target specified\n\n3\t0/5800000\tpromoted\n",
        );
        assert_eq!(history.ancestors, [(1, Lsn(48 * MIB)), (3, Lsn(88 * MIB))]);
        let timelines: Vec<u32> = (0..8)
            .map(|number| history.segment(number, SegmentSize::LARGE).timeline)
            .collect();
        // Timeline 1 ends on a segment boundary, and timeline 3 ends in the middle of a segment.
        assert_eq!(timelines, [1, 1, 1, 3, 3, 5, 5, 5]);
        assert!(history.contains(1, Lsn(48 * MIB)) && !history.contains(1, Lsn(49 * MIB)));
        assert!(history.contains(5, Lsn(900 * MIB)) && !history.contains(4, Lsn(1)));
    }

    #[test]
    fn a_recovery_that_stopped_before_its_target_timeline_descends_from_the_earlier_one() {
        let history = History::parse(5, "1\t0/10\tx\n2\t0/30\tx\n3\t0/40\tx\n4\t0/20\tbefore\n");
        assert_eq!(history.ancestors, [(1, Lsn(0x10)), (2, Lsn(0x20))]);
    }

    #[test]
    fn a_history_begins_at_its_last_detached_timeline() {
        let history = History::parse(6, "1\t0/10\tx\n2\t0/20\tx\n4\t0/30\tx\n");
        let count = |detached: [u32; 2]| history.clone().without_ancestors_of(&detached.into()).ancestors.len();
        assert_eq!([count([3, 5]), count([2, 4]), count([2, 6])], [3, 1, 0]);
    }

    #[test]
    fn contiguous_run_ends_at_missing_segment() {
        let history = History::parse(2, "1\t0/2800000\tpromoted\n");
        let segments: BTreeSet<Segment> = ["1:0", "1:1", "1:2", "2:2", "2:3", "2:5"]
            .iter()
            .map(|text| {
                let (timeline, number) = text.split_once(':').unwrap();
                Segment {
                    number: number.parse().unwrap(),
                    timeline: timeline.parse().unwrap(),
                    size: SegmentSize::LARGE,
                }
            })
            .collect();
        let number = |segment: Option<Segment>| segment.map(|segment| segment.number);
        assert_eq!(number(history.last_contiguous(&segments, 0)), Some(3));
        assert_eq!(number(history.last_contiguous(&segments, 5)), Some(5));
        assert_eq!(number(history.last_contiguous(&segments, 4)), None);
        assert_eq!(number(history.last_of(&segments)), Some(5));
        let old = History::parse(1, "");
        assert_eq!(number(old.last_of(&segments)), Some(2));
    }
}
