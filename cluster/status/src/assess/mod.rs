//! Derives the cluster's health from the nodes' reports. This module does no I/O.

use std::collections::BTreeSet;

use conclave_cluster_state::database::ReplicationConfig;
use conclave_cluster_state::{DataNodes, Hold, NodeId, Quorum};

use crate::details::{ManagedPostgres, PostgresDetails, Role};
use crate::drills::explain_drill;
use crate::links::explain_unreachable_nodes;
use crate::member_changes::{mark_changing_nodes, name_replacement_command};
use crate::risks::cluster_problems;
use crate::{Cause, CauseCode, ClusterStatus, Component, Health, NodeReport, NodeStatus, Reachability, Severity};

/// The inputs that the status itself does not contain.
pub struct Assessment {
    pub data_nodes: DataNodes,
    /// The Raft voters, or `None` during a membership change.
    pub voters: Option<BTreeSet<NodeId>>,
    /// Whether a switchover is in progress. Writes then wait briefly, but do not fail.
    pub is_switching_over: bool,
    pub reachability: Reachability,
    pub hold: Option<Hold>,
}

impl Assessment {
    /// Sets the causes, the failure tolerance and the overall health.
    pub fn apply_to(&self, status: &mut ClusterStatus) {
        status.virtual_ip = crate::VirtualIpStatus::of(status, &self.reachability);
        if !self.is_switching_over {
            mark_outdated_roles(status);
        }
        explain_unreachable_nodes(status);
        mark_lost_writes(status);
        mark_changing_nodes(status, &self.data_nodes, self.voters.as_ref());
        name_replacement_command(status, &self.data_nodes);
        let mut causes = self.outages(status);
        status.failure_tolerance = if causes.is_empty() {
            self.failure_tolerance(status)
        } else {
            0
        };
        let is_available = causes.is_empty();
        causes.extend(status.nodes.iter().flat_map(|node| node.causes.clone()));
        if is_available && !self.is_switching_over && status.failure_tolerance == 0 && status.nodes.len() > 1 {
            let why = "the loss of one more node could stop the cluster";
            causes.push(Cause::new(CauseCode::NoRedundancy, "cluster/redundancy", why, None));
        }
        self.set_causes(status, causes);
    }

    /// Sets the causes and the overall health of a status that lists only some of the nodes.
    pub fn apply_to_partial(&self, status: &mut ClusterStatus) {
        explain_unreachable_nodes(status);
        mark_lost_writes(status);
        let mut causes = raft_outages(status);
        causes.extend(status.nodes.iter().flat_map(|node| node.causes.clone()));
        self.set_causes(status, causes);
    }

    /// Adds the causes that depend on no particular node's report, and sets the overall health.
    fn set_causes(&self, status: &mut ClusterStatus, mut causes: Vec<Cause>) {
        causes.extend(self.reachability.causes(status));
        causes.extend(cluster_problems(status, self.hold));
        status.status = match causes.iter().map(|cause| cause.severity).max() {
            None => Health::Healthy,
            Some(Severity::Warning | Severity::Error) => Health::Degraded,
            Some(Severity::Critical) => Health::Unavailable,
        };
        status.causes = causes;
        explain_drill(status);
    }

    /// Returns the reasons why writes fail.
    fn outages(&self, status: &ClusterStatus) -> Vec<Cause> {
        let mut outages = raft_outages(status);
        let database_outage = if let Some(why) = hung_primary(status) {
            Some((CauseCode::PrimaryHung, why))
        } else if has_wrong_database(status) {
            Some((
                CauseCode::WrongDatabase,
                "no node has this cluster's current database".into(),
            ))
        } else if self.is_switching_over {
            None
        } else if !has_primary(status) {
            Some((CauseCode::NoPrimary, "no PostgreSQL primary is available".into()))
        } else if let Some(why) = blocked_commits(status) {
            Some((CauseCode::CommitsBlocked, why))
        } else if outages.is_empty() && are_commits_failing(status) {
            Some((
                CauseCode::CommitsFailing,
                "the probe commits of all nodes fail or hang".into(),
            ))
        } else {
            None
        };
        outages.extend(database_outage.map(|(code, why)| Cause::new(code, "cluster", why, None)));
        outages
    }

