//! Finds the periods in which a running node may have missed points, because it was frozen, cut off or unable to store
//! them. This module does no I/O.

use crate::scrape::SCRAPE_INTERVAL;

/// A longer time between two complete scrapes means that at least one is missing.
const MAX_DISTANCE_MILLISECONDS: i64 = SCRAPE_INTERVAL.as_millis() as i64 * 3 / 2;

/// The outcome of one scrape of all nodes.
pub(crate) struct Scrape {
    /// The time in milliseconds.
    pub(crate) time: i64,
    pub(crate) has_reached_majority: bool,
    /// The number of points that this node has dropped since its start.
    pub(crate) dropped: u64,
}

pub(crate) struct GapDetector {
    last_complete: i64,
    dropped: u64,
}

impl GapDetector {
    pub(crate) fn new(now: i64) -> Self {
        Self {
            last_complete: now,
            dropped: 0,
        }
    }

    /// Returns the start of the gap that this scrape ends, if there was one.
    pub(crate) fn observe(&mut self, scrape: &Scrape) -> Option<i64> {
        let has_dropped = std::mem::replace(&mut self.dropped, scrape.dropped) != scrape.dropped;
        if has_dropped || !scrape.has_reached_majority {
            return None;
        }
        let previous = std::mem::replace(&mut self.last_complete, scrape.time);
        (scrape.time - previous > MAX_DISTANCE_MILLISECONDS).then_some(previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_is_reported_once_after_a_freeze_a_partition_or_dropped_points() {
        let mut detector = GapDetector::new(0);
        for (second, has_reached_majority, dropped, expected) in [
            (10, true, 0, None),
            (20, true, 0, None),
            (60, true, 0, Some(20_000)),
            (70, false, 0, None),
            (80, false, 0, None),
            (90, true, 0, Some(60_000)),
            (100, true, 5, None),
            (110, true, 5, Some(90_000)),
            (120, true, 5, None),
        ] {
            let scrape = Scrape {
                time: second * 1000,
                has_reached_majority,
                dropped,
            };
            assert_eq!(detector.observe(&scrape), expected, "second {second}");
        }
    }
}
