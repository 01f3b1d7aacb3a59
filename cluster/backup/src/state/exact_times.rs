//! Tracks the times for which the archive knows the files and Consul keys. This module does no I/O.

use std::collections::VecDeque;
use std::ops::Range;

use jiff::Timestamp;

/// Only recent times can become the recovery point, so older gaps are not kept apart.
const MAX_GAPS: usize = 64;

/// The times to which a restore gives the files and keys of that time. For any other, it may give later ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ExactTimes {
    /// No earlier time is exact. Without this start, no time is.
    since: Option<Timestamp>,
    /// The later periods in which the state changed at an unknown time, oldest first.
    gaps: VecDeque<Range<Timestamp>>,
}

impl ExactTimes {
    pub(crate) fn since(start: Timestamp) -> Self {
        Self {
            since: Some(start),
            gaps: VecDeque::new(),
        }
    }

    pub(crate) fn contains(&self, time: Timestamp) -> bool {
        let is_in_gap = self.gaps.iter().any(|gap| gap.contains(&time));
        self.since.is_some_and(|since| since <= time) && !is_in_gap
    }

    /// Makes the times from `start` on exact, unless there is a start already.
    pub(super) fn start_at(&mut self, start: Timestamp) {
        self.since.get_or_insert(start);
    }

    pub(super) fn exclude(&mut self, gap: Range<Timestamp>) {
        self.gaps.push_back(gap);
        if self.gaps.len() > MAX_GAPS {
            let oldest_end = self.gaps.pop_front().map(|oldest| oldest.end);
            self.since = self.since.max(oldest_end);
        }
    }

    /// Forgets what was recorded about later times, which exist only if the clock was set back.
    pub(super) fn follow_clock(&mut self, now: Timestamp) {
        self.since = self.since.map(|since| since.min(now));
        self.gaps.retain(|gap| gap.end <= now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: usize) -> Timestamp {
        Timestamp::from_second(second.try_into().unwrap()).unwrap()
    }

    #[test]
    fn a_gap_that_is_no_longer_kept_never_becomes_exact() {
        let mut times = ExactTimes::since(at(0));
        let starts = (1..=2 * MAX_GAPS).map(|number| number * 10);
        for start in starts.clone() {
            times.exclude(at(start)..at(start + 5));
            assert!(times.contains(at(start - 1)) && times.contains(at(start + 5)));
        }
        assert_eq!(times.gaps.len(), MAX_GAPS);
        for start in starts {
            assert!(!times.contains(at(start + 2)), "{start}");
        }
    }
}
