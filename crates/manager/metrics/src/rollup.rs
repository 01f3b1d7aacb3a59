//! The last day of one series, as a sum and a count for each minute. Pure.

use std::ops::RangeInclusive;

/// In milliseconds.
pub(crate) const MINUTE: i64 = 60_000;
/// A day and an hour.
pub(crate) const MINUTES: i64 = 1500;

/// A ring of minutes, 18 kB. It has every point from the minute `since` on, exactly once.
pub(crate) struct Rollup {
    sums: Vec<f64>,
    counts: Vec<u32>,
    since: i64,
    /// Milliseconds; no point is later.
    latest: i64,
}

fn place(minute: i64) -> usize {
    minute.rem_euclid(MINUTES) as usize
}

impl Rollup {
    /// Without a point.
    pub(crate) fn since(minute: i64) -> Self {
        Self {
            sums: vec![0.0; MINUTES as usize],
            counts: vec![0; MINUTES as usize],
            since: minute,
            latest: minute * MINUTE - 1,
        }
    }

    /// Adds points of one minute, the last of them at `time`. Refuses those that are not later than all before: in InfluxDB
    /// they may have taken the place of one that is counted here.
    #[must_use]
    pub(crate) fn add(&mut self, time: i64, sum: f64, count: u32) -> bool {
        let minute = time.div_euclid(MINUTE);
        if time <= self.latest {
            return minute < self.since;
        }
        self.since = self.since.max(minute - MINUTES + 1);
        for begun in self.since.max(self.latest.div_euclid(MINUTE) + 1)..=minute {
            (self.sums[place(begun)], self.counts[place(begun)]) = (0.0, 0);
        }
        self.latest = time;
        self.sums[place(minute)] += sum;
        self.counts[place(minute)] += count;
        true
    }

    pub(crate) fn covers(&self, minutes: &RangeInclusive<i64>) -> bool {
        *minutes.start() >= self.since
    }

    /// Of the points in minutes that it covers, if there are any.
    pub(crate) fn mean(&self, minutes: &RangeInclusive<i64>) -> Option<f64> {
        let (mut sum, mut count) = (0.0, 0);
        for minute in *minutes.start()..(minutes.end().min(&self.latest.div_euclid(MINUTE)) + 1) {
            sum += self.sums[place(minute)];
            count += self.counts[place(minute)];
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
        /// InfluxDB is a map from times to values.
        #[test]
        fn means_are_those_of_the_points_until_one_is_refused(
            points in prop::collection::vec((prop_oneof![9 => 1..MINUTE, 9 => 1..900 * MINUTE, 1 => -MINUTE..1], 0..100u8), 0..40),
            ranges in prop::collection::vec((-100..1600i64, 0..1600i64), 20),
        ) {
            let (mut rollup, mut stored, mut time) = (Rollup::since(10_000), BTreeMap::new(), 9_999 * MINUTE);
            for (later, value) in points {
                time += later;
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
                    prop_assert!(first < 10_000 || ago > MINUTES - 50);
                }
            }
        }
    }
}
