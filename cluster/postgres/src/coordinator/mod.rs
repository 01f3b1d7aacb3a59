//! Pure decision logic of the coordinator, which runs on the Raft leader and chooses the primary.
//!
//! [`decide`] takes the replicated state and the observation from each node's driver, and returns the next actions. It
//! keeps no state between calls. The progress of a change is stored in Raft and in the drivers' epoch promises, so if a
//! coordinator dies, the next leader continues from there. Actions are idempotent and carry the epoch.
//!
//! Safety depends only on quorum intersection. A commit is acknowledged when the primary and `acks` standbys have
//! flushed it, which is a majority of the quorum members. A driver that has promised an epoch accepts no WAL and serves
//! no clients from an earlier epoch. Once the nodes that have promised overlap with every majority, the old primary
//! can therefore no longer get a commit acknowledged, and the most advanced of them has every acknowledged commit. One
//! of two members is enough for that. The module `election` deals with nodes whose disk has gone back in time.

mod election;
mod members;
mod trigger;

use std::collections::{BTreeMap, BTreeSet};

use conclave_cluster_state::database::{
    Candidate, ChangeKind, DatabaseCommand, DatabaseState, ReplicationChange, ReplicationConfig,
};
use conclave_cluster_state::{Members, NodeId};
pub use conclave_status::details::{Observation, Role};
use serde::{Deserialize, Serialize};

use election::choose_candidate;
use members::{desired_quorum_members, reinforce, reinforcements};
pub(crate) use trigger::failover_trigger;

/// Time without a response from a driver after which its node counts as lost. It is measured from the start of the
/// first unanswered request. That request is a long poll, so a healthy driver may use part of this time.
pub(crate) const UNRESPONSIVE_TIMEOUT_MS: u64 = 800;
/// How long the server of a reachable primary may be down before a failover starts. With zero, the gap between the
/// start of a process and its first connection would trigger a failover. A slow server is not down: see [`is_hung`].
const SERVER_DOWN_TIMEOUT_MS: u64 = 300;
/// Timeout for the promotion of a candidate, after which the failover restarts in a new epoch.
const PROMOTION_TIMEOUT_MS: u64 = 10_000;
/// Promotion timeout for a candidate that also upgrades the database: one hour for its own copy and one hour for a
/// standby to clone it.
const UPGRADE_TIMEOUT_MS: u64 = 2 * 3_600_000;
/// Time that the managers' own database users get to finish before a switchover disconnects them.
const WRITE_PAUSE_TIMEOUT_MS: u64 = 1_000;
/// Time for the primary's clients to finish and for the successor to catch up, after which a switchover is abandoned.
const DRAIN_TIMEOUT_MS: u64 = 5_000;
/// How long the standbys may receive no WAL from a reachable primary before a failover starts.
const COMMIT_STALL_TIMEOUT_MS: u64 = 4_000;
/// Minimum time between a finished change and an automatic switchover. It limits how often a switchover that keeps
/// failing pauses writes.
const AUTOMATIC_SWITCHOVER_DELAY_MS: u64 = 5_000;
/// A wait counts as a hang only if it is this many times longer than the waits that slow disks or CPUs explain.
const SLOWNESS_FACTOR: u64 = 4;
/// Maximum replication lag at which a standby may become a quorum member.
const MAX_QUORUM_JOIN_LAG_BYTES: u64 = 16 << 20;

/// The coordinator's information about one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeObservation {
    /// The latest observation from the node's driver.
    pub last: Option<Observation>,
    /// Time for which the node has not responded, in milliseconds. Zero while it responds.
    pub unresponsive_ms: u64,
    /// Whether the manager is known not to be running, because the connection was refused.
    pub not_running: bool,
    /// Time for which the node's database has been down while its driver responds, in milliseconds.
    pub down_ms: u64,
    /// Time for which the node's standby has been waiting for WAL without receiving any, in milliseconds.
    pub stalled_ms: u64,
}

impl NodeObservation {
    fn if_responsive(&self) -> Option<&Observation> {
        if self.unresponsive_ms == 0 {
            self.last.as_ref()
        } else {
            None
        }
    }
}

