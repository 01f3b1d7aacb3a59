//! The messages and decisions with which a new node copies the metric history of another node
//! (docs/applications/metrics.md#new-nodes). This module does no I/O.

use serde::{Deserialize, Serialize};

/// The route on the internal port that receives a [`HistoryRequest`].
pub const HISTORY_PATH: &str = "/metric-history";
/// The purpose of the members' password for that route.
pub(crate) const PASSWORD_PURPOSE: &str = "metric history";
/// The maximum number of points in a response, which bounds the memory of both nodes.
pub(crate) const MAX_BATCH_POINTS: u64 = 50_000;

/// A request from a new node.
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

/// The choice of the node from which the history is copied.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SourceChoice {
    /// The index of the node.
    Node(usize),
    /// A node that has not responded may have the only complete history.
    Wait,
    /// No other node has a history.
    Nothing,
}

/// Chooses among the other nodes, where `None` is a node that has not responded. There is only one source, because each
/// node samples the managers' metrics at other times, and two copies would double the samples.
pub(crate) fn choose_source(inventories: &[Option<Inventory>]) -> SourceChoice {
    let responses = inventories.iter().enumerate();
    let responses = responses.filter_map(|(index, inventory)| Some((index, inventory.as_ref()?)));
    let candidates = responses.filter(|(_, inventory)| !inventory.shards.is_empty());
    let best = candidates.max_by_key(|(_, inventory)| (inventory.is_complete, inventory.shards.len()));
    match best {
        Some((index, inventory)) if inventory.is_complete => SourceChoice::Node(index),
        _ if inventories.iter().any(Option::is_none) => SourceChoice::Wait,
        Some((index, _)) => SourceChoice::Node(index),
        None => SourceChoice::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: i64, end: i64) -> TimeRange {
        let database = "t1".to_owned();
        TimeRange { database, start, end }
    }

    #[test]
    fn an_incomplete_history_is_copied_only_if_no_node_can_have_a_complete_one() {
        let node = |is_complete, days| {
            let shards = vec![range(0, 1); days];
            Some(Inventory { is_complete, shards })
        };
        for (inventories, expected) in [
            (vec![], SourceChoice::Nothing),
            (vec![node(true, 0)], SourceChoice::Nothing),
            (vec![node(true, 0), None], SourceChoice::Wait),
            (vec![node(false, 3), None], SourceChoice::Wait),
            (vec![node(false, 3), node(false, 1)], SourceChoice::Node(0)),
            (vec![None, node(true, 2), node(false, 3)], SourceChoice::Node(1)),
            (vec![node(true, 9), node(true, 2)], SourceChoice::Node(0)),
        ] {
            assert_eq!(choose_source(&inventories), expected, "{inventories:?}");
        }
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
