//! The last day of one series, stored as a sum and a count per minute. This module does no I/O.

use std::ops::RangeInclusive;

/// One minute in milliseconds.
pub(crate) const MINUTE: i64 = 60_000;
/// Number of minutes that a rollup holds: one day plus one hour.
pub(crate) const ROLLUP_MINUTES: i64 = 1500;

/// A ring buffer with one slot per minute (18 kB). It counts every point from the minute `since` onward exactly once.
pub(crate) struct Rollup {
    sums: Vec<f64>,
    counts: Vec<u32>,
    since: i64,
    /// Upper bound of the timestamps of all added points, in milliseconds.
    latest: i64,
}

fn slot(minute: i64) -> usize {
    minute.rem_euclid(ROLLUP_MINUTES) as usize
}

impl Rollup {
    /// Creates an empty rollup that starts at `minute`.
    pub(crate) fn since(minute: i64) -> Self {
        Self {
            sums: vec![0.0; ROLLUP_MINUTES as usize],
            counts: vec![0; ROLLUP_MINUTES as usize],
            since: minute,
            latest: minute * MINUTE - 1,
        }
    }

    /// Adds points that fall in one minute; `time` is the timestamp of the last one. Returns `false` if they are in the
    /// covered range but not later than all previous points, because in InfluxDB they may have overwritten a point that
    /// is already counted here.
    #[must_use]
    pub(crate) fn add(&mut self, time: i64, sum: f64, count: u32) -> bool {
        let minute = time.div_euclid(MINUTE);
        if time <= self.latest {
            return minute < self.since;
        }
        self.since = self.since.max(minute - ROLLUP_MINUTES + 1);
        for new_minute in self.since.max(self.latest.div_euclid(MINUTE) + 1)..=minute {
            (self.sums[slot(new_minute)], self.counts[slot(new_minute)]) = (0.0, 0);
        }
        self.latest = time;
        self.sums[slot(minute)] += sum;
        self.counts[slot(minute)] += count;
        true
    }

    pub(crate) fn covers(&self, minutes: &RangeInclusive<i64>) -> bool {
        *minutes.start() >= self.since
    }

    /// Returns the mean of the points in `minutes`, or `None` if there are none. The rollup must cover the range.
    pub(crate) fn mean(&self, minutes: &RangeInclusive<i64>) -> Option<f64> {
        let mut sum = 0.0;
        let mut count = 0;
        for minute in *minutes.start()..(minutes.end().min(&self.latest.div_euclid(MINUTE)) + 1) {
            sum += self.sums[slot(minute)];
            count += self.counts[slot(minute)];
        }
        (count > 0).then(|| sum / f64::from(count))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// InfluxDB is modelled as a map from times to values.
        #[test]
        fn means_match_points_until_one_is_rejected(
            points in prop::collection::vec(
                (prop_oneof![9 => 1..MINUTE, 9 => 1..900 * MINUTE, 1 => -MINUTE..1], 0..100u8),
                0..40,
            ),
            ranges in prop::collection::vec((-100..1600i64, 0..1600i64), 20),
        ) {
            let mut rollup = Rollup::since(10_000);
            let mut stored = BTreeMap::new();
            let mut time = 9_999 * MINUTE;
            for (delta, value) in points {
                time += delta;
                if !rollup.add(time, value.into(), 1) {
                    prop_assert!(stored.range(time..).next().is_some());
                    break;
                }
                stored.insert(time, f64::from(value));
            }
            for (ago, length) in ranges {
                let first = time / MINUTE - ago;
                let values = stored.range(first * MINUTE..(first + length + 1) * MINUTE).map(|(_, value)| *value);
                let expected = values.clone().reduce(|sum, value| sum + value).map(|sum| sum / values.count() as f64);
                if rollup.covers(&(first..=first + length)) {
                    prop_assert_eq!(rollup.mean(&(first..=first + length)), expected);
                } else {
                    prop_assert!(first < 10_000 || ago > ROLLUP_MINUTES - 50);
                }
            }
        }
    }
}
