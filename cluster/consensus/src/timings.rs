//! Latency statistics of Raft operations, kept as counts and sums from which rates and averages can be computed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Count and total duration of an operation. Clones share the same counters.
#[derive(Debug, Clone, Default)]
pub struct DurationStats(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    count: AtomicU64,
    nanos: AtomicU64,
}

impl DurationStats {
    /// Records one operation and its duration.
    pub fn add(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.0.count.fetch_add(1, Ordering::Relaxed);
        self.0.nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    /// Returns the number of recorded operations.
    pub fn count(&self) -> u64 {
        self.0.count.load(Ordering::Relaxed)
    }

    /// Returns the total duration of the recorded operations.
    pub fn total(&self) -> Duration {
        Duration::from_nanos(self.0.nanos.load(Ordering::Relaxed))
    }
}

/// Latency statistics of this node since it started.
#[derive(Debug, Clone, Default)]
pub struct Timings {
    /// On the leader, the time from appending entries to the log until they are on disk.
    pub dispatch: DurationStats,
    /// The time to apply a batch of committed entries to the state.
    pub apply: DurationStats,
    /// On the leader, the time from sending entries to a member until it acknowledges them.
    pub append: DurationStats,
    /// On the leader, the time from sending a heartbeat to a member until it responds.
    pub heartbeat: DurationStats,
}
