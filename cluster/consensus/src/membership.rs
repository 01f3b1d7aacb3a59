//! Membership management on the leader: which nodes are members, which vote, and which are alive.
//!
//! The reconciler acts only on the state that it observes, takes one step at a time, and may be interrupted at any
//! point. The pure function [`plan`] makes its decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conclave_cluster_state::{Command, DataNodes, NodeId, Quorum};
use conclave_runtime::job::{self, Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Tasks};
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers};
use tokio::time::Instant;

use crate::handle::PROPOSE_TIMEOUT;
use crate::member::MAX_TASK_AGE;
use crate::state_machine::Raft;
use crate::subscriptions::StateReceiver;
use crate::types::Group;
use crate::{Consensus, ConsensusError};

/// A node that sends no acknowledgement for this long is declared dead.
const DEAD_AFTER: FailureTimeout = FailureTimeout::from_millis(700);
/// Maximum lag, in entries, at which a learner may be promoted to voter.
const MAX_PROMOTION_LAG: u64 = 100;
/// A removed node has learned of its removal once it acknowledges a heartbeat that was sent this long afterwards.
const REMOVAL_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// How long a removed node that does not respond still receives the Raft log, so that it learns of its removal and
/// stops.
const REMOVAL_GRACE_PERIOD: FailureTimeout = FailureTimeout::from_millis(5000);
const RECONCILE_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time between reconciliation passes. Under load, the state changes a thousand times a second.
const MIN_RECONCILE_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for a step that needs a majority. A step that times out is retried.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Reconciler {
    raft: Raft,
    consensus: Consensus,
    state: StateReceiver,
    leading_since: Option<Instant>,
    /// When each Raft member was first seen to have been removed from the cluster.
    leaving: BTreeMap<u64, Instant>,
}

/// The membership as observed by the leader.
#[derive(Debug, Default, Clone)]
struct Observed {
    /// Nodes that are registered in the replicated state.
    registered: BTreeSet<u64>,
    data_nodes: DataNodes,
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    /// Whether the group is in joint consensus. A voter change may have been interrupted between its two steps.
    joint: bool,
    /// Members whose log is close to the leader's.
    caught_up: BTreeSet<u64>,
    /// Nodes that the leader has declared dead.
    dead: BTreeSet<u64>,
    leader: u64,
    /// Removed nodes that have stayed members long enough to learn of their removal.
    notified: BTreeSet<u64>,
}

/// The next step towards the desired membership.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    AddLearner(u64),
    SetVoters(BTreeSet<u64>),
    /// Makes this voter the leader, so that the current one can be demoted.
    HandOver(u64),
    Forget(BTreeSet<u64>),
}

/// The reason why a step failed.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error("the node has left the cluster")]
    NotRegistered,
    #[error("the change timed out")]
    Timeout,
    #[error(transparent)]
    Raft(Box<RaftError<Group, ClientWriteError<Group>>>),
    #[error(transparent)]
    Transfer(#[from] ConsensusError),
}

impl Observed {
    fn is_ready(&self, id: u64) -> bool {
        id == self.leader || (self.caught_up.contains(&id) && !self.dead.contains(&id))
    }
}

/// Returns the next membership change, if one is needed. Registered nodes become learners, and [`DataNodes`] says which
/// of them vote. Nodes that are no longer registered are removed.
fn plan(observed: &Observed) -> Option<Step> {
    let members: BTreeSet<u64> = observed.voters.union(&observed.learners).copied().collect();
    if let Some(missing) = observed.registered.difference(&members).next() {
        return Some(Step::AddLearner(*missing));
    }
    let mut desired = data_node_voters(observed);
    let demotes_leader = observed.registered.contains(&observed.leader) && !desired.contains(&observed.leader);
    if demotes_leader {
        let mut successors = desired.intersection(&observed.voters).copied();
        if let Some(successor) = successors.find(|id| observed.is_ready(*id) && !observed.joint) {
            return Some(Step::HandOver(successor));
        }
        desired.insert(observed.leader);
    }
    // A change that the new voters cannot commit would stop the cluster.
    let can_commit = desired.difference(&observed.dead).count() >= Quorum::of(desired.len()).majority();
    if (observed.joint || desired != observed.voters) && can_commit {
        return Some(Step::SetVoters(desired));
    }
    let removed: BTreeSet<u64> = observed.learners.difference(&observed.registered).copied().collect();
    let removed: BTreeSet<u64> = removed.intersection(&observed.notified).copied().collect();
    (!removed.is_empty()).then_some(Step::Forget(removed))
}

