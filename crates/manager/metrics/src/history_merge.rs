//! Selects the points of another node's history that this node lacks. This module does no I/O.
//!
//! Two nodes can store one sample under different times. Each samples the managers' metrics itself, and gives a host's
//! point that has no valid time the time of its arrival.

use std::collections::{BTreeMap, HashMap};

use crate::scrape::SCRAPE_INTERVAL;

const INTERVAL_MILLISECONDS: i64 = SCRAPE_INTERVAL.as_millis() as i64;

/// The origin of a database's points, which determines how a sample is recognized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PointOrigin {
    /// All nodes receive the same values.
    Hosts,
    /// Each node reads its own values.
    Managers,
}

impl PointOrigin {
    /// Returns the greatest difference between the times that two nodes give to one sample, in milliseconds.
    fn tolerance(self) -> i64 {
        match self {
            Self::Hosts => INTERVAL_MILLISECONDS,
            // A whole interval would let the samples before and after an outage hide the first and last one in it.
            Self::Managers => INTERVAL_MILLISECONDS * 6 / 10,
        }
    }
}

/// Returns the series, the value and the time of a line.
fn parse(line: &str) -> Option<(&str, &str, i64)> {
    let (series, rest) = line.split_once(' ')?;
    let (value, time) = rest.split_once(' ')?;
    Some((series, value, time.parse().ok()?))
}

/// Returns the lines of `offered` whose samples are not in `stored`. Both are in line protocol.
pub(crate) fn missing_lines(offered: &str, stored: &str, origin: PointOrigin) -> String {
    let mut stored_series: HashMap<&str, BTreeMap<i64, &str>> = HashMap::new();
    for (series, value, time) in stored.lines().filter_map(parse) {
        stored_series.entry(series).or_default().insert(time, value);
    }
    let is_stored = |(series, value, time): (&str, &str, i64)| {
        let Some(points) = stored_series.get(series) else {
            return false;
        };
        let earliest = time.saturating_sub(origin.tolerance());
        let latest = time.saturating_add(origin.tolerance());
        let mut nearby = points.range(earliest..=latest);
        nearby.any(|(_, stored_value)| origin == PointOrigin::Managers || *stored_value == value)
    };
    let lines = offered.split_inclusive('\n');
    lines
        .filter(|line| !parse(line.trim_end()).is_some_and(is_stored))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(series: &str, points: impl Iterator<Item = (i64, i64)>) -> String {
        let lines = points.map(|(value, time)| format!("{series} value={value} {time}\n"));
        lines.collect()
    }

    #[test]
    fn a_gap_in_a_hosts_series_is_filled_to_its_edges() {
        let point = |second| (second, second * 1000);
        let offered = lines("load", (0..100).map(point));
        let stored = lines("load", (0..30).chain(60..100).map(point));
        let missing = missing_lines(&offered, &stored, PointOrigin::Hosts);
        assert_eq!(missing, lines("load", (30..60).map(point)));
    }

    #[test]
    fn a_point_that_arrived_later_on_another_node_is_not_doubled() {
        let missing = missing_lines("load value=1 1250\n", "load value=1 1000\n", PointOrigin::Hosts);
        assert_eq!(missing, "");
    }

    #[test]
    fn samples_of_the_managers_fill_only_the_time_without_own_samples() {
        let other_sample = |round: i64| (1, round * 10_000 + 4000);
        let own_sample = |round: i64| (2, round * 10_000);
        let offered = lines("up,instance=a", (0..10).map(other_sample));
        let stored = lines("up,instance=a", (0..3).chain(8..10).map(own_sample));
        let missing = missing_lines(&offered, &stored, PointOrigin::Managers);
        assert_eq!(missing, lines("up,instance=a", (3..7).map(other_sample)));
    }

    #[test]
    fn a_single_missed_sample_of_the_managers_is_copied() {
        let offered = lines("up", [(1, 20), (0, 10_005), (1, 20_020)].into_iter());
        let stored = lines("up", [(1, 30), (1, 20_001)].into_iter());
        let missing = missing_lines(&offered, &stored, PointOrigin::Managers);
        assert_eq!(missing, "up value=0 10005\n");
    }

    #[test]
    fn another_series_hides_no_point() {
        let offered = "up,instance=a value=1 0\n";
        for origin in [PointOrigin::Hosts, PointOrigin::Managers] {
            assert_eq!(missing_lines(offered, "up,instance=b value=1 0\n", origin), offered);
        }
    }
}
