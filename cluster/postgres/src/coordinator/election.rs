//! Chooses the next primary from the nodes that have promised an epoch.
//!
//! The most advanced node of a majority has every acknowledged commit, provided that no node of that majority has
//! forgotten one. A node is therefore *proven* only if it has caught up with a primary since its last start. A majority
//! of proven nodes decides at once. Otherwise, the election compares all nodes that are running. Among an even number
//! of members, half of them are as good as a majority here.

use std::cmp::Reverse;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::{ChangeKind, DatabaseCommand, Lsn, ReplicationConfig};
use conclave_status::details::{RepairReason, WalPosition};

use super::{
    Action, CoordinatorView, DriverCommand, Observation, Role, has_standby_ahead, is_available_standby, is_hung,
    is_unreachable, observation, response,
};

/// How long to wait for a promise that could lead to a more convenient choice, or complete a majority.
const MAJORITY_TIMEOUT_MS: u64 = 1_000;
/// How long an election without a proven majority waits for a running node. Raft has already waited for the others.
const PROMISE_TIMEOUT_MS: u64 = 3_000;
/// How long such an election waits for a server that is replaying its WAL.
const RECOVERY_TIMEOUT_MS: u64 = 60_000;

/// A quorum member that has promised the epoch, and whose WAL has settled.
struct Promise<'a> {
    node: NodeId,
    observed: &'a Observation,
    /// The end of its WAL, or `None` if that WAL is known not to belong to the cluster's history.
    position: Option<WalPosition>,
    is_proven: bool,
}

/// Requests epoch promises until the next primary can be chosen. Ties go to `preferred`, then to the lowest ID. In a
/// failover `preferred` is the Raft leader, so that operators find the leader and the primary on the same node.
pub(super) fn choose_candidate(
    view: &CoordinatorView<'_>,
    config: &ReplicationConfig,
    epoch: u64,
    preferred: NodeId,
) -> Vec<Action> {
    let members = || config.quorum_members.iter().copied();
    let promises: Vec<Promise<'_>> = members().filter_map(|id| promise_of(view, config, epoch, id)).collect();
    if let Some(winner) = winner(view, config, &promises, preferred) {
        return vec![Action::Propose(DatabaseCommand::Choose {
            epoch,
            node: winner.node,
            parent: winner.observed.timeline,
            at: winner.observed.lsn,
        })];
    }
    let must_promise = |observed: &Observation| observed.promised_epoch < epoch || observed.drained.is_some();
    members()
        .filter(|id| observation(view, *id).is_some_and(must_promise))
        .map(|id| Action::SendCommand(id, DriverCommand::PromiseEpoch { epoch }))
        .collect()
}

fn promise_of<'a>(
    view: &CoordinatorView<'a>,
    config: &ReplicationConfig,
    epoch: u64,
    node: NodeId,
) -> Option<Promise<'a>> {
    let observed = observation(view, node)?;
    if observed.promised_epoch != epoch || !observed.settled || observed.role != Role::Standby {
        return None;
    }
    let went_back = node == config.primary && observed.timeline == config.timeline && has_standby_ahead(view, config);
    let has_lost_writes = observed
        .copy
        .repair
        .is_some_and(|repair| repair.reason == RepairReason::LostWrites);
    let is_foreign = went_back || has_lost_writes || observed.timeline > view.database.last_timeline;
    Some(Promise {
        node,
        observed,
        position: (!is_foreign).then(|| observed.position()),
        is_proven: !is_foreign && !observed.copy.is_unproven,
    })
}

