//! Ends the hold in the database once an operator has ended it in the cluster state.
//!
//! A restore sets both. The cluster state holds webhooks and drills also while the database is down, and the database
//! holds executions, schedules, policies and hooks in the transactions that would start them.

use std::time::Duration;

use anyhow::Result;
use conclave_consensus::Consensus;
use conclave_runtime::{Tasks, progress};
use conclave_store::Store;
use tokio::sync::watch;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn follow_release(consensus: Consensus, store: Store, mut schema: watch::Receiver<bool>, tasks: &Tasks) {
    let following = async move {
        progress::record_success();
        let mut state = consensus.state();
        let released = async {
            let is_ready = schema.wait_for(|is_ready| *is_ready).await.is_ok();
            is_ready && state.wait_for(|state| !state.is_held()).await.is_ok()
        };
        if progress::idle(released).await {
            while !matches!(progress::record(end_unless_held(&consensus, &store).await), Ok(true)) {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        // Only a restore, for which all nodes are stopped, starts another hold.
        progress::idle(std::future::pending::<()>()).await;
    };
    tasks.spawn_periodic("restore hold", progress::MAX_AGE, tasks.until_shutdown(following));
}

/// Returns `false` if the cluster is still held. A node that has just joined may not know that yet.
async fn end_unless_held(consensus: &Consensus, store: &Store) -> Result<bool> {
    if consensus.linearizable().await?.is_held() {
        return Ok(false);
    }
    if store.hold_exists().await? {
        store.hold_end().await?;
        tracing::info!("the hold after the restore has ended");
    }
    Ok(true)
}
