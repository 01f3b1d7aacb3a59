//! Deletes the logs and events of executions that ended before the retention period.

use std::time::Duration;

use conclave_runtime::{Shutdown, progress};
use conclave_store::Store;

const CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The pause between two batches of deletions, so that writers are not starved.
const BATCH_PAUSE: Duration = Duration::from_secs(1);

/// Deletes logs and events `days` days after their execution ended, and runs until shutdown. Zero keeps them forever.
pub async fn run_retention(store: Store, days: u16, shutdown: Shutdown) {
    while let Some(removed) = shutdown.run_until(store.events_expire(days)).await {
        let pause = match progress::record(removed) {
            Ok(0) => CHECK_INTERVAL,
            Ok(_) => BATCH_PAUSE,
            Err(error) => {
                tracing::info!(%error, "failed to delete expired logs and events; will retry later");
                10 * BATCH_PAUSE
            }
        };
        if !progress::idle(shutdown.sleep(pause)).await {
            return;
        }
    }
}
