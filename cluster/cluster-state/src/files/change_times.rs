//! The times of the manifest's recent changes. They only translate an operator's time to a version.

use imbl::Vector;
use serde::{Deserialize, Serialize};

const MAX_CHANGES: usize = 50_000;

/// The versions of an unbroken series of changes that ends with the latest, each with its Unix time in milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeTimes(Vector<(u64, i64)>);

impl ChangeTimes {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn record(&mut self, version: u64, unix_ms: Option<i64>) {
        // A change without a time could be before or after any other time.
        let Some(unix_ms) = unix_ms else { return self.0.clear() };
        // Each node uses its own clock. An earlier change that seems later is moved back, so that one clock that was
        // ahead does not distort all following times.
        let mut later = Vec::new();
        while let Some((version, _)) = self.0.last().filter(|(_, time)| *time > unix_ms).copied() {
            later.push(version);
            self.0.pop_back();
        }
        self.0.extend(later.into_iter().rev().map(|version| (version, unix_ms)));
        self.0.push_back((version, unix_ms));
        if self.0.len() > MAX_CHANGES {
            self.0.pop_front();
        }
    }

    /// Returns the earliest time for which [`Self::version_at`] knows the version.
    pub fn earliest(&self) -> Option<i64> {
        self.0.front().map(|(_, time)| time - 1)
    }

    /// Returns a version that includes exactly the changes up to this time.
    pub fn version_at(&self, unix_ms: i64) -> Option<u64> {
        self.earliest().filter(|earliest| *earliest <= unix_ms)?;
        match self.0.iter().find(|(_, time)| *time > unix_ms) {
            Some((next, _)) => Some(next - 1),
            None => self.0.last().map(|(version, _)| *version),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_a_version_only_within_the_series_of_dated_changes() {
        let mut times = ChangeTimes::default();
        for (version, time) in [
            (2, Some(50)),
            (4, None),
            (6, Some(100)),
            (8, Some(900)),
            (10, Some(200)),
        ] {
            times.record(version, time);
        }
        let versions = [60, 99, 100, 199, 200, 1000].map(|time| times.version_at(time));
        assert_eq!(versions, [None, Some(5), Some(7), Some(7), Some(10), Some(10)]);
    }
}
