//! Reports this node's condition to the cluster, and gives up the leadership while the node is unfit for it. The
//! database coordinator moves the primary by the same reports.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Context;
use conclave_cluster_state::{ClusterState, NodeId};
use conclave_consensus::{Consensus, NodeCondition, avoided_nodes, is_failover_paused};
use conclave_postgres::Database;
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};

use crate::monitors::Monitors;
use crate::step_down::StepDown;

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
    pub(crate) step_down: StepDown,
}

impl Work for ConditionReporter {
    async fn round(&mut self) -> RoundResult {
        let me = self.consensus.me();
        let state = self.consensus.state().borrow().clone();
        let condition = NodeCondition {
            never_primary: self.never_primary,
            low_disk: self.monitors.disk.shortage().is_some(),
            cannot_commit: self.monitors.cannot_commit(),
            needs_rebuild: self.database.as_ref().is_some_and(Database::needs_rebuild),
        };
        let leadership = self.consensus.leadership().borrow().clone();
        self.step_down
            .observe(condition.cannot_commit, leadership.is_leader, Instant::now());
        if leadership.has_quorum && condition != NodeCondition::of(&state, me) {
            tracing::info!(?condition, "this node's condition has changed");
            let reported = self.consensus.propose(condition.report(me)).await;
            reported.context("failed to report this node's condition")?;
        } else if leadership.is_leader
            && let Some((successor, reason)) = self.choose_transfer(&state, condition)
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

    /// Returns the node to which this leader should transfer the leadership now, and the reason.
    fn choose_transfer(&mut self, state: &ClusterState, condition: NodeCondition) -> Option<(NodeId, &'static str)> {
        if let Some(reason) = condition.reason_to_avoid()
            && let Some(successor) = self.next_leader(state)
        {
            return Some((successor, reason));
        }
        if is_failover_paused(state) || !self.step_down.is_due(Instant::now()) {
            return None;
        }
        let failing = state.nodes_with(|other| other.cannot_commit);
        let mut candidates = self.eligible_leaders(state);
        if self.database.is_none() {
            // No leader can repair an external database.
            candidates.retain(|id| !failing.contains(id));
        }
        let successor = self.step_down.choose(self.consensus.me(), &candidates, &failing)?;
        Some((successor, "it cannot commit"))
    }

    /// Returns the other voters that are alive, reachable and not avoided.
    fn eligible_leaders(&self, state: &ClusterState) -> BTreeSet<NodeId> {
        let mut excluded = avoided_nodes(state);
        excluded.extend(self.consensus.unreachable_peers());
        excluded.insert(self.consensus.me());
        let is_alive = |id: &NodeId| state.nodes().get(id).is_some_and(|node| node.alive);
        let voters = self.consensus.voters().unwrap_or_default();
        voters.difference(&excluded).copied().filter(is_alive).collect()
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
        self.eligible_leaders(state)
            .into_iter()
            .min_by_key(|id| Some(*id) != primary)
    }
}
