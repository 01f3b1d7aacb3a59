//! Decides whether planned work explains a change, a cause or an outage. Anything that it does not explain counts as
//! a failure. This module does no I/O.

use conclave_cluster_state::database::ChangeKind;
use conclave_cluster_state::{ClusterState, NodeCondition, Origin, PlannedStop, Quorum, Trigger};
use jiff::{SignedDuration, Timestamp};

use crate::{CauseCode, DrillLock, FailoverTrigger, FaultWindow, Outage, OutageCause};

/// The time that the servers get to recover after a switchover or a restart.
const RECOVERY_PERIOD: SignedDuration = SignedDuration::from_secs(60);
/// The start of an outage is known only to about one heartbeat.
const MARGIN_BEFORE_STOP: SignedDuration = SignedDuration::from_secs(2);
/// A node stops its database and Raft within this time after its last announcement.
const MARGIN_AFTER_STOP: SignedDuration = SignedDuration::from_secs(5);

/// The causes of a node whose manager stops, starts or is cut off.
const MANAGER_SYMPTOMS: &[CauseCode] = &[
    CauseCode::NodeUnreachable,
    CauseCode::NodeMarkedDown,
    CauseCode::NodeStarting,
    CauseCode::NodeWithoutQuorum,
    CauseCode::LeaderUnreachable,
    CauseCode::BrokerUnavailable,
    CauseCode::MetricsUnavailable,
    CauseCode::FilesMissing,
    CauseCode::FilePortBlocked,
    CauseCode::VirtualIpAvoidsNode,
];
/// The causes that the other nodes have meanwhile.
const PEER_SYMPTOMS: &[CauseCode] = &[
    CauseCode::NetworkLink,
    CauseCode::PacketLoss,
    CauseCode::ConsumerDisconnected,
];
/// The causes of a node whose PostgreSQL restarts, and of all nodes while the primary moves.
const DATABASE_SYMPTOMS: &[CauseCode] = &[
    CauseCode::NoLeader,
    CauseCode::NoPrimary,
    CauseCode::CommitsBlocked,
    CauseCode::CommitsFailing,
    CauseCode::CommitWaiting,
    CauseCode::DatabaseUnreachable,
    CauseCode::DatabaseRepair,
    CauseCode::PostgresUnhealthy,
    CauseCode::ReplicationChange,
    CauseCode::ReplicationLag,
    CauseCode::StandbyNotStreaming,
];

/// Returns whether a node has this cause until its first start has finished.
pub fn is_startup_symptom(code: CauseCode) -> bool {
    MANAGER_SYMPTOMS.contains(&code) || DATABASE_SYMPTOMS.contains(&code)
}

/// Planned work that is in progress, or from which the cluster is still recovering.
struct Disturbance {
    origin: Origin,
    /// The node that is stopped or has a drill's fault. A switchover has none.
    node: Option<String>,
    stops_manager: bool,
    moves_primary: bool,
    /// The last time at which the work is known to have been in progress.
    active_at: Timestamp,
}

/// A change of the PostgreSQL primary.
#[derive(Debug, Clone, Copy)]
pub struct PrimaryMove<'a> {
    /// The name of the former primary.
    pub former: &'a str,
    pub former_timeline: u32,
    /// The trigger that the leader recorded, if it began a failover.
    pub trigger: Option<FailoverTrigger>,
}

/// The planned work of a cluster at one time.
#[derive(Clone, Copy)]
pub struct PlannedWork<'a> {
    state: &'a ClusterState,
    now: Timestamp,
}

impl<'a> PlannedWork<'a> {
    pub fn new(state: &'a ClusterState, now: Timestamp) -> Self {
        Self { state, now }
    }

    fn is_recent(self, time: Timestamp) -> bool {
        self.now.duration_since(time) < RECOVERY_PERIOD
    }

    /// Returns the fault of the running drill.
    fn drill_fault(self) -> Option<(FaultWindow, Origin)> {
        let lock = DrillLock::read(self.state)?;
        // Nothing can renew the window while the only node has the fault.
        let fault = match self.state.nodes().len() {
            1 if lock.is_held_at(self.now) => lock.fault.as_ref(),
            _ => lock.current_fault(self.now),
        };
        Some((fault?.clone(), lock.origin()))
    }

