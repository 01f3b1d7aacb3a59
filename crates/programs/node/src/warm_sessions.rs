//! Keeps the store's warm sessions open on the standbys, and tells the store about each change of the primary.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::database::{ChangeKind, DatabaseState};
use conclave_consensus::Consensus;
use conclave_postgres::warm_session_options;
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_store::Store;
use tokio::sync::watch;

/// A round sends nothing unless a session is missing.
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

/// The stages of a change of the primary to which the store reacts.
#[derive(Clone, Copy)]
struct PrimaryProgress {
    timeline: Option<u32>,
    is_switching_over: bool,
    is_promoting: bool,
}

impl PrimaryProgress {
    fn of(database: &DatabaseState) -> Self {
        let change = database.change.as_ref();
        Self {
            timeline: database.replication_config.as_ref().map(|config| config.timeline),
            is_switching_over: change.is_some_and(|change| matches!(change.kind, ChangeKind::Switchover(_))),
            is_promoting: change.is_some_and(|change| change.candidate.is_some()),
        }
    }

    fn report_changes(self, previous: Self, store: &Store) {
        if self.is_switching_over && !previous.is_switching_over {
            store.close_surplus_connections();
        }
        if self.is_promoting && !previous.is_promoting {
            store.record_promotion_start();
        } else if previous.timeline.is_some() && self.timeline != previous.timeline {
            store.record_promotion_end();
        }
    }
}

async fn follow_primary(mut states: States, store: Store) {
    let mut previous = PrimaryProgress::of(states.borrow().database());
    loop {
        let database = states.borrow_and_update().database().clone();
        // The pools must find their warm sessions before they may open new connections.
        if let Some(config) = &database.replication_config {
            store.set_primary(&warm_session_options(config.primary));
        }
        let current = PrimaryProgress::of(&database);
        current.report_changes(previous, &store);
        previous = current;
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
        let Some(config) = database.replication_config.as_ref().filter(|_| is_stable) else {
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
