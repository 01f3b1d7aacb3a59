//! Keeps the store's warm sessions open on the standbys, and tells the store which of them has been promoted.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::ClusterState;
use conclave_consensus::Consensus;
use conclave_postgres::{FAST_FAILOVER_VERSION, warm_session_options};
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_store::Store;
use tokio::sync::watch;

/// A round sends nothing unless a session is missing or lacks a statement.
const INTERVAL: Duration = Duration::from_secs(3);

type States = watch::Receiver<Arc<ClusterState>>;

pub(crate) fn start(consensus: &Consensus, store: &Store, schema: &watch::Receiver<bool>, tasks: &Tasks) {
    let following = follow_primary(consensus.state(), store.clone());
    tasks.spawn_event_loop("warm session promotion", tasks.until_shutdown(following));
    let job = Job::new("warm sessions").every(INTERVAL).needs(schema);
    let warmer = SessionWarmer {
        states: consensus.state(),
        store: store.clone(),
        epoch: 0,
    };
    tasks.spawn_job(job, warmer);
}

async fn follow_primary(mut states: States, store: Store) {
    loop {
        if let Some(config) = &states.borrow_and_update().database().replication_config {
            store.set_primary(&warm_session_options(config.primary));
        }
        if states.changed().await.is_err() {
            return;
        }
    }
}

struct SessionWarmer {
    states: States,
    store: Store,
    /// The last replication epoch that the previous round saw.
    epoch: u64,
}

impl Work for SessionWarmer {
    async fn round(&mut self) -> RoundResult {
        let state = Arc::clone(&self.states.borrow());
        let database = state.database();
        // The work must not compete with a failover, or with the requests that have waited for it.
        let previous_epoch = std::mem::replace(&mut self.epoch, database.last_epoch);
        let is_stable = previous_epoch == self.epoch && database.change.is_none();
        let is_due = is_stable && state.cluster_version() >= FAST_FAILOVER_VERSION;
        let Some(config) = database.replication_config.as_ref().filter(|_| is_due) else {
            return Ok(Round::Done);
        };
        let mut standbys = Vec::new();
        for id in &config.quorum_members {
            if *id != config.primary && state.nodes().get(id).is_some_and(|node| node.alive) {
                standbys.push(warm_session_options(*id));
            }
        }
        self.store.warm_standbys(&standbys).await;
        Ok(Round::Done)
    }
}