    /// Returns the drill that makes a node look as if it had failed.
    pub fn drill_against_manager(self, node: &str) -> Option<Origin> {
        let (fault, origin) = self.drill_fault()?;
        (fault.node == node && fault.disturbs_manager()).then_some(origin)
    }

    /// Returns the stops of the nodes that are absent or have just returned.
    fn recent_stops(self) -> Vec<(String, PlannedStop)> {
        let mut stops = Vec::new();
        for node in self.state.nodes().values() {
            let Some(stop) = self.state.planned_stop(&node.name) else {
                continue;
            };
            if stop.is_in_effect(self.now) || stop.returned_at.is_some_and(|at| self.is_recent(at)) {
                stops.push((node.name.clone(), stop));
            }
        }
        stops
    }

    /// Returns the epoch in which the current primary took over.
    fn epoch_of_primary(self) -> Option<u64> {
        let database = self.state.database();
        Some(database.primary_since(database.replication_config.as_ref()?.primary))
    }

    /// Returns the request for the switchover that chose the current primary.
    fn switchover_to_primary(self) -> Option<Origin> {
        Some(self.state.planned_switchover(self.epoch_of_primary()?)?.origin)
    }

    /// Returns the origin of the change that chose the current primary.
    pub fn primary_origin(self, change: PrimaryMove<'_>) -> Origin {
        if change.trigger.is_none()
            && let Some(origin) = self.switchover_to_primary()
        {
            return origin;
        }
        if let Some(stop) = self.state.planned_stop(change.former)
            && stop.primary_timeline == Some(change.former_timeline)
            && stop.returned_at.is_none_or(|at| self.is_recent(at))
        {
            return stop.origin;
        }
        if let Some((fault, origin)) = self.drill_fault()
            && fault.node == change.former
            && !fault.is_switchover()
        {
            return origin;
        }
        match change.trigger {
            Some(trigger) => Origin::new(Trigger::Failure).because(trigger.describe(change.former)),
            None => self.avoidance_of(change.former).unwrap_or_default(),
        }
    }

    /// Returns the origin of the election that has ended the term of `former`, and made `leader` the leader.
    pub fn leader_origin(self, former: &str, former_term: u64, leader: &str) -> Origin {
        if let Some(transfer) = self.state.planned_transfer()
            && transfer.term >= former_term
            && self.is_recent(transfer.at)
            && self.state.nodes().get(&transfer.to).is_some_and(|to| to.name == leader)
        {
            return transfer.origin;
        }
        if let Some(stop) = self.state.planned_stop(former)
            && stop.leader_term >= Some(former_term)
        {
            return stop.origin;
        }
        let explained = self
            .drill_against_manager(former)
            .or_else(|| self.stop_of_quorum())
            .or_else(|| self.avoidance_of(former));
        explained.unwrap_or_else(|| Origin::new(Trigger::Failure).because(format!("{former} lost the leadership")))
    }

    /// Returns the origin of a loss of the quorum that began at `since`, and that `leader` has observed.
    pub fn quorum_origin(self, leader: &str, since: Timestamp) -> Origin {
        let mut stops = self.recent_stops().into_iter().map(|(_, stop)| stop);
        let stop = stops.find(|stop| stop.stops_manager() && was_stopping_at(stop, since));
        let explained = stop
            .map(|stop| stop.origin)
            .or_else(|| self.drill_against_manager(leader));
        explained.unwrap_or_else(|| Origin::new(Trigger::Failure))
    }

    /// Returns the latest planned stop, if so many nodes were stopped at the same time that no majority was left.
    fn stop_of_quorum(self) -> Option<Origin> {
        let stops = self.recent_stops().into_iter().map(|(_, stop)| stop);
        let stops: Vec<PlannedStop> = stops.filter(PlannedStop::stops_manager).collect();
        let latest = stops.iter().max_by_key(|stop| stop.at)?;
        let was_absent = |stop: &&PlannedStop| stop.returned_at.is_none_or(|returned| returned > latest.at);
        let size = self.state.nodes().len();
        let running = size - stops.iter().filter(was_absent).count();
        // A single node that fails soon after a planned restart has no such excuse.
        (size > 1 && running < Quorum::of(size).majority()).then(|| latest.origin.clone())
    }

