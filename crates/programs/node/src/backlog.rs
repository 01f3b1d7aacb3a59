//! Decides when file replication lag counts as unhealthy. A brief lag is normal, and dashboards must not flicker with
//! each upload. This module does no I/O.

use std::time::{Duration, Instant};

/// A change that is still not applied after this time is reported as a problem.
const MAX_LAG: Duration = Duration::from_secs(10);

/// Tracks how long this node's file tree has been behind.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    has_caught_up: bool,
    /// The oldest version known to be still missing, and the time at which it was first missing.
    awaited: Option<(u64, Instant)>,
}

impl Backlog {
    /// Returns whether a tree at version `applied` has lagged for too long. `latest` is the newest version, or `None`
    /// if nothing is missing. A tree that has never caught up counts as late.
    pub(crate) fn is_late(&mut self, now: Instant, applied: u64, latest: Option<u64>) -> bool {
        let Some(latest) = latest else {
            *self = Self {
                has_caught_up: true,
                awaited: None,
            };
            return false;
        };
        let awaited = self
            .awaited
            .filter(|(version, _)| *version > applied || *version == latest);
        let (_, since) = self.awaited.insert(awaited.unwrap_or((latest, now)));
        !self.has_caught_up || now.duration_since(*since) >= MAX_LAG
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_keeps_up_with_continuous_changes_is_not_late() {
        let mut backlog = Backlog::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        assert!(backlog.is_late(at(0), 0, Some(1)));
        assert!(!backlog.is_late(at(0), 1, None));
        assert!((1..100).all(|second| !backlog.is_late(at(second), second, Some(second + 1))));
        assert!(backlog.is_late(at(110), 99, Some(111)));
    }
}
