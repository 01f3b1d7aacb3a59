//! Lock-delays, which prevent keys from being acquired for a while (docs/reference/consul.md#sessions).
//!
//! When a session is invalidated, the client that held its keys may not know it yet. The delay starts with the command
//! that invalidates the session. It ends with a second command, which the leader proposes based on its monotonic clock.
//! A new leader restarts the full delay, so a delay can become longer but never shorter, and the clocks of different
//! nodes are never compared.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

/// Shorter delays are ignored, because no client can notice a released lock and acquire it faster than this.
const MIN_DELAY_NS: u64 = 10_000_000;

/// The lock-delay on the keys of one invalidated session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockDelay {
    /// The duration in nanoseconds.
    pub nanos: u64,
    pub keys: Vec<Arc<str>>,
}

/// All active lock-delays.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LockDelays {
    /// The delays by sequence number.
    entries: OrdMap<u64, Arc<LockDelay>>,
    /// The sequence number of the delay that applies to each key.
    by_key: OrdMap<Arc<str>, u64>,
    last: u64,
}

impl LockDelays {
    /// Returns the active delays by sequence number.
    pub fn entries(&self) -> &OrdMap<u64, Arc<LockDelay>> {
        &self.entries
    }

    /// Returns whether a lock-delay prevents `key` from being acquired.
    pub fn is_delayed(&self, key: &str) -> bool {
        self.by_key.contains_key(key)
    }

    pub(super) fn begin(&mut self, nanos: u64, keys: Vec<Arc<str>>) {
        if nanos < MIN_DELAY_NS || keys.is_empty() {
            return;
        }
        self.last += 1;
        for key in &keys {
            self.by_key.insert(Arc::clone(key), self.last);
        }
        self.entries.insert(self.last, Arc::new(LockDelay { nanos, keys }));
    }

    pub(super) fn end(&mut self, number: u64) {
        let Some(delay) = self.entries.remove(&number) else {
            return;
        };
        for key in &delay.keys {
            // A later delay may apply to the key by now.
            if self.by_key.get(key) == Some(&number) {
                self.by_key.remove(key);
            }
        }
    }
}