    /// Returns why the cluster automatically moves the roles away from a running node.
    fn avoidance_of(self, name: &str) -> Option<Origin> {
        let node = self.state.nodes().values().find(|node| node.name == name)?;
        let reason = match self.state.data_nodes().replacement_of(node.id) {
            Some(_) => "it is being replaced",
            None => NodeCondition::of(self.state, node.id).reason_to_avoid()?,
        };
        let origin = Origin::new(Trigger::Automatic).because(format!("{name} handed over, because {reason}"));
        node.alive.then_some(origin)
    }

    fn disturbances(self) -> Vec<Disturbance> {
        let mut found = Vec::new();
        if let Some((fault, origin)) = self.drill_fault() {
            found.push(Disturbance {
                origin,
                stops_manager: fault.disturbs_manager(),
                moves_primary: fault.has_primary,
                active_at: self.now,
                node: Some(fault.node),
            });
        }
        for (node, stop) in self.recent_stops() {
            found.push(Disturbance {
                node: Some(node),
                stops_manager: stop.stops_manager(),
                moves_primary: stop.primary_timeline.is_some() && self.is_recent(stop.until),
                active_at: stop.returned_at.unwrap_or(self.now),
                origin: stop.origin,
            });
        }
        let epoch = match &self.state.database().change {
            Some(change) if !matches!(change.kind, ChangeKind::QuorumMembers(_)) => Some(change.epoch),
            _ => self.epoch_of_primary(),
        };
        let switchover = epoch.and_then(|epoch| self.state.planned_switchover(epoch));
        // An upgrade of PostgreSQL is a switchover that can take an hour.
        let is_running = |epoch| self.state.database().upgrade_version(epoch).is_some();
        if let Some(switchover) = switchover.filter(|planned| self.is_recent(planned.at) || is_running(planned.epoch)) {
            found.push(Disturbance {
                origin: switchover.origin,
                node: None,
                stops_manager: false,
                moves_primary: true,
                active_at: switchover.at,
            });
        }
        found
    }

    /// Returns the latest work from which a cause follows. `subject` is a node's name or `cluster`, and `failed` names
    /// the nodes that are down although no stop is in effect.
    pub fn behind_cause(self, code: CauseCode, subject: &str, failed: &[&str]) -> Option<Origin> {
        let mut failed = failed.to_vec();
        failed.retain(|node| self.drill_against_manager(node).is_none());
        if failed.contains(&subject) {
            return None;
        }
        let explains = |work: &Disturbance| {
            let is_own = work.node.as_deref() == Some(subject);
            // A failed node is the better explanation for a problem of another node or of the whole cluster.
            if !is_own && !failed.is_empty() {
                return false;
            }
            code == CauseCode::NoRedundancy
                || (DATABASE_SYMPTOMS.contains(&code) && (is_own || work.moves_primary))
                || (MANAGER_SYMPTOMS.contains(&code) && is_own && work.stops_manager)
                || (PEER_SYMPTOMS.contains(&code) && work.stops_manager)
        };
        let explanations = self.disturbances().into_iter().filter(explains);
        explanations.max_by_key(|work| work.active_at).map(|work| work.origin)
    }
}

fn was_stopping_at(stop: &PlannedStop, time: Timestamp) -> bool {
    (stop.at - MARGIN_BEFORE_STOP..=stop.until + MARGIN_AFTER_STOP).contains(&time)
}

impl Outage {
    /// Returns the planned stop that began this outage, unless the primary also failed or a restart was overdue.
    pub fn planned_stop(&self, state: &ClusterState) -> Option<PlannedStop> {
        let during_outage = self.start - MARGIN_BEFORE_STOP..=self.end;
        let primary_stop = state.planned_stop(&self.primary_before);
        let was_primary_stopped = primary_stop.is_some_and(|stop| {
            let has_returned_before = stop.stops_manager() && stop.returned_at.is_some_and(|at| at < self.start);
            !has_returned_before && (was_stopping_at(&stop, self.start) || during_outage.contains(&stop.at))
        });
        let has_primary_survived = self.primary_before == self.primary_after
            && !matches!(self.cause, OutageCause::NodesDown | OutageCause::Failover);
        if !was_primary_stopped && !has_primary_survived {
            return None;
        }
        let mut stops = state.nodes().values().filter_map(|node| state.planned_stop(&node.name));
        stops.find(|stop| was_stopping_at(stop, self.start) && !stop.is_overdue_at(self.end))
    }
}