/// All inputs to a decision.
#[derive(Debug, Clone)]
pub struct CoordinatorView<'a> {
    /// The node that runs the coordinator.
    pub me: NodeId,
    /// The replicated database state.
    pub database: &'a DatabaseState,
    pub members: &'a Members,
    pub nodes: &'a BTreeMap<NodeId, NodeObservation>,
    /// Time since the pending change last advanced or the last one finished, in milliseconds.
    pub change_age_ms: u64,
    pub policy: &'a FailoverPolicy,
}

/// The operator's and the nodes' wishes about the primary. They affect only liveness, never safety.
#[derive(Debug, Clone)]
pub struct FailoverPolicy {
    /// Whether the coordinator must not start a failover or a switchover by itself. A change in progress continues,
    /// and a primary that has restarted or gone back in time still needs an election.
    pub is_paused: bool,
    /// Nodes that become primary only if no other node has every acknowledged commit, and then hand over.
    pub avoided: BTreeSet<NodeId>,
    /// The factor for the timeouts that detect failures.
    pub timeout_scale: u64,
}

impl Default for FailoverPolicy {
    fn default() -> Self {
        Self {
            is_paused: false,
            avoided: BTreeSet::new(),
            timeout_scale: 1,
        }
    }
}

impl CoordinatorView<'_> {
    fn scaled(&self, timeout_ms: u64) -> u64 {
        timeout_ms * self.policy.timeout_scale
    }

    /// Returns the timeout for work that writes to a node's disk. It is longer while that node is slow.
    fn scaled_for(&self, node: NodeId, timeout_ms: u64) -> u64 {
        let slowest_seconds = response(self, node).map_or(0, |observed| observed.stall.slowest_seconds);
        self.scaled(timeout_ms) + SLOWNESS_FACTOR * slowest_seconds * 1000
    }
}

/// A command from the coordinator to a driver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DriverCommand {
    /// Create a database cluster if there is none.
    Initialize,
    /// Accept no WAL and serve no clients from any earlier epoch.
    #[serde(rename = "Pledge")]
    PromiseEpoch { epoch: u64 },
    /// On the primary, start a new WAL segment and wait for the standbys. This command is not an epoch promise.
    SwitchWal { epoch: u64 },
    /// Let this node's own database users finish their in-flight work and start nothing new, until a configuration with
    /// this epoch or a later one is committed. This command is not an epoch promise.
    Hold { epoch: u64 },
    /// On the primary, let clients finish and accept no new ones, but keep streaming WAL to the standbys.
    Drain { epoch: u64 },
    /// Stream WAL from `upstream`.
    Follow {
        epoch: u64,
        /// The candidate.
        upstream: NodeId,
    },
    /// Become primary on a new timeline, and verify the quorum with a probe commit.
    Promote {
        epoch: u64,
        /// The timeline to start.
        timeline: u32,
        /// The quorum members, including this node.
        #[serde(rename = "cohort")]
        quorum_members: BTreeSet<NodeId>,
    },
    /// On the primary, switch to new quorum members and verify them with a probe commit.
    #[serde(rename = "Regroup")]
    ChangeQuorum {
        epoch: u64,
        /// The new quorum members.
        #[serde(rename = "cohort")]
        quorum_members: BTreeSet<NodeId>,
        /// The quorum members being replaced. They come from the configuration in which the epoch was claimed, which
        /// the primary may not have applied yet.
        #[serde(rename = "leaving")]
        old_members: BTreeSet<NodeId>,
    },
}

/// An action for the coordinator task to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Commit a step of a replication change through Raft.
    Propose(DatabaseCommand),
    /// Send a command to a node's driver.
    SendCommand(NodeId, DriverCommand),
}

/// Returns the next actions, or none if the cluster is already in the desired state.
pub fn decide(view: &CoordinatorView<'_>) -> Vec<Action> {
    let Some(config) = &view.database.replication_config else {
        return bootstrap(view);
    };
    match &view.database.change {
        None => check_for_change(view, config),
        Some(change) => match &change.kind {
            ChangeKind::Failover => failover(view, config, change),
            ChangeKind::Switchover(to) => switchover(view, config, change, *to),
            ChangeKind::QuorumMembers(quorum_members) => change_quorum(view, config, change, quorum_members),
        },
    }
}

