//! Reports this node's condition to the cluster, and gives up the leadership while the node is unfit for it. The
//! database coordinator moves the primary by the same reports.

use std::time::Duration;

use anyhow::Context;
use conclave_cluster_state::{ClusterState, NodeId};
use conclave_consensus::{Consensus, NodeCondition, avoided_nodes, is_failover_paused};
use conclave_postgres::Database;
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};

use crate::monitors::Monitors;

/// The name of the periodic task.
pub(crate) const TASK: &str = "node condition";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a leadership transfer that failed, because each attempt pauses Raft's writes.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_secs(5);

pub(crate) struct ConditionReporter {
    pub(crate) consensus: Consensus,
    pub(crate) never_primary: bool,
    pub(crate) database: Option<Database>,
    pub(crate) monitors: Monitors,
}

impl Work for ConditionReporter {
    async fn round(&mut self) -> RoundResult {
        let me = self.consensus.me();
        let state = self.consensus.state().borrow().clone();
        let condition = NodeCondition {
            never_primary: self.never_primary,
            low_disk: self.monitors.disk.space().is_some_and(|space| space.is_low),
            cannot_commit: self.monitors.cannot_commit(),
            needs_rebuild: self.database.as_ref().is_some_and(Database::needs_rebuild),
        };
        let leadership = self.consensus.leadership().borrow().clone();
        if leadership.has_quorum && condition != NodeCondition::of(&state, me) {
            tracing::info!(?condition, "this node's condition has changed");
            let reported = self.consensus.propose(condition.report(me)).await;
            reported.context("failed to report this node's condition")?;
        } else if leadership.is_leader
            && let Some(reason) = condition.reason_to_avoid()
            && let Some(successor) = self.next_leader(&state)
        {
            tracing::info!(%successor, "this node is transferring the leadership, because {reason}");
            let transferred = self.consensus.transfer_leader(successor).await;
            if transferred.is_err() {
                tokio::time::sleep(TRANSFER_RETRY_DELAY).await;
            }
            transferred.context("failed to transfer the leadership")?;
        }
        Ok(Round::Done)
    }
}

impl ConditionReporter {
    pub(crate) fn start(self, tasks: &Tasks) {
        tasks.spawn_job(Job::new(TASK).first_delay(CHECK_INTERVAL).every(CHECK_INTERVAL), self);
    }

    /// Returns the voter that should lead instead of this node, preferring the primary. It returns `None` during a
    /// replication change, which a new leader would interrupt.
    fn next_leader(&self, state: &ClusterState) -> Option<NodeId> {
        if is_failover_paused(state) || state.database().change.is_some() {
            return None;
        }
        let primary = state
            .database()
            .replication_config
            .as_ref()
            .map(|config| config.primary);
        let is_alive = |id: &NodeId| state.nodes().get(id).is_some_and(|node| node.alive);
        let voters = self.consensus.voters()?;
        let avoided = avoided_nodes(state);
        voters
            .difference(&avoided)
            .copied()
            .filter(is_alive)
            .min_by_key(|id| Some(*id) != primary)
    }
}
