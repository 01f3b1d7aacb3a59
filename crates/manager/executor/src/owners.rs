//! Whose executions are left alone. A manager that has fallen silent is often only busy, and what it runs would be done twice.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a silent manager keeps its executions.
pub(crate) const PATIENCE: Duration = Duration::from_millis(1500);

/// The managers that own executions, or may come back to them.
#[derive(Default)]
pub(crate) struct Owners {
    live: Vec<String>,
    silent: BTreeMap<String, Instant>,
}

impl Owners {
    /// Those whose executions nobody else takes, now that these are alive.
    pub(crate) fn look(&mut self, live: &[String], now: Instant) -> Vec<String> {
        for name in self.live.drain(..) {
            self.silent.entry(name).or_insert(now);
        }
        self.live.extend_from_slice(live);
        self.silent
            .retain(|name, since| !live.contains(name) && now.duration_since(*since) < PATIENCE);
        live.iter().chain(self.silent.keys()).cloned().collect()
    }

    /// When the patience with one of them ends.
    pub(crate) fn next_end(&self) -> Option<Instant> {
        self.silent.values().min().map(|since| *since + PATIENCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_manager_keeps_its_work_for_a_while() {
        let (mut owners, start) = (Owners::default(), Instant::now());
        let mut look = |live: &[&str], millis| {
            let live: Vec<String> = live.iter().map(ToString::to_string).collect();
            let found = owners.look(&live, start + Duration::from_millis(millis)).join(" ");
            let end = owners.next_end().map(|end| (end - start).as_millis());
            (found, end)
        };
        assert_eq!(look(&["a", "b"], 0), ("a b".into(), None));
        assert_eq!(look(&["a"], 60_000), ("a b".into(), Some(61_500)));
        assert_eq!(look(&["a"], 61_499), ("a b".into(), Some(61_500)));
        assert_eq!(look(&["a"], 61_500), ("a".into(), None));
        assert_eq!(look(&["a", "b"], 70_000), ("a b".into(), None));
        assert_eq!(look(&["a"], 80_000), ("a b".into(), Some(81_500)));
        assert_eq!(look(&["a", "b"], 81_000), ("a b".into(), None), "it is back");
        assert_eq!(
            look(&["a"], 82_000),
            ("a b".into(), Some(83_500)),
            "its time begins anew"
        );
    }
}