fn response<'a>(view: &CoordinatorView<'a>, node: NodeId) -> Option<&'a Observation> {
    view.nodes.get(&node).and_then(NodeObservation::if_responsive)
}

/// Returns the observation of a node that can act. A node that hangs still responds, but with an outdated observation.
fn observation<'a>(view: &CoordinatorView<'a>, node: NodeId) -> Option<&'a Observation> {
    response(view, node).filter(|_| !is_hung(view, node))
}

/// Returns whether a node's disk or server makes no progress while another quorum member is much faster. If all of them
/// are slow, replacing one would not help.
fn is_hung(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let hung_seconds = response(view, node).map_or(0, |observed| observed.stall.hung_seconds);
    let Some(config) = view.database.replication_config.as_ref().filter(|_| hung_seconds > 0) else {
        return false;
    };
    let others = config.quorum_members.iter().filter(|id| **id != node);
    let mut responses = others.filter_map(|id| response(view, *id));
    responses.any(|other| hung_seconds >= SLOWNESS_FACTOR * other.stall.slowest_seconds)
}

/// Initializes the database on the bootstrap node, then proposes the first configuration with its system identifier.
fn bootstrap(view: &CoordinatorView<'_>) -> Vec<Action> {
    let Some(own) = observation(view, view.me) else {
        return Vec::new();
    };
    match &own.system_id {
        None => vec![Action::SendCommand(view.me, DriverCommand::Initialize)],
        Some(system_id) => vec![Action::Propose(DatabaseCommand::Bootstrap {
            primary: view.me,
            system_id: system_id.clone(),
        })],
    }
}

/// Checks whether a change is needed while none is in progress.
fn check_for_change(view: &CoordinatorView<'_>, config: &ReplicationConfig) -> Vec<Action> {
    if let Some(actions) = replace_failed_primary(view, config) {
        return actions;
    }
    if let Some(addition) = reinforce(view, config, config.primary) {
        return vec![addition];
    }
    let quorum_members = desired_quorum_members(view, config);
    if quorum_members != config.quorum_members {
        return claim(view, ChangeKind::QuorumMembers(quorum_members));
    }
    match successor_of_avoided_primary(view, config) {
        Some(successor) => claim(view, ChangeKind::Switchover(successor)),
        None => Vec::new(),
    }
}

/// Returns the actions for a primary that is lost or cannot commit, or `None` if the primary works or cannot be
/// replaced while it is still running.
fn replace_failed_primary(view: &CoordinatorView<'_>, config: &ReplicationConfig) -> Option<Vec<Action>> {
    if needs_election(view, config) {
        return Some(claim(view, ChangeKind::Failover));
    }
    let actions = || match view.policy.is_paused {
        true => Vec::new(),
        false => claim_failover(view, config),
    };
    if is_lost(view, config.primary) {
        return Some(actions());
    }
    are_commits_stalled(view, config)
        .then(actions)
        .filter(|actions| !actions.is_empty())
}

/// Returns whether the primary is running, but cannot serve again without an election. Its server has either restarted,
/// which it does in recovery, or has gone back in time and lost the standbys that it needs for a commit.
fn needs_election(view: &CoordinatorView<'_>, config: &ReplicationConfig) -> bool {
    let has_restarted = is_lost(view, config.primary) && is_available_standby(view, config.primary);
    let members = config.quorum_members.iter().filter_map(|id| observation(view, *id));
    let streaming = members.filter(|observed| observed.streaming).count();
    has_restarted || (has_standby_ahead(view, config) && streaming + 1 < config.quorum().majority())
}

/// Returns whether a standby has found WAL on the primary's timeline that the primary lacks.
fn has_standby_ahead(view: &CoordinatorView<'_>, config: &ReplicationConfig) -> bool {
    let mut members = config.quorum_members.iter().filter_map(|id| observation(view, *id));
    members.any(|member| member.role == Role::Standby && member.copy.ahead_on_timeline == Some(config.timeline))
}

