//! Database queries and inserts that are retried while the database is unavailable.

use std::time::Duration;

use conclave_runtime::Shutdown;
use conclave_store::{Store, StoreError, retry_on_unavailable};
use conclave_types::{EventRecord, ExecutionId};

const LOOKUP_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The error that is returned when shutdown interrupts the work.
#[derive(Debug)]
pub(crate) struct Stopping;

/// Retries an idempotent database request until shutdown.
async fn retry_until_stopped<T, F>(
    shutdown: &Shutdown,
    request: impl Fn() -> F,
) -> Result<Result<T, StoreError>, Stopping>
where
    F: Future<Output = Result<T, StoreError>>,
{
    shutdown.run_until(retry_on_unavailable(request)).await.ok_or(Stopping)
}

/// Returns those of `ids` that are existing executions. It retries after every error, because a failed lookup must not
/// be mistaken for an empty result.
pub(crate) async fn existing_executions(
    store: &Store,
    ids: &[ExecutionId],
    shutdown: &Shutdown,
) -> Result<Vec<ExecutionId>, Stopping> {
    loop {
        match retry_until_stopped(shutdown, || store.executions_existing(ids)).await? {
            Ok(existing) => return Ok(existing),
            Err(error) => tracing::warn!(%error, "failed to look up executions; delaying their messages"),
        }
        if !shutdown.sleep(LOOKUP_RETRY_DELAY).await {
            return Err(Stopping);
        }
    }
}

/// Stores records. If the database rejects the batch, it stores them one at a time and returns the indices of the
/// rejected ones.
pub(crate) async fn insert(
    store: &Store,
    records: &[EventRecord],
    shutdown: &Shutdown,
) -> Result<Vec<usize>, Stopping> {
    let Err(error) = retry_until_stopped(shutdown, || store.events_insert(records)).await? else {
        return Ok(Vec::new());
    };
    tracing::warn!(%error, records = records.len(), "the database rejected a batch; storing its records individually");
    let mut rejected = Vec::new();
    for (index, record) in records.iter().enumerate() {
        let single = std::slice::from_ref(record);
        if let Err(error) = retry_until_stopped(shutdown, || store.events_insert(single)).await? {
            tracing::error!(%error, message = %record.message_id, "failed to store a record; dropping it");
            rejected.push(index);
        }
    }
    Ok(rejected)
}