fn data_node_voters(observed: &Observed) -> BTreeSet<u64> {
    let staying = observed.voters.intersection(&observed.registered);
    let staying: BTreeSet<NodeId> = staying.copied().map(NodeId).collect();
    let voters = observed.data_nodes.voters(&staying, |id| observed.is_ready(id.0));
    voters.into_iter().map(|id| id.0).collect()
}

impl Work for Reconciler {
    async fn round(&mut self) -> RoundResult {
        self.leading_since.get_or_insert_with(Instant::now);
        let declared = self.update_liveness().await;
        if let Some(step) = plan(&self.observe()) {
            let changed = self.change_membership(step).await;
            changed.map_err(|error| format!("failed to change the membership: {error}"))?;
        }
        declared.map_err(|error| format!("failed to commit node liveness change: {error}"))?;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        job::changed(&mut self.state).await;
    }

    fn suspend(&mut self) {
        self.leading_since = None;
    }
}

impl Reconciler {
    pub(crate) fn start(raft: Raft, consensus: Consensus, tasks: &Tasks) {
        let job = Job::new("membership")
            .every(RECONCILE_INTERVAL)
            .min_delay(MIN_RECONCILE_INTERVAL)
            .max_age(MAX_TASK_AGE)
            .only_while(consensus.leader_condition())
            .handles_shutdown();
        let reconciler = Self {
            raft,
            state: consensus.state(),
            consensus,
            leading_since: None,
            leaving: BTreeMap::new(),
        };
        tasks.spawn_job(job, reconciler);
    }

