//! Grace period before the executions of an unresponsive manager are taken over. Such a manager is often only busy, and
//! an immediate takeover would run its work twice.

use conclave_runtime::FailureTimeout;
use std::collections::BTreeMap;
use std::time::Instant;

/// How long an unresponsive manager keeps its executions.
pub(crate) const TAKEOVER_GRACE_PERIOD: FailureTimeout = FailureTimeout::from_millis(1500);

/// The managers that are live or within their grace period.
#[derive(Default)]
pub(crate) struct Owners {
    live: Vec<String>,
    unresponsive: BTreeMap<String, Instant>,
}

impl Owners {
    /// Records the live managers, and returns the managers whose executions must not be taken over.
    pub(crate) fn update(&mut self, live: &[String], now: Instant) -> Vec<String> {
        for name in self.live.drain(..) {
            self.unresponsive.entry(name).or_insert(now);
        }
        self.live.extend_from_slice(live);
        self.unresponsive
            .retain(|name, since| !live.contains(name) && now.duration_since(*since) < TAKEOVER_GRACE_PERIOD.get());
        live.iter().chain(self.unresponsive.keys()).cloned().collect()
    }

    /// Returns when the next grace period expires.
    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        self.unresponsive
            .values()
            .min()
            .map(|since| *since + TAKEOVER_GRACE_PERIOD.get())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn unresponsive_manager_keeps_its_executions_for_the_grace_period() {
        let mut owners = Owners::default();
        let start = Instant::now();
        let mut update = |live: &[&str], millis| {
            let live: Vec<String> = live.iter().map(ToString::to_string).collect();
            let found = owners.update(&live, start + Duration::from_millis(millis)).join(" ");
            let expiry = owners.next_expiry().map(|expiry| (expiry - start).as_millis());
            (found, expiry)
        };
        assert_eq!(update(&["a", "b"], 0), ("a b".into(), None));
        assert_eq!(update(&["a"], 60_000), ("a b".into(), Some(61_500)));
        assert_eq!(update(&["a"], 61_499), ("a b".into(), Some(61_500)));
        assert_eq!(update(&["a"], 61_500), ("a".into(), None));
        assert_eq!(update(&["a", "b"], 70_000), ("a b".into(), None));
        assert_eq!(update(&["a"], 80_000), ("a b".into(), Some(81_500)));
        assert_eq!(
            update(&["a", "b"], 81_000),
            ("a b".into(), None),
            "manager b is live again"
        );
        assert_eq!(
            update(&["a"], 82_000),
            ("a b".into(), Some(83_500)),
            "the grace period restarts"
        );
    }
}
