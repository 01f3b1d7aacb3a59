//! Removes the logs and events of executions that have ended long ago.

use std::time::Duration;

use conclave_runtime::Shutdown;
use conclave_store::Store;

const PERIOD: Duration = Duration::from_secs(600);
/// Between two batches, so that those who write have their turn.
const PAUSE: Duration = Duration::from_secs(1);

/// Keeps them for so many days from their execution's end; 0 is for ever.
pub async fn expire(store: Store, days: u16, shutdown: Shutdown) {
    while days > 0
        && let Some(removed) = shutdown.run_until(store.events_expire(days)).await
    {
        let pause = match removed {
            Ok(0) => PERIOD,
            Ok(_) => PAUSE,
            Err(error) => {
                tracing::info!(%error, "failed to delete expired logs and events; will retry later");
                10 * PAUSE
            }
        };
        if !shutdown.sleep(pause).await {
            return;
        }
    }
}