    /// Declares nodes dead when they stop acknowledging, and alive when they resume.
    async fn update_liveness(&self) -> Result<(), ConsensusError> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let heartbeats = metrics.heartbeat.unwrap_or_default();
        let leading = self.leading_since.map_or(Duration::ZERO, |since| since.elapsed());
        let state = self.consensus.state().borrow().clone();
        let mut result = Ok(());
        for node in state.nodes().values() {
            let since_last_ack = match heartbeats.get(&node.id.0) {
                _ if node.id == self.consensus.me() => Some(Duration::ZERO),
                Some(Some(acked)) => Some(acked.elapsed()),
                Some(None) => Some(leading),
                None => None,
            };
            // Time before this node became the leader does not count towards the timeout.
            let Some(since_last_ack) = since_last_ack.map(|since_last_ack| since_last_ack.min(leading)) else {
                continue;
            };
            let alive = since_last_ack < DEAD_AFTER.get();
            let certain = !alive || heartbeats.get(&node.id.0).is_none_or(Option::is_some);
            if alive != node.alive && certain {
                tracing::info!(node = %node.id, name = node.name, alive, "node liveness changed");
                let command = Command::DeclareNode {
                    node: NodeId(node.id.0),
                    alive,
                };
                // The command is limited to this term, because missing acknowledgements to a deposed leader do not show
                // that the node is dead.
                let declared = self
                    .consensus
                    .propose_in_term(metrics.current_term, command, PROPOSE_TIMEOUT);
                if let Err(error) = declared.await {
                    result = Err(error);
                }
            }
        }
        result
    }

    #[tracing::instrument(name = "membership_change", skip_all, fields(step = ?step))]
    async fn change_membership(&self, step: Step) -> Result<(), StepError> {
        tracing::info!(?step, "membership changes");
        let outcome = tokio::time::timeout(STEP_TIMEOUT, self.apply_step(step)).await;
        outcome.unwrap_or(Err(StepError::Timeout))
    }

    fn observe(&mut self) -> Observed {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let replication = metrics.replication.unwrap_or_default();
        let state = self.consensus.state().borrow().clone();
        let registered: BTreeSet<u64> = state.nodes().keys().map(|id| id.0).collect();
        let members = membership.voter_ids().chain(membership.non_write_voter_ids());
        let removed: BTreeSet<u64> = members.filter(|id| !registered.contains(id)).collect();
        self.leaving.retain(|id, _| removed.contains(id));
        for id in removed {
            self.leaving.entry(id).or_insert_with(Instant::now);
        }
        let heartbeats = metrics.heartbeat.unwrap_or_default();
        let notified = |(id, since): &(&u64, &Instant)| {
            let acknowledged = heartbeats.get(*id).and_then(Option::as_ref);
            acknowledged.is_some_and(|sent| since.elapsed() >= sent.elapsed() + REMOVAL_NOTICE_DELAY)
                || since.elapsed() >= REMOVAL_GRACE_PERIOD.get()
        };
        let is_caught_up = |matched: Option<u64>| matched.is_some_and(|index| index + MAX_PROMOTION_LAG >= last);
        Observed {
            registered,
            data_nodes: state.data_nodes(),
            notified: self.leaving.iter().filter(notified).map(|(id, _)| *id).collect(),
            voters: membership.voter_ids().collect(),
            learners: membership.non_write_voter_ids().collect(),
            joint: membership.get_joint_config().len() > 1,
            caught_up: replication
                .into_iter()
                .filter(|(_, matched)| is_caught_up(matched.as_ref().map(|log_id| log_id.index)))
                .map(|(id, _)| id)
                .collect(),
            dead: state
                .nodes()
                .values()
                .filter(|node| !node.alive)
                .map(|node| node.id.0)
                .collect(),
            leader: metrics.id,
        }
    }

    #[expect(clippy::disallowed_methods, reason = "this is part of the step `VotersChanged`")]
    async fn apply_step(&self, step: Step) -> Result<(), StepError> {
        let changed = match step {
            Step::AddLearner(id) => {
                let state = self.consensus.state().borrow().clone();
                let node = state.nodes().get(&NodeId(id)).ok_or(StepError::NotRegistered)?;
                let node = BasicNode::new(conclave_net::host_port(&node.address, node.ports.peer));
                self.raft.add_learner(id, node, false).await
            }
            Step::SetVoters(voters) => self.raft.change_membership(voters, true).await,
            Step::HandOver(successor) => return Ok(self.consensus.transfer_leader(NodeId(successor)).await?),
            Step::Forget(removed) => {
                self.raft
                    .change_membership(ChangeMembers::RemoveNodes(removed), true)
                    .await
            }
        };
        changed.map(drop).map_err(|error| StepError::Raft(Box::new(error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes a cluster in which all registered nodes hold the data.
    fn observed(registered: &[u64], voters: &[u64], learners: &[u64], caught_up: &[u64]) -> Observed {
        let set = |ids: &[u64]| ids.iter().copied().collect();
        Observed {
            registered: set(registered),
            data_nodes: DataNodes {
                holders: registered.iter().copied().map(NodeId).collect(),
                ..DataNodes::default()
            },
            voters: set(voters),
            learners: set(learners),
            joint: false,
            caught_up: set(caught_up),
            dead: BTreeSet::new(),
            leader: 1,
            notified: set(&[3]),
        }
    }

    fn voters(ids: &[u64]) -> Option<Step> {
        Some(Step::SetVoters(ids.iter().copied().collect()))
    }

    fn with_holders(holders: &[u64], observed: Observed) -> Observed {
        let all: BTreeSet<NodeId> = observed.registered.iter().copied().map(NodeId).collect();
        let holders: BTreeSet<NodeId> = holders.iter().copied().map(NodeId).collect();
        let data_nodes = DataNodes {
            joining: &all - &holders,
            holders,
            ..DataNodes::default()
        };
        Observed { data_nodes, ..observed }
    }

    #[test]
    fn both_of_two_nodes_with_the_data_vote() {
        let joined = observed(&[1, 2], &[1], &[2], &[2]);
        assert_eq!(plan(&with_holders(&[1], joined.clone())), None);
        assert_eq!(plan(&with_holders(&[1, 2], joined)), voters(&[1, 2]));
        let after_removal = observed(&[1, 2], &[1, 2, 3], &[], &[2]);
        assert_eq!(plan(&with_holders(&[1, 2], after_removal)), voters(&[1, 2]));
    }

    #[test]
    fn a_leader_hands_over_before_it_is_demoted() {
        let replaced = observed(&[1, 2, 3, 4], &[1, 2, 3], &[4], &[3, 4]);
        assert_eq!(plan(&with_holders(&[2, 3, 4], replaced)), Some(Step::HandOver(3)));
        let only_voter = observed(&[1, 2], &[1], &[2], &[2]);
        assert_eq!(plan(&with_holders(&[2], only_voter)), voters(&[1, 2]));
    }

    #[test]
    fn the_voters_do_not_change_to_a_group_without_a_live_majority() {
        let mut leaving = with_holders(&[1, 2], observed(&[1, 2, 3], &[1, 2, 3], &[], &[3]));
        leaving.data_nodes.joining.clear();
        leaving.dead.insert(2);
        assert_eq!(plan(&leaving), None);
    }

    #[test]
    fn a_registered_node_becomes_a_learner_and_votes_when_it_has_caught_up() {
        assert_eq!(plan(&observed(&[1, 2], &[1], &[], &[])), Some(Step::AddLearner(2)));
        assert_eq!(plan(&observed(&[1, 2], &[1], &[2], &[])), None);
        let fourth = observed(&[1, 2, 3, 4], &[1, 2, 3], &[4], &[2, 3, 4]);
        assert_eq!(plan(&fourth), voters(&[1, 2, 3, 4]));
    }

    #[test]
    fn removed_node_is_demoted_then_dropped() {
        assert_eq!(plan(&observed(&[1, 2], &[1, 2, 3], &[], &[2, 3])), voters(&[1, 2]));
        let demoted = observed(&[1, 2], &[1, 2], &[3], &[2]);
        assert_eq!(plan(&demoted), Some(Step::Forget(BTreeSet::from([3]))));
        let not_notified = Observed {
            notified: BTreeSet::new(),
            ..demoted
        };
        assert_eq!(plan(&not_notified), None, "the node must learn of its removal first");
    }

    #[test]
    fn learner_that_died_after_catching_up_is_not_promoted() {
        let died = Observed {
            dead: BTreeSet::from([3]),
            ..observed(&[1, 2, 3], &[1, 2], &[3], &[2, 3])
        };
        assert_eq!(plan(&died), None);
    }

    #[test]
    fn interrupted_joint_change_is_completed() {
        let interrupted = Observed {
            joint: true,
            ..observed(&[1, 2, 3], &[1, 2, 3], &[], &[2, 3])
        };
        assert_eq!(plan(&interrupted), voters(&[1, 2, 3]));
    }

    #[test]
    fn stable_membership_needs_no_step() {
        assert_eq!(plan(&observed(&[1, 2, 3], &[1, 2, 3], &[], &[2, 3])), None);
        assert_eq!(
            plan(&Observed {
                leader: 1,
                ..observed(&[1], &[1], &[], &[])
            }),
            None
        );
    }
}
