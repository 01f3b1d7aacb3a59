//! The messages and decisions with which a node copies the metric history of the other nodes
//! (docs/applications/metrics.md#copying-the-history). This module does no I/O.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The route on the internal port that receives a [`HistoryRequest`].
pub const HISTORY_PATH: &str = "/metric-history";
/// The purpose of the members' password for that route.
pub(crate) const PASSWORD_PURPOSE: &str = "metric history";
/// The maximum number of points in a response, which bounds the memory of both nodes.
pub(crate) const MAX_BATCH_POINTS: u64 = 50_000;

/// A request from a node that lacks points.
#[derive(Debug, Serialize, Deserialize)]
pub enum HistoryRequest {
    /// Lists the shards that the node has.
    Inventory,
    /// Lists the names of a database's measurements.
    Measurements { database: String },
    /// Reads points in line protocol. The response is null if the batch has too many points, and must be split.
    Points(Batch),
}

/// The history that a node can provide.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Inventory {
    /// Whether the node has finished its own copy.
    pub(crate) is_complete: bool,
    pub(crate) shards: Vec<TimeRange>,
}

/// A period in one database, in milliseconds. It excludes `end`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TimeRange {
    pub(crate) database: String,
    pub(crate) start: i64,
    pub(crate) end: i64,
}

/// The points of some measurements in a period.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Batch {
    pub(crate) range: TimeRange,
    pub(crate) measurements: Vec<String>,
}

impl Batch {
    /// Returns two batches that together have the same points, or `None` for one measurement in one millisecond.
    pub(crate) fn split(&self) -> Option<[Self; 2]> {
        let mut first = self.clone();
        let mut second = self.clone();
        if self.measurements.len() > 1 {
            second.measurements = first.measurements.split_off(self.measurements.len() / 2);
        } else if self.range.end.saturating_sub(self.range.start) > 1 {
            first.range.end = self.range.start.midpoint(self.range.end);
            second.range.start = first.range.end;
        } else {
            return None;
        }
        Some([first, second])
    }
}

/// A shard that has been copied from one node. The progress file of version 0.5 has only the range.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CopiedShard {
    #[serde(flatten)]
    pub(crate) range: TimeRange,
    #[serde(default)]
    pub(crate) source: String,
    /// A source gains points during its own copy, so its shard is read again afterwards.
    #[serde(default)]
    pub(crate) is_source_complete: bool,
}

/// The content of the progress file.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct CopyProgress {
    /// The start of the gap that is being filled, in milliseconds. Without it, the whole history is copied.
    #[serde(default)]
    pub(crate) since: Option<i64>,
    /// The time in milliseconds from which this node has received all points itself.
    pub(crate) until: Option<i64>,
    pub(crate) copied: BTreeSet<CopiedShard>,
}

impl CopyProgress {
    /// Extends the copy to a further gap, which has lasted from `since` until now.
    pub(crate) fn add_gap(&mut self, since: i64) {
        self.since = Some(self.since.map_or(since, |earlier| earlier.min(since)));
        self.until = None;
        self.copied.retain(|shard| shard.range.end <= since);
    }

    /// Returns the shards that have yet to be copied from a node. Every node is a source, because any of them can have
    /// missed or lost points without knowing it.
    pub(crate) fn remaining_shards(&self, source: &str, inventory: &Inventory) -> Vec<CopiedShard> {
        let mut remaining = Vec::new();
        for range in &inventory.shards {
            let mut shard = CopiedShard {
                range: range.clone(),
                source: source.to_owned(),
                is_source_complete: inventory.is_complete,
            };
            shard.range.start = range.start.max(self.since.unwrap_or(i64::MIN));
            shard.range.end = range.end.min(self.until.unwrap_or(i64::MAX));
            if shard.range.start < shard.range.end && !self.copied.contains(&shard) {
                remaining.push(shard);
            }
        }
        remaining
    }
}

