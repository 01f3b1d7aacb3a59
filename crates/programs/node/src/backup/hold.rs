//! Ends the hold in the database once an operator has ended it in the cluster state.
//!
//! A restore sets both. The cluster state holds webhooks and drills also while the database is down, and the database
//! holds executions, schedules, policies and hooks in the transactions that would start them.

use std::time::Duration;

use conclave_consensus::Consensus;
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_store::Store;
use tokio::sync::watch;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The job needs only one successful round. All nodes are stopped for another restore, and the job "database
/// identity" ends the holds that it starts.
pub(super) fn follow_release(consensus: Consensus, store: Store, schema: watch::Receiver<bool>, tasks: &Tasks) {
    let job = Job::new("restore hold")
        .needs(&schema)
        .only_while(consensus.released_condition())
        .retry_after(RETRY_INTERVAL)
        .quiet();
    tasks.spawn_job(job, HoldRelease { consensus, store });
}

struct HoldRelease {
    consensus: Consensus,
    store: Store,
}

impl Work for HoldRelease {
    async fn round(&mut self) -> RoundResult {
        // A node that has just joined learns of the hold only now. The driver then waits for the release.
        if self.consensus.linearizable().await?.is_held() {
            return Ok(Round::More);
        }
        if self.store.hold_exists().await? {
            self.store.hold_end().await?;
            tracing::info!("the hold after the restore has ended");
        }
        Ok(Round::Done)
    }
}
