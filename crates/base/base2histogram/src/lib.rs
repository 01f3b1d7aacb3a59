//! Histograms for openraft's runtime metrics that use a few hundred bytes each.
//!
//! This crate replaces the library of the same name through `[patch.crates-io]` in the workspace manifest. openraft is
//! its only user. The upstream library builds 27 MiB of lookup tables when the first histogram is created, which is
//! three quarters of an idle manager's heap (docs/development/decisions/0014). Only the API that openraft uses is
//! implemented. Buckets are powers of two, and percentiles are interpolated within a bucket.

use std::fmt;
use std::marker::PhantomData;

/// Number of buckets. Bucket 0 holds the value 0, and bucket `n` holds the values that are `n` bits long.
const BUCKETS: usize = 65;

/// A histogram with power-of-two buckets.
#[derive(Clone, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    counts: Box<[u64; BUCKETS]>,
    kind: PhantomData<T>,
}

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    pub fn new() -> Self {
        Self {
            counts: Box::new([0; BUCKETS]),
            kind: PhantomData,
        }
    }

    /// Records a value.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records a value `count` times.
    pub fn record_n(&mut self, value: u64, count: u64) {
        let bucket = (u64::BITS - value.leading_zeros()) as usize;
        self.counts[bucket] = self.counts[bucket].saturating_add(count);
    }

    /// Returns the number of recorded values.
    pub fn total(&self) -> u64 {
        self.counts.iter().fold(0, |total, count| total.saturating_add(*count))
    }

    /// Returns the common percentiles. They are all zero if the histogram is empty.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats {
            samples: self.total(),
            p0_1: self.permille(1),
            p1: self.permille(10),
            p5: self.permille(50),
            p10: self.permille(100),
            p50: self.permille(500),
            p90: self.permille(900),
            p99: self.permille(990),
            p99_9: self.permille(999),
        }
    }

    /// Estimates the quantile `permille` / 1000.
    fn permille(&self, permille: u128) -> u64 {
        let rank = (u128::from(self.total()) * permille).div_ceil(1000);
        let mut before: u128 = 0;
        for (bucket, count) in self.counts.iter().enumerate() {
            let count = u128::from(*count);
            if count > 0 && before + count >= rank {
                let lowest: u64 = if bucket == 0 { 0 } else { 1 << (bucket - 1) };
                // The width of a bucket equals its lowest value.
                let offset = u128::from(lowest) * (rank.saturating_sub(before)) / count;
                let clamped_offset = u64::try_from(offset).unwrap_or(u64::MAX).min(lowest.saturating_sub(1));
                return lowest + clamped_offset;
            }
            before += count;
        }
        0
    }
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> fmt::Debug for Histogram<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.percentile_stats(), f)
    }
}

/// Percentiles of a [`Histogram`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PercentileStats {
    /// Number of recorded values.
    pub samples: u64,
    /// 0.1st percentile.
    pub p0_1: u64,
    /// 1st percentile.
    pub p1: u64,
    /// 5th percentile.
    pub p5: u64,
    /// 10th percentile.
    pub p10: u64,
    /// Median.
    pub p50: u64,
    /// 90th percentile.
    pub p90: u64,
    /// 99th percentile.
    pub p99: u64,
    /// 99.9th percentile.
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} samples, half below {}, 90 % below {}, 99 % below {}",
            self.samples, self.p50, self.p90, self.p99
        )
    }
}

/// A set of named histograms that are displayed together.
#[derive(Debug, Default)]
pub struct AsciiChart {
    rows: Vec<(String, PercentileStats)>,
}

impl AsciiChart {
    /// Creates an empty chart.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a row for `histogram`.
    #[must_use]
    pub fn add<T>(mut self, name: impl Into<String>, histogram: Histogram<T>) -> Self {
        self.rows.push((name.into(), histogram.percentile_stats()));
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rows
            .iter()
            .try_for_each(|(name, stats)| writeln!(f, "{name}: {stats}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_fall_in_bucket_of_recorded_value() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!(histogram.percentile_stats().p99, 0);
        (0..990).for_each(|_| histogram.record(5));
        (0..10).for_each(|_| histogram.record(u64::MAX));
        let stats = histogram.percentile_stats();
        assert_eq!(stats.samples, 1000);
        assert!((4..8).contains(&stats.p50) && (4..8).contains(&stats.p99), "{stats:?}");
        assert!(stats.p99_9 >= 1 << 63, "{stats:?}");
        let mut zeroes = Histogram::<()>::new();
        zeroes.record(0);
        assert_eq!(zeroes.percentile_stats().p99_9, 0);
        assert!(
            AsciiChart::new()
                .add("a", zeroes)
                .to_string()
                .starts_with("a: 1 samples")
        );
    }
}
