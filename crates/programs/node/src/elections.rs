//! Counts the leader changes that this node sees, for the status and the metrics.

use std::time::Duration;

use conclave_consensus::Consensus;
use conclave_runtime::Tasks;
use tokio::sync::watch;
use tokio::time::Instant;

/// The period over which losses of the leadership count as recent.
const WINDOW: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(crate) struct Elections {
    pub(crate) leader_changes: u64,
    /// The times at which this node was replaced as the leader without having asked for it.
    losses: Vec<Instant>,
}

impl Elections {
    pub(crate) fn recent_losses(&self) -> usize {
        self.losses.iter().filter(|at| at.elapsed() < WINDOW).count()
    }
}

pub(crate) fn watch(consensus: Consensus, tasks: &Tasks) -> watch::Receiver<Elections> {
    let (publish, elections) = watch::channel(Elections::default());
    let shutdown = tasks.shutdown();
    tasks.spawn_event_loop("election count", async move {
        let mut leadership = consensus.leadership();
        let mut last = None;
        loop {
            let view = leadership.borrow_and_update().clone();
            if let Some(leader) = view.leader
                && let Some((former, term)) = last.replace((leader, view.term))
                && term != view.term
            {
                publish.send_modify(|elections| {
                    elections.leader_changes += 1;
                    elections.losses.retain(|at| at.elapsed() < WINDOW);
                    if former == consensus.me() && !consensus.has_transferred_leadership(term) {
                        elections.losses.push(Instant::now());
                    }
                });
            }
            if !matches!(shutdown.run_until(leadership.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    });
    elections
}