fn winner<'a, 'b>(
    view: &CoordinatorView<'_>,
    config: &ReplicationConfig,
    promises: &'b [Promise<'a>],
    preferred: NodeId,
) -> Option<&'b Promise<'a>> {
    let has_promised = |id: &NodeId| promises.iter().any(|promise| promise.node == *id);
    let missing: Vec<NodeId> = config
        .quorum_members
        .iter()
        .copied()
        .filter(|id| !has_promised(id))
        .collect();
    let required = required_position(view, config, promises, &missing)?;

    // A primary that only restarted keeps its role while failover is paused, and after a start of the whole cluster.
    let change = view.database.change.as_ref()?;
    let is_first_attempt = change.kind == ChangeKind::Failover && view.database.chosen.is_none();
    let have_all_started = promises.iter().all(|promise| !promise.is_proven);
    let keeps_primary = is_first_attempt && (view.policy.is_paused || have_all_started);
    let is_allowed = |id: NodeId| !view.policy.avoided.contains(&id);
    let is_wanted = |id: NodeId| (id == config.primary) == keeps_primary && is_allowed(id);
    let eligible = promises.iter().filter(|promise| promise.position >= Some(required));
    let has_waited = view.change_age_ms > view.scaled(MAJORITY_TIMEOUT_MS);
    if promises.len() < config.quorum().overlap() {
        // Too few nodes with usable data may be left, for example if two standbys have lost theirs. The promise of the
        // one node that had every commit is then sufficient, because no other node could get a commit acknowledged.
        let had_all_commits = view.database.most_advanced_node()?;
        if !has_waited || !has_promised(&had_all_commits) {
            return None;
        }
        return eligible.max_by_key(|promise| promise.node == had_all_commits);
    }
    let best = eligible.max_by_key(|promise| {
        let id = promise.node;
        (
            is_allowed(id),
            is_wanted(id),
            promise.position,
            id == preferred,
            Reverse(id),
        )
    })?;
    // One more promise may make a wanted node eligible, so the choice of any other node waits briefly for it.
    let may_improve = !has_waited && missing.iter().any(|id| is_available_standby(view, *id));
    (is_wanted(best.node) || !may_improve).then_some(best)
}

/// Returns the position that the next primary must have, or `None` while the election must wait for a `missing` node.
fn required_position(
    view: &CoordinatorView<'_>,
    config: &ReplicationConfig,
    promises: &[Promise<'_>],
    missing: &[NodeId],
) -> Option<WalPosition> {
    let highest = promises.iter().filter_map(|promise| promise.position).max()?;
    let acknowledged = acknowledged_position(view, config);
    if highest < acknowledged {
        // Any choice would certainly lose commits, so no timeout ends this wait.
        let is_empty = |node: &Observation| node.role == Role::Empty && !node.copy.is_recovering;
        let may_have_commits = |id: &NodeId| view.nodes.contains_key(id) && !response(view, *id).is_some_and(is_empty);
        return (!missing.iter().any(may_have_commits)).then_some(highest);
    }
    let proven = promises.iter().filter(|promise| promise.is_proven);
    let mut positions: Vec<WalPosition> = proven.filter_map(|promise| promise.position).collect();
    positions.sort_unstable();
    match positions.get(config.quorum().overlap() - 1) {
        Some(leads_majority) => Some(acknowledged.max(*leads_majority)),
        None if missing.iter().any(|id| is_awaited(view, *id)) => None,
        None => Some(highest),
    }
}

/// Returns the highest position that Raft or any node, even one that has since failed, knows to be acknowledged.
fn acknowledged_position(view: &CoordinatorView<'_>, config: &ReplicationConfig) -> WalPosition {
    let committed = WalPosition {
        timeline: config.timeline,
        lsn: Lsn(0),
    };
    let reports = view
        .nodes
        .values()
        .filter_map(|node| node.last.as_ref()?.copy.acknowledged);
    let current = reports.filter(|position| position.timeline == config.timeline);
    current.fold(committed, WalPosition::max)
}

fn is_awaited(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let last = view.nodes.get(&node).and_then(|node| node.last.as_ref());
    // A server that has just finished its recovery needs a moment to settle.
    let is_recovering = last.is_some_and(|last| {
        let is_settling = last.role == Role::Standby && last.promised_epoch == view.database.last_epoch;
        last.copy.is_recovering || is_settling
    });
    let timeout = if is_recovering {
        RECOVERY_TIMEOUT_MS
    } else {
        PROMISE_TIMEOUT_MS
    };
    !is_unreachable(view, node) && !is_hung(view, node) && view.change_age_ms <= view.scaled(timeout)
}
