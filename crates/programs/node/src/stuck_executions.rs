//! Decides which executions are stuck. It uses a monotonic clock, so a wrong wall clock cannot make them look stuck.
//! This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_runtime::Live;
use conclave_store::ActiveExecution;
use tokio::time::Instant;
use uuid::Uuid;

/// A manager claims a pending execution within seconds.
const MAX_PENDING_TIME: Duration = Duration::from_secs(300);
const MAX_REPORTED: usize = 10;

pub(crate) struct StuckExecutions {
    /// The time without progress after which an execution is stuck, or zero if none ever is.
    limit: Live<Duration>,
    /// Each active execution, and the time since which it has been the same.
    known: BTreeMap<Uuid, (ActiveExecution, Instant)>,
}

impl StuckExecutions {
    pub(crate) fn new(limit: Live<Duration>) -> Self {
        let known = BTreeMap::new();
        Self { limit, known }
    }

    /// Records the executions that are active now, and returns some that are stuck, the pending ones first.
    pub(crate) fn update(&mut self, active: &[ActiveExecution], now: Instant) -> Vec<ActiveExecution> {
        let entry = |execution: &ActiveExecution| {
            let unchanged = self.known.get(&execution.id).filter(|(known, _)| known == execution);
            (execution.id, unchanged.copied().unwrap_or((*execution, now)))
        };
        self.known = active.iter().map(entry).collect();
        let is_stuck = |(execution, since): &&(ActiveExecution, Instant)| {
            let limit = if execution.is_pending {
                self.limit.get().min(MAX_PENDING_TIME)
            } else {
                self.limit.get()
            };
            !limit.is_zero() && now - *since >= limit
        };
        let stuck = self.known.values().filter(is_stuck);
        let mut stuck: Vec<ActiveExecution> = stuck.map(|(execution, _)| *execution).collect();
        stuck.sort_by_key(|execution| !execution.is_pending);
        stuck.truncate(MAX_REPORTED);
        stuck
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_execution_is_stuck_only_while_it_makes_no_progress() {
        let mut tracker = StuckExecutions::new(Duration::from_secs(3600).into());
        let start = Instant::now();
        let mut stuck_at = |minutes: u64, progress: i64| {
            let execution = |id, is_pending, progress| ActiveExecution {
                id: Uuid::from_u128(id),
                is_pending,
                progress,
            };
            let active = [execution(1, true, 0), execution(2, false, progress)];
            let stuck = tracker.update(&active, start + Duration::from_secs(minutes * 60));
            stuck.iter().map(|execution| execution.id.as_u128()).collect::<Vec<_>>()
        };
        assert!(stuck_at(0, 1).is_empty());
        assert_eq!(stuck_at(5, 1), [1]);
        assert_eq!(stuck_at(60, 1), [1, 2]);
        assert_eq!(stuck_at(61, 2), [1]);
    }
}
