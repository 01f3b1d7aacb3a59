//! The mass-delete guard. If too many files disappear from disk, an operator must confirm the deletions.

use std::collections::VecDeque;
use std::time::Duration;

/// Sliding window in which deletions are counted together.
const WINDOW: Duration = Duration::from_secs(30);
/// Number of deletions in the window that is always allowed, however few files exist.
const ALWAYS_ALLOWED_DELETIONS: usize = 20;

/// Counts recent deletions.
#[derive(Debug, Default)]
pub(crate) struct MassDeleteGuard {
    recent: VecDeque<(Duration, usize)>,
}

impl MassDeleteGuard {
    /// Returns whether the deletion of `vanished` files, out of `existing` files before it, may be replicated. Allowed
    /// deletions count toward the limit for the length of the window.
    pub(crate) fn allows(&mut self, now: Duration, vanished: usize, existing: usize) -> bool {
        while self.recent.front().is_some_and(|(at, _)| *at + WINDOW < now) {
            self.recent.pop_front();
        }
        let before: usize = self.recent.iter().map(|(_, count)| count).sum();
        let deleted = before + vanished;
        let total = before + existing;
        if deleted > ALWAYS_ALLOWED_DELETIONS && deleted * 2 > total {
            return false;
        }
        if vanished > 0 {
            self.recent.push_back((now, vanished));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleting_more_than_half_is_blocked_across_batches() {
        let second = Duration::from_secs(1);
        let mut guard = MassDeleteGuard::default();
        assert!(guard.allows(second, 20, 20), "a small deletion is allowed");
        let mut guard = MassDeleteGuard::default();
        assert!(guard.allows(second, 300, 1000));
        assert!(guard.allows(second * 2, 200, 700));
        assert!(!guard.allows(second * 3, 1, 500));
        assert!(
            guard.allows(second * 60, 200, 500),
            "deletions outside the window do not count"
        );
    }
}
