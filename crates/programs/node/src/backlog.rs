//! Files that are on their way are work, not a fault: a dashboard must not flicker with each upload. Pure.

use std::time::{Duration, Instant};

/// A change that is not shown after so long is named.
const LATE: Duration = Duration::from_secs(10);

/// How long this node's tree has been behind.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    has_caught_up: bool,
    /// The oldest version that was seen to be missing and still is, and since when.
    awaited: Option<(u64, Instant)>,
}

impl Backlog {
    /// Whether a tree that shows the version `shown` is late. `wanted` is the latest, if anything is missing. One that has never been whole is.
    pub(crate) fn is_late(&mut self, now: Instant, shown: u64, wanted: Option<u64>) -> bool {
        let Some(wanted) = wanted else {
            *self = Self {
                has_caught_up: true,
                awaited: None,
            };
            return false;
        };
        let awaited = self
            .awaited
            .filter(|(version, _)| *version > shown || *version == wanted);
        let (_, since) = self.awaited.insert(awaited.unwrap_or((wanted, now)));
        !self.has_caught_up || now.duration_since(*since) >= LATE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_keeps_up_with_endless_changes_is_not_late() {
        let (mut backlog, start) = (Backlog::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        assert!(backlog.is_late(at(0), 0, Some(1)));
        assert!(!backlog.is_late(at(0), 1, None));
        assert!((1..100).all(|second| !backlog.is_late(at(second), second, Some(second + 1))));
        assert!(backlog.is_late(at(110), 99, Some(111)));
    }
}