    /// Returns the smallest number of spare nodes among the voters, the holders of the data and the commit quorum.
    fn failure_tolerance(&self, status: &ClusterStatus) -> usize {
        let Some(voters) = &self.voters else { return 0 };
        let is_working = |node: &&NodeStatus| {
            node.alive
                && node.causes.iter().all(|cause| cause.code != CauseCode::DiskHung)
                && node
                    .report
                    .as_ref()
                    .is_some_and(|report| Component::is_healthy(report.parts.raft.as_ref()))
        };
        let working: BTreeSet<NodeId> = status.nodes.iter().filter(is_working).map(|node| node.id).collect();
        let spare_in = |group: &BTreeSet<NodeId>| Quorum::of(group.len()).spare(group.intersection(&working).count());
        let spare = spare_in(voters).min(spare_in(&self.data_nodes.holders));
        let Some(config) = &status.database else { return spare };
        // A standby on an earlier timeline may be streaming from a deposed primary.
        let can_acknowledge =
            |details: &&ManagedPostgres| is_streaming(details) && !is_on_earlier_timeline(details, config);
        let streaming = standbys(status, config).filter_map(postgres).filter(can_acknowledge);
        spare.min(config.quorum().spare(streaming.count() + 1))
    }
}

fn raft_outages(status: &ClusterStatus) -> Vec<Cause> {
    let mut outages = Vec::new();
    if status.minority {
        let why = "this node has no quorum; it rejects writes until it reconnects to a majority";
        outages.push(Cause::new(CauseCode::NoQuorum, "cluster", why, None));
    }
    if status.leader.is_none() {
        let why = "there is no leader; an election is in progress, or the cluster has no quorum";
        outages.push(Cause::new(CauseCode::NoLeader, "cluster", why, None));
    }
    outages
}

/// Describes the primary's disk, if that hangs. A server that hangs in another way may still commit, which the probe
/// commits show.
fn hung_primary(status: &ClusterStatus) -> Option<String> {
    let primary = status.primary()?;
    let hung_disk = primary.causes.iter().find(|cause| cause.code == CauseCode::DiskHung)?;
    Some(format!(
        "the disk of the primary, {}, hangs: {}",
        primary.name, hung_disk.why
    ))
}

fn has_wrong_database(status: &ClusterStatus) -> bool {
    let is_wrong = |report: &NodeReport| {
        let code = report.parts.store.as_ref().and_then(|store| store.health.code);
        matches!(
            code,
            Some(
                CauseCode::DatabaseEmpty
                    | CauseCode::DatabaseForeign
                    | CauseCode::DatabaseWentBack
                    | CauseCode::DatabaseDiffers
            )
        )
    };
    status.reports().next().is_some() && status.reports().all(is_wrong)
}

fn are_commits_failing(status: &ClusterStatus) -> bool {
    let is_failing = |report: &NodeReport| report.store().is_some_and(|store| store.commits_failing);
    status.reports().next().is_some() && status.reports().all(is_failing)
}

fn postgres(node: &NodeStatus) -> Option<&ManagedPostgres> {
    node.report.as_ref()?.managed_postgres()
}

/// A standby that hangs still has its connection, but acknowledges nothing.
fn is_streaming(details: &ManagedPostgres) -> bool {
    details.observation.streaming && details.observation.stall.hung_seconds == 0
}

fn standbys<'a>(status: &'a ClusterStatus, config: &'a ReplicationConfig) -> impl Iterator<Item = &'a NodeStatus> {
    let nodes = status.nodes.iter();
    nodes.filter(|node| node.id != config.primary && config.quorum_members.contains(&node.id))
}