/// Returns whether too few standbys receive WAL for a commit to be acknowledged, although they are running. A firewall
/// that blocks only the database port has this effect.
///
/// A standby that is far behind does not count. It probably needs WAL that the primary has removed, and a failover
/// would only delay its repair.
fn are_commits_stalled(view: &CoordinatorView<'_>, config: &ReplicationConfig) -> bool {
    let wal_end = |id: NodeId| observation(view, id).map_or(0, |observed| observed.lsn.0);
    let is_stalled = |id: &&NodeId| {
        // A stall that began before the last change says nothing about the current primary.
        let stalled_ms = view
            .nodes
            .get(*id)
            .map_or(0, |node| node.stalled_ms.min(view.change_age_ms));
        let is_close = wal_end(config.primary).saturating_sub(wal_end(**id)) <= MAX_QUORUM_JOIN_LAG_BYTES;
        is_available_standby(view, **id) && is_close && stalled_ms >= view.scaled_for(**id, COMMIT_STALL_TIMEOUT_MS)
    };
    config.quorum_members.iter().filter(is_stalled).count() >= config.quorum().overlap()
}

/// Returns the standby that should take over now, if the primary is on a node that the policy avoids.
fn successor_of_avoided_primary(view: &CoordinatorView<'_>, config: &ReplicationConfig) -> Option<NodeId> {
    let policy = view.policy;
    if policy.is_paused
        || !policy.avoided.contains(&config.primary)
        || view.change_age_ms < AUTOMATIC_SWITCHOVER_DELAY_MS
    {
        return None;
    }
    let primary = observation(view, config.primary).filter(|primary| primary.serving == Some(config.epoch))?;
    let standbys = config.quorum_members.difference(&policy.avoided).copied();
    standbys
        .filter(|id| is_caught_up(view, *id, primary))
        .min_by_key(|id| *id != view.me)
}

fn is_caught_up(view: &CoordinatorView<'_>, node: NodeId, primary: &Observation) -> bool {
    observation(view, node).is_some_and(|observed| {
        observed.role == Role::Standby
            && observed.streaming
            && primary.lsn.0.saturating_sub(observed.lsn.0) <= MAX_QUORUM_JOIN_LAG_BYTES
    })
}

fn claim(view: &CoordinatorView<'_>, kind: ChangeKind) -> Vec<Action> {
    vec![Action::Propose(DatabaseCommand::Claim {
        epoch: view.database.last_epoch + 1,
        kind,
    })]
}

/// Claims an epoch for a failover, if a failover can succeed.
///
/// A primary that is the only quorum member has no failover target, and is elected again when it returns. Otherwise
/// enough standbys must be able to promise the epoch, and a majority must be able to follow the next primary, or the
/// claim would only stop a primary that may still be serving. Recovery from a lost majority can leave a single quorum
/// member that is not the primary; that standby continues alone.
fn claim_failover(view: &CoordinatorView<'_>, config: &ReplicationConfig) -> Vec<Action> {
    let available = config
        .quorum_members
        .iter()
        .filter(|id| is_available_standby(view, **id))
        .count();
    let is_alone = config.quorum_members.iter().all(|id| *id == config.primary);
    let members = config.quorum_members.iter();
    let responsive = members.filter(|id| observation(view, **id).is_some()).count();
    let followers = responsive + reinforcements(view, config).len().min(1);
    if is_alone || available < config.quorum().overlap() || followers < config.quorum().majority() {
        return Vec::new();
    }
    claim(view, ChangeKind::Failover)
}

fn is_available_standby(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    observation(view, node).is_some_and(|observed| observed.role == Role::Standby)
}

fn is_lost(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let down = view
        .nodes
        .get(&node)
        .is_some_and(|observed| observed.down_ms >= view.scaled(SERVER_DOWN_TIMEOUT_MS));
    is_unreachable(view, node) || down || is_hung(view, node)
}

/// Returns whether a node is not running, has timed out or was removed. Every member has an entry in the view, even if
/// it has never responded.
fn is_unreachable(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    view.nodes
        .get(&node)
        .is_none_or(|observed| observed.not_running || observed.unresponsive_ms >= view.scaled(UNRESPONSIVE_TIMEOUT_MS))
}

