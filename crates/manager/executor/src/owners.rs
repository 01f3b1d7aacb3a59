//! Grace period before the executions of an unresponsive manager are taken over. Such a manager is often only busy, and
//! an immediate takeover would run its work twice.

use conclave_runtime::FailureTimeout;
use std::collections::BTreeMap;
use std::time::Instant;

/// How long an unresponsive manager keeps its executions.
pub(crate) const TAKEOVER_GRACE_PERIOD: FailureTimeout = FailureTimeout::from_millis(1500);
/// The time after the report of a manager's exit in which that manager gets no grace period.
const EXIT_REPORT_LIFETIME: FailureTimeout = FailureTimeout::from_secs(3);

/// The managers that are live or within their grace period.
#[derive(Default)]
pub(crate) struct Owners {
    live: Vec<String>,
    unresponsive: BTreeMap<String, Instant>,
    exited: BTreeMap<String, Instant>,
}

impl Owners {
    /// Records that a manager's worker has seen it exit, which rules out that it is only busy.
    pub(crate) fn record_exit(&mut self, name: String, reported_at: Instant) {
        self.exited.insert(name, reported_at);
    }

    /// Records the live managers, and returns the managers whose executions must not be taken over.
    pub(crate) fn update(&mut self, live: &[String], now: Instant) -> Vec<String> {
        for name in self.live.drain(..) {
            self.unresponsive.entry(name).or_insert(now);
        }
        self.live.extend_from_slice(live);
        self.unresponsive
            .retain(|name, since| !live.contains(name) && now.duration_since(*since) < TAKEOVER_GRACE_PERIOD.get());
        self.exited
            .retain(|_, at| now.duration_since(*at) < EXIT_REPORT_LIFETIME.get());
        self.unresponsive.retain(|name, _| !self.exited.contains_key(name));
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
    fn killed_manager_gets_no_grace_period() {
        let mut owners = Owners::default();
        let start = Instant::now();
        let both = ["a".to_owned(), "b".to_owned()];
        owners.record_exit("b".into(), start);
        assert_eq!(owners.update(&both, start), both, "a live manager may have restarted");
        assert_eq!(owners.update(&both[..1], start), ["a"]);
        let later = start + Duration::from_secs(60);
        owners.update(&both, later);
        assert_eq!(owners.update(&both[..1], later), both, "the report has expired");
    }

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