/// Returns whether a node that has not responded, which is `None`, may have the only complete history.
pub(crate) fn must_wait(inventories: &[Option<Inventory>]) -> bool {
    let mut responses = inventories.iter().flatten();
    let has_complete_source = responses.any(|inventory| inventory.is_complete && !inventory.shards.is_empty());
    !has_complete_source && inventories.iter().any(Option::is_none)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: i64, end: i64) -> TimeRange {
        let database = "t1".to_owned();
        TimeRange { database, start, end }
    }

    fn inventory(is_complete: bool, days: i64) -> Inventory {
        let shards = (0..days).map(|day| range(day * 10, day * 10 + 10)).collect();
        Inventory { is_complete, shards }
    }

    #[test]
    fn the_copy_waits_only_for_a_node_that_may_have_the_only_complete_history() {
        let node = |is_complete, days| Some(inventory(is_complete, days));
        for (inventories, expected) in [
            (vec![], false),
            (vec![node(true, 0)], false),
            (vec![node(true, 0), None], true),
            (vec![node(false, 3), None], true),
            (vec![node(false, 3), node(false, 1)], false),
            (vec![None, node(true, 2), node(false, 3)], false),
        ] {
            assert_eq!(must_wait(&inventories), expected, "{inventories:?}");
        }
    }

    #[test]
    fn a_shard_is_copied_from_every_node_and_again_when_that_node_is_complete() {
        let mut progress = CopyProgress {
            until: Some(15),
            ..CopyProgress::default()
        };
        let shards = progress.remaining_shards("a", &inventory(false, 3));
        let ranges = Vec::from_iter(shards.iter().map(|shard| shard.range.clone()));
        assert_eq!(ranges, [range(0, 10), range(10, 15)]);
        progress.copied.extend(shards);

        assert_eq!(progress.remaining_shards("a", &inventory(false, 3)), []);
        assert_eq!(progress.remaining_shards("a", &inventory(true, 3)).len(), 2);
        assert_eq!(progress.remaining_shards("b", &inventory(false, 3)).len(), 2);
    }

    #[test]
    fn only_a_gap_is_copied_and_a_later_gap_extends_an_unfinished_one() {
        let ranges = |progress: &CopyProgress| {
            let shards = progress.remaining_shards("a", &inventory(true, 5));
            Vec::from_iter(shards.into_iter().map(|shard| shard.range))
        };
        let mut progress = CopyProgress::default();
        progress.add_gap(15);
        progress.until = Some(25);
        assert_eq!(ranges(&progress), [range(15, 20), range(20, 25)]);
        let shards = progress.remaining_shards("a", &inventory(true, 5));
        progress.copied.extend(shards);

        progress.add_gap(24);
        progress.until = Some(32);
        assert_eq!(ranges(&progress), [range(20, 30), range(30, 32)]);
        assert_eq!(
            progress.remaining_shards("b", &inventory(true, 5))[0].range,
            range(15, 20)
        );
    }

    #[test]
    fn version_5_and_this_version_read_each_others_progress() {
        let old_shard: CopiedShard = serde_json::from_value(serde_json::to_value(range(0, 10)).unwrap()).unwrap();
        assert_eq!(old_shard.range, range(0, 10));
        let new_shard = CopyProgress::default()
            .remaining_shards("a", &inventory(true, 1))
            .remove(0);
        let old_view: TimeRange = serde_json::from_value(serde_json::to_value(new_shard).unwrap()).unwrap();
        assert_eq!(old_view, range(0, 10));
    }

    #[test]
    fn split_batches_cover_each_point_once() {
        let names = ["a", "b", "c"];
        let mut batches = vec![Batch {
            range: range(-2, 5),
            measurements: names.map(String::from).into(),
        }];
        let mut points = Vec::new();
        while let Some(batch) = batches.pop() {
            match batch.split() {
                Some(halves) => batches.extend(halves),
                None => points.push((batch.measurements.concat(), batch.range.start)),
            }
        }
        points.sort();
        let expected = names
            .into_iter()
            .flat_map(|name| (-2..5).map(move |time| (name.to_owned(), time)));
        assert_eq!(points, Vec::from_iter(expected));
    }
}