fn failover(view: &CoordinatorView<'_>, config: &ReplicationConfig, change: &ReplicationChange) -> Vec<Action> {
    match &change.candidate {
        None => choose_candidate(view, config, change.epoch, view.me),
        Some(candidate) => promote(view, config, change.epoch, candidate),
    }
}

/// Returns the next actions of a switchover. The primary first drains its clients, and the successor receives all of
/// its WAL. The rest is a normal failover in which the successor wins ties.
///
/// If the primary or the chosen candidate is lost, the switchover becomes a failover. If it cannot make progress, it is
/// abandoned and the primary serves clients again.
fn switchover(
    view: &CoordinatorView<'_>,
    config: &ReplicationConfig,
    change: &ReplicationChange,
    to: NodeId,
) -> Vec<Action> {
    let epoch = change.epoch;
    if let Some(candidate) = &change.candidate {
        return promote(view, config, epoch, candidate);
    }
    if is_stepping_down(view, config, epoch, to) {
        return choose_candidate(view, config, epoch, to);
    }
    if needs_election(view, config) {
        return claim(view, ChangeKind::Failover);
    }
    if is_lost(view, config.primary) {
        return claim_failover(view, config);
    }
    let Some(successor) = observation(view, to).filter(|observed| observed.role == Role::Standby) else {
        return claim(view, ChangeKind::QuorumMembers(config.quorum_members.clone()));
    };
    let drained = observation(view, config.primary).and_then(|observed| observed.drained);
    let received = drained.is_some_and(|(drained, end)| drained == epoch && successor.lsn >= end);
    // If the successor has promised the epoch, an earlier decision already saw it catch up. The primary may have been
    // ordered to step down since then.
    if received || successor.promised_epoch >= epoch {
        return choose_candidate(view, config, epoch, to);
    }
    if view.change_age_ms > view.scaled(DRAIN_TIMEOUT_MS) {
        return claim(view, ChangeKind::QuorumMembers(config.quorum_members.clone()));
    }
    let busy = |(_, observed): &(&NodeId, &NodeObservation)| {
        observed
            .if_responsive()
            .is_some_and(|observed| observed.quiet != Some(epoch))
    };
    let busy: Vec<NodeId> = view.nodes.iter().filter(busy).map(|(id, _)| *id).collect();
    if !busy.is_empty() && view.change_age_ms < view.scaled(WRITE_PAUSE_TIMEOUT_MS) {
        return busy
            .into_iter()
            .map(|id| Action::SendCommand(id, DriverCommand::Hold { epoch }))
            .collect();
    }
    vec![Action::SendCommand(config.primary, DriverCommand::Drain { epoch })]
}

/// Returns whether the primary's server may be down only because a switchover has ordered it to step down. While
/// another member is down, the election must wait until that server is back as a standby.
fn is_stepping_down(view: &CoordinatorView<'_>, config: &ReplicationConfig, epoch: u64, successor: NodeId) -> bool {
    let has_promised = |node| observation(view, node).is_some_and(|observed| observed.promised_epoch >= epoch);
    let is_in_time = view.change_age_ms <= view.scaled_for(config.primary, PROMOTION_TIMEOUT_MS);
    is_in_time && is_available_standby(view, successor) && has_promised(successor) && has_promised(config.primary)
}

