//! Tracks the executions whose end the database rejects. They cannot show that error themselves, so the job of the
//! supervisor reports it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use conclave_types::ExecutionId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The delay before such an execution is claimed again.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A failure that has not recurred for this long is forgotten, because another manager may have the execution.
const MAX_AGE: Duration = Duration::from_secs(60);

/// Clones share the list.
#[derive(Clone, Default)]
pub(crate) struct FailedEnds(Arc<Mutex<HashMap<ExecutionId, (Instant, String)>>>);

impl FailedEnds {
    pub(crate) fn record(&self, execution: ExecutionId, result: &Result<(), String>) {
        let mut failures = self.0.lock();
        match result {
            Ok(()) => failures.remove(&execution),
            Err(error) => failures.insert(execution, (Instant::now(), error.clone())),
        };
    }

    /// Returns the error of one recent failure.
    pub(crate) fn check(&self) -> Result<(), String> {
        let mut failures = self.0.lock();
        failures.retain(|_, (failed_at, _)| failed_at.elapsed() < MAX_AGE);
        match failures.iter().next() {
            Some((execution, (_, error))) => Err(format!("failed to record the end of execution {execution}: {error}")),
            None => Ok(()),
        }
    }
}
