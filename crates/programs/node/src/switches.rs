//! Follows changes of the primary: open pages are told of their steps, and the new primary writes each one down.

use conclave_catalog::ClusterState;
use conclave_catalog::database::ChangeKind;
use conclave_consensus::Consensus;
use conclave_console::Standing;
use conclave_runtime::{Tasks, clock};
use conclave_store::{Store, Switch, patiently};
use tokio::sync::{mpsc, watch};

pub(crate) fn follow(
    consensus: Consensus,
    store: Store,
    mut ready: watch::Receiver<bool>,
    tasks: &Tasks,
) -> watch::Receiver<Standing> {
    let ((standing, told), (ended, mut switches), shutdown) =
        (watch::channel(Standing::Serving), mpsc::channel(16), tasks.shutdown());
    let watching = async move {
        // Until then it reads of changes that are long over.
        drop(ready.wait_for(|ready| *ready).await);
        let (mut states, mut leadership, mut begun) = (consensus.state(), consensus.leadership(), None);
        loop {
            let state = states.borrow_and_update().clone();
            let change = state
                .database()
                .change
                .as_ref()
                .filter(|change| !matches!(change.kind, ChangeKind::Cohort(_)));
            let now = match change {
                _ if !leadership.borrow_and_update().has_quorum => Standing::CutOff,
                Some(change) if change.candidate.is_some() => Standing::Promoting,
                Some(_) => Standing::Choosing,
                None => Standing::Serving,
            };
            standing.send_if_modified(|before| std::mem::replace(before, now) != now);
            if let Some(change) = change {
                begun.get_or_insert_with(|| (clock::now(), primary(&state), change.kind != ChangeKind::Failover));
            } else if let Some((at, former, is_planned)) = begun.take()
                && let Some(rule) = state
                    .database()
                    .rule
                    .as_ref()
                    .filter(|rule| rule.primary == consensus.me())
                && let Err(error) = ended.try_send(Switch {
                    at,
                    former,
                    node: primary(&state),
                    is_planned,
                    epoch: rule.epoch.cast_signed(),
                })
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
        while let Some(switch) = switches.recv().await {
            if let Err(error) = patiently(|| store.switch_add(&switch)).await {
                tracing::warn!(%error, "failed to record a primary change in the history");
            }
        }
    };
    tasks.spawn("primary change history", async move {
        shutdown.run_until(async { tokio::join!(watching, writing) }).await;
    });
    told
}

fn primary(state: &ClusterState) -> String {
    let node = state
        .database()
        .rule
        .as_ref()
        .and_then(|rule| state.nodes().get(&rule.primary));
    node.map(|node| node.name.clone()).unwrap_or_default()
}