/// Orders the candidate to promote itself and the other nodes to follow it, until the candidate serves clients.
fn promote(view: &CoordinatorView<'_>, config: &ReplicationConfig, epoch: u64, candidate: &Candidate) -> Vec<Action> {
    let chosen = response(view, candidate.node);
    if let Some(observed) = chosen
        && observed.serving == Some(epoch)
    {
        // The system identifier can also change in a failover, because the failover may have interrupted an upgrade.
        let step = match observed.system_id.clone() {
            Some(system_id) if observed.system_id != view.database.system_id => {
                DatabaseCommand::Identify { epoch, system_id }
            }
            _ => DatabaseCommand::Commit {
                epoch,
                switch_lsn: observed.switch_lsn,
            },
        };
        return vec![Action::Propose(step)];
    }
    // The promotion crashed after it started the timeline, or it started a different one. Timeline numbers are never
    // reused.
    let timeline_unusable = |observed: &Observation| match observed.role {
        Role::Standby => observed.timeline >= candidate.timeline,
        Role::Primary => observed.promised_epoch == epoch && observed.timeline != candidate.timeline,
        Role::Empty => true,
        Role::Down => false,
    };
    let unable = chosen.is_some_and(|observed| observed.promised_epoch > epoch || timeline_unusable(observed));
    // A promoted candidate is waiting for its quorum. A retry only helps if there is a majority without this candidate.
    // Otherwise each retry would interrupt the standbys that are being repaired so that they can acknowledge.
    let promoted =
        chosen.is_some_and(|observed| observed.role == Role::Primary && observed.timeline == candidate.timeline);
    let others = config.quorum_members.iter().filter(|id| **id != candidate.node);
    let replaceable = others.filter(|id| is_available_standby(view, **id)).count() >= config.quorum().majority();
    let upgrades = promoted && view.database.upgrade_version(epoch).is_some();
    let timeout = if upgrades {
        UPGRADE_TIMEOUT_MS
    } else {
        view.scaled_for(candidate.node, PROMOTION_TIMEOUT_MS)
    };
    // An upgrade copies the whole database, which can saturate the candidate's disk.
    let hangs = is_hung(view, candidate.node) && replaceable && !upgrades;
    let timed_out = view.change_age_ms > timeout && (!promoted || replaceable);
    // The candidate may be the currently configured primary, whose server is in recovery only because it was ordered to
    // step down.
    if is_unreachable(view, candidate.node) || unable || timed_out || hangs {
        return claim(view, ChangeKind::Failover);
    }
    if let Some(addition) = reinforce(view, config, candidate.node).filter(|_| promoted) {
        return vec![addition];
    }
    let promote = DriverCommand::Promote {
        epoch,
        timeline: candidate.timeline,
        quorum_members: config.quorum_members.clone(),
    };
    let follow = DriverCommand::Follow {
        epoch,
        upstream: candidate.node,
    };
    // A new node may have to copy the candidate before any commit can be acknowledged.
    let mut followers = &config.quorum_members | &reinforcements(view, config);
    followers.retain(|id| *id != candidate.node && observation(view, *id).is_some());
    std::iter::once(Action::SendCommand(candidate.node, promote))
        .chain(followers.iter().map(|id| Action::SendCommand(*id, follow.clone())))
        .collect()
}

fn change_quorum(
    view: &CoordinatorView<'_>,
    config: &ReplicationConfig,
    change: &ReplicationChange,
    quorum_members: &BTreeSet<NodeId>,
) -> Vec<Action> {
    if let Some(actions) = replace_failed_primary(view, config) {
        return actions;
    }
    if let Some(addition) = reinforce(view, config, config.primary) {
        return vec![addition];
    }
    match observation(view, config.primary) {
        Some(primary) if primary.serving == Some(change.epoch) => {
            vec![Action::Propose(DatabaseCommand::Commit {
                epoch: change.epoch,
                switch_lsn: None,
            })]
        }
        _ if view.change_age_ms > view.scaled(PROMOTION_TIMEOUT_MS)
            && desired_quorum_members(view, config) != *quorum_members =>
        {
            claim(view, ChangeKind::QuorumMembers(desired_quorum_members(view, config)))
        }
        _ => {
            let change_quorum = DriverCommand::ChangeQuorum {
                epoch: change.epoch,
                quorum_members: quorum_members.clone(),
                old_members: config.quorum_members.clone(),
            };
            // A node that promised the epoch of an abandoned change has had no upstream since then. It may be needed to
            // acknowledge this change.
            let follow = DriverCommand::Follow {
                epoch: change.epoch,
                upstream: config.primary,
            };
            let is_waiting = |observed: &Observation| {
                config.epoch < observed.promised_epoch && observed.promised_epoch < change.epoch
            };
            let waiting = config
                .quorum_members
                .union(quorum_members)
                .filter(|id| **id != config.primary && observation(view, **id).is_some_and(is_waiting));
            std::iter::once(Action::SendCommand(config.primary, change_quorum))
                .chain(waiting.map(|id| Action::SendCommand(*id, follow.clone())))
                .collect()
        }
    }
}
