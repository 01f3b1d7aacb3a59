//! Decides how long an occurrence may wait for a secrets provider.

use std::collections::HashMap;
use std::hash::Hash;

use jiff::Timestamp;

use crate::decision::max_delay;

/// The time at which each occurrence was first postponed. The wait begins then, so a backlog does not shorten it.
#[derive(Debug)]
pub struct Postponements<Occurrence>(HashMap<Occurrence, Timestamp>);

impl<Occurrence> Default for Postponements<Occurrence> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<Occurrence: Eq + Hash> Postponements<Occurrence> {
    /// Records a failed attempt, and returns whether the occurrence may keep waiting.
    pub fn postpone(&mut self, occurrence: Occurrence, now: Timestamp, slip: i32) -> bool {
        let since = *self.0.entry(occurrence).or_insert(now);
        now.duration_since(since) <= max_delay(slip)
    }

    pub fn retain(&mut self, is_still_due: impl Fn(&Occurrence) -> bool) {
        self.0.retain(|occurrence, _| is_still_due(occurrence));
    }
}
