//! Tracks primary changes. Open console pages are notified of each step, and the new primary records the change in the
//! history.

use conclave_cluster_state::database::ChangeKind;
use conclave_cluster_state::{ClusterState, Trigger};
use conclave_consensus::Consensus;
use conclave_console::WriteAvailability;
use conclave_runtime::{Tasks, clock};
use conclave_status::{FailoverTrigger, PlannedWork, PrimaryChangeRecord, PrimaryMove};
use conclave_store::{PrimaryChange, Store, retry_on_unavailable};
use tokio::sync::{mpsc, watch};

pub(crate) fn track(
    consensus: Consensus,
    store: Store,
    mut ready: watch::Receiver<bool>,
    tasks: &Tasks,
) -> watch::Receiver<WriteAvailability> {
    let (state_sender, state_receiver) = watch::channel(WriteAvailability::Serving);
    let (finished_sender, mut finished_receiver) = mpsc::channel(16);
    let shutdown = tasks.shutdown();
    let proposer = consensus.clone();
    let watching = async move {
        // Until the database is ready, the node is replaying old changes that finished long ago.
        drop(ready.wait_for(|ready| *ready).await);
        let mut states = consensus.state();
        let mut leadership = consensus.leadership();
        let mut in_progress = None;
        loop {
            let state = states.borrow_and_update().clone();
            let change = state
                .database()
                .change
                .as_ref()
                .filter(|change| !matches!(change.kind, ChangeKind::QuorumMembers(_)));
            let now = match change {
                _ if !leadership.borrow_and_update().has_quorum => WriteAvailability::NoQuorum,
                Some(change) if change.candidate.is_some() => WriteAvailability::Promoting,
                Some(_) => WriteAvailability::Electing,
                None => WriteAvailability::Serving,
            };
            state_sender.send_if_modified(|before| std::mem::replace(before, now) != now);
            if let Some(change) = change {
                let record = in_progress.get_or_insert_with(|| begin_record(&state));
                record.is_planned &= change.kind != ChangeKind::Failover;
            } else if let Some(begun) = in_progress.take()
                && let Some(replication) = state
                    .database()
                    .replication_config
                    .as_ref()
                    .filter(|replication| replication.primary == consensus.me())
                && let Err(error) = finished_sender.try_send(finish_record(&state, begun, replication.epoch))
            {
                tracing::warn!(%error, "failed to record a primary change in the history");
            }
            tokio::select! {
                Ok(()) = states.changed() => {}
                Ok(()) = leadership.changed() => {}
                else => return,
            }
        }
    };
    let writing = async move {
        while let Some(record) = finished_receiver.recv().await {
            if let Err(error) = store_record(&proposer, &store, record).await {
                tracing::warn!(%error, "failed to record a primary change in the history");
            }
        }
    };
    tasks.spawn_event_loop("primary change history", async move {
        shutdown.run_until(async { tokio::join!(watching, writing) }).await;
    });
    state_receiver
}

/// Returns the record of a change that has just begun. It lacks the new primary and its epoch.
fn begin_record(state: &ClusterState) -> PrimaryChangeRecord {
    let config = state.database().replication_config.as_ref();
    PrimaryChangeRecord {
        at: clock::now(),
        epoch: 0,
        former: primary_name(state),
        former_timeline: config.map_or(0, |config| config.timeline),
        node: String::new(),
        is_planned: true,
        trigger: None,
        drill: None,
        origin: None,
    }
}

fn finish_record(state: &ClusterState, begun: PrimaryChangeRecord, epoch: u64) -> PrimaryChangeRecord {
    // The list of changes reports a trigger that cannot be decoded.
    let trigger = FailoverTrigger::of_timeline(state, begun.former_timeline)
        .ok()
        .flatten();
    let origin = PlannedWork::new(state, clock::now()).primary_origin(PrimaryMove {
        former: &begun.former,
        former_timeline: begun.former_timeline,
        trigger,
    });
    let follows_clean_stop = origin.is_planned() && origin.trigger != Trigger::Drill;
    PrimaryChangeRecord {
        node: primary_name(state),
        epoch,
        is_planned: begun.is_planned || follows_clean_stop,
        drill: origin.drill,
        origin: Some(origin),
        ..begun
    }
}

/// Stores the change in the cluster state, and in the database for the REST API.
async fn store_record(consensus: &Consensus, store: &Store, record: PrimaryChangeRecord) -> anyhow::Result<()> {
    let proposal = consensus.propose(record.store_command());
    let row = PrimaryChange {
        at: record.at,
        former: record.former,
        node: record.node,
        is_planned: record.is_planned,
        epoch: record.epoch.cast_signed(),
    };
    let (proposed, inserted) = tokio::join!(proposal, retry_on_unavailable(|| store.primary_change_add(&row)));
    proposed?;
    inserted?;
    Ok(())
}

fn primary_name(state: &ClusterState) -> String {
    let node = state
        .database()
        .replication_config
        .as_ref()
        .and_then(|replication| state.nodes().get(&replication.primary));
    node.map(|node| node.name.clone()).unwrap_or_default()
}
