//! Timeouts that decide whether a node or a link has failed. The configuration key `timeout_scale` multiplies all of
//! them, so that they keep their order on a slow network.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

static SCALE: AtomicU32 = AtomicU32::new(1);

/// Sets the factor for every [`FailureTimeout`] of this process. Call it before any component starts.
pub fn set_timeout_scale(scale: u32) {
    SCALE.store(scale.max(1), Ordering::Relaxed);
}

/// Returns the factor for failure detection timeouts.
pub fn timeout_scale() -> u32 {
    SCALE.load(Ordering::Relaxed)
}

/// A failure detection timeout, declared with its value for a local network.
#[derive(Debug, Clone, Copy)]
pub struct FailureTimeout(Duration);

impl FailureTimeout {
    pub const fn from_millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    pub const fn from_secs(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    /// Returns the shortest value that the timeout can have, for the assertions that relate it to other durations.
    pub const fn unscaled(self) -> Duration {
        self.0
    }

    /// Returns the timeout, multiplied by the configured scale.
    pub fn get(self) -> Duration {
        self.0 * timeout_scale()
    }
}
