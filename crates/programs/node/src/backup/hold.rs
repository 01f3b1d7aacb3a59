//! Makes the hold in the database follow the hold in the cluster state.
//!
//! The cluster state holds webhooks and drills also while the database is down, and the database holds executions,
//! schedules, policies and hooks in the transactions that would start them. A restore sets both holds.

use std::time::Duration;

use conclave_cluster_state::Hold;
use conclave_consensus::Consensus;
use conclave_runtime::Tasks;
use conclave_runtime::job::{self, Job, Round, RoundResult, Work};
use conclave_store::Store;
use tokio::sync::watch;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a read-only cluster holds the executions of requests that were still in progress.
const READ_ONLY_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the job. The returned flag becomes `true` after its first round, which waits for both given flags.
pub(super) fn start(
    consensus: Consensus,
    store: Store,
    schema: &watch::Receiver<bool>,
    is_claim_checked: &watch::Receiver<bool>,
    tasks: &Tasks,
) -> watch::Receiver<bool> {
    let job = Job::new("restore hold")
        .needs(schema)
        .needs(is_claim_checked)
        .retry_after(RETRY_INTERVAL)
        .quiet();
    let (round_ended, has_round_ended) = watch::channel(false);
    let sync = HoldSync {
        consensus,
        store,
        hold: None,
        round_ended,
    };
    tasks.spawn_job(job, sync);
    has_round_ended
}

struct HoldSync {
    consensus: Consensus,
    store: Store,
    /// The hold that the last round has read.
    hold: Option<Hold>,
    round_ended: watch::Sender<bool>,
}

impl Work for HoldSync {
    async fn round(&mut self) -> RoundResult {
        let result = self.sync().await;
        // A database that rejects writes must still serve reads. The executor does not rely on this job to stay idle.
        self.round_ended
            .send_if_modified(|has_ended| !std::mem::replace(has_ended, true));
        result
    }

    async fn wake(&mut self) {
        let mut states = self.consensus.state();
        while states.borrow_and_update().hold() == self.hold {
            job::changed(&mut states).await;
        }
    }

    fn next_delay(&self) -> Option<Duration> {
        self.hold?.read_only_reason().map(|_| READ_ONLY_INTERVAL)
    }
}

impl HoldSync {
    async fn sync(&mut self) -> RoundResult {
        // Without this, a failed read would leave a difference that starts the next round at once.
        self.hold = self.consensus.state().borrow().hold();
        self.hold = self.consensus.linearizable().await?.hold();
        match self.hold {
            Some(Hold::Superseded | Hold::Reverted) => self.store.hold_begin().await?,
            Some(Hold::Restored | Hold::RestoredCopy) => {}
            // A round that has read an older state may have ended the hold that the snapshot's restore began.
            Some(Hold::ForeignSnapshot) => {
                if !self.store.hold_exists().await? {
                    self.store.hold_begin().await?;
                }
            }
            None => {
                if self.store.hold_exists().await? {
                    self.store.hold_end().await?;
                    tracing::info!("the hold has ended");
                }
            }
        }
        Ok(Round::Done)
    }
}