fn is_on_earlier_timeline(details: &ManagedPostgres, config: &ReplicationConfig) -> bool {
    details.observation.timeline < config.timeline
}

/// Adds a cause to each node that keeps lost writes. The node's server works, so its component stays healthy.
fn mark_lost_writes(status: &mut ClusterStatus) {
    for node in &mut status.nodes {
        let Some(details) = postgres(node).filter(|details| !details.lost_writes.is_empty()) else {
            continue;
        };
        let directories = details.lost_writes.join(", ");
        let why = format!(
            "the cluster has lost acknowledged writes, which {} keeps in {directories}",
            node.name
        );
        let what = format!("{}/postgres", node.name);
        node.causes
            .push(Cause::new(CauseCode::DatabaseWritesLost, what, why, None));
        node.status = Health::Degraded;
    }
}

/// Adds a cause to each node whose PostgreSQL contradicts the replication configuration but is reported as healthy.
///
/// A node judges its server by its own copy of the configuration. After a partition, that copy is outdated until the
/// node has caught up with the Raft log, so a deposed primary and its standbys still report that they are healthy.
fn mark_outdated_roles(status: &mut ClusterStatus) {
    let Some(config) = &status.database else { return };
    for node in &mut status.nodes {
        let is_healthy = |report: &&NodeReport| Component::is_healthy(report.parts.postgres.as_ref());
        let Some(details) = node
            .report
            .as_ref()
            .filter(is_healthy)
            .and_then(NodeReport::managed_postgres)
        else {
            continue;
        };
        let contradiction = if details.observation.role == Role::Primary && node.id != config.primary {
            "it runs as a primary"
        } else if is_on_earlier_timeline(details, config) {
            "it is on an earlier timeline"
        } else {
            continue;
        };
        let why = format!(
            "{contradiction}, which contradicts the replication configuration of epoch {}",
            config.epoch
        );
        let what = format!("{}/postgres", node.name);
        node.causes
            .push(Cause::new(CauseCode::PostgresUnhealthy, what, why, None));
        node.status = Health::Degraded;
    }
}

fn has_primary(status: &ClusterStatus) -> bool {
    let Some(primary) = status.primary() else {
        // An external database has no replication configuration, and any node that reaches it can serve requests.
        let is_external = |report: &&NodeReport| matches!(report.postgres(), Some(PostgresDetails::External(_)));
        let mut reports = status.reports().filter(is_external);
        return reports.any(|report| Component::is_healthy(report.parts.postgres.as_ref()));
    };
    match postgres(primary) {
        Some(details) => details.observation.serving.is_some(),
        // This node may be unable to fetch the primary's report, and still be able to query its database.
        None => primary.alive && Component::is_healthy(status.own_report().and_then(|own| own.parts.store.as_ref())),
    }
}

/// Describes the standbys that commits are waiting for, if too few receive WAL.
fn blocked_commits(status: &ClusterStatus) -> Option<String> {
    let (config, primary) = status.database.as_ref().zip(status.primary())?;
    let connected = postgres(primary).map(|details| &details.lag);
    let receives_wal = |node: &&NodeStatus| match (postgres(node), &connected) {
        (Some(details), _) => is_streaming(details),
        (None, Some(connected)) => node.alive && connected.contains_key(&node.name),
        (None, None) => node.alive,
    };
    let (streaming, missing): (Vec<_>, Vec<_>) = standbys(status, config).partition(receives_wal);
    let names: Vec<&str> = missing.iter().map(|node| node.name.as_str()).collect();
    (streaming.len() + 1 < config.quorum().majority()).then(|| {
        format!(
            "commits are waiting for a standby: no WAL reaches {} from {} at {}:{}",
            names.join(" or "),
            primary.name,
            primary.address,
            primary.ports.database
        )
    })
}

#[cfg(test)]
mod tests;
