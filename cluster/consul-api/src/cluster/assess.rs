//! Derives the cluster's health from the nodes' reports. This module does no I/O.

use std::collections::BTreeSet;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::ReplicationConfig;

use super::report::{ArchiveDetails, PostgresDetails, RaftDetails};
use super::{Cause, CauseCode, ClusterStatus, Health, NodeReport, NodeStatus, Severity};

/// Number of unintended leadership losses in five minutes from which elections count as frequent.
const FREQUENT_ELECTIONS: u32 = 5;

/// The inputs that the status itself does not contain.
pub(super) struct Assessment {
    /// The Raft voters, or `None` during a membership change.
    pub(super) voters: Option<BTreeSet<NodeId>>,
    /// Whether a switchover is in progress. Writes then wait briefly, but do not fail.
    pub(super) is_switching_over: bool,
}

impl Assessment {
    /// Sets the causes, the failure tolerance and the overall health.
    pub(super) fn apply_to(&self, status: &mut ClusterStatus) {
        if !self.is_switching_over {
            mark_outdated_roles(status);
        }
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
        causes.extend(risks(status));
        status.status = match causes.iter().map(|cause| cause.severity).max() {
            None => Health::Healthy,
            Some(Severity::Warning | Severity::Error) => Health::Degraded,
            Some(Severity::Critical) => Health::Unavailable,
        };
        status.causes = causes;
    }

    /// Returns the reasons why writes fail.
    fn outages(&self, status: &ClusterStatus) -> Vec<Cause> {
        let mut outages = Vec::new();
        let mut add = |code, why: &str| outages.push(Cause::new(code, "cluster", why, None));
        if status.minority {
            add(
                CauseCode::NoQuorum,
                "this node has no quorum; it rejects writes until it reconnects to a majority",
            );
        }
        if status.leader.is_none() {
            add(
                CauseCode::NoLeader,
                "there is no leader; an election is in progress, or the cluster has no quorum",
            );
        }
        if self.is_switching_over {
            return outages;
        }
        if !has_primary(status) {
            add(CauseCode::NoPrimary, "no PostgreSQL primary is available");
        } else if let Some(why) = blocked_commits(status) {
            add(CauseCode::CommitsBlocked, &why);
        }
        outages
    }

    /// Returns the smaller of the spare nodes in the Raft group and in the synchronous quorum.
    fn failure_tolerance(&self, status: &ClusterStatus) -> usize {
        let Some(voters) = &self.voters else { return 0 };
        let is_voting = |node: &&NodeStatus| {
            voters.contains(&node.id)
                && node.alive
                && node.report.as_ref().is_some_and(|report| report.is_healthy("raft"))
        };
        let raft = status
            .nodes
            .iter()
            .filter(is_voting)
            .count()
            .saturating_sub(voters.len() / 2 + 1);
        let Some(config) = &status.database else { return raft };
        // A standby on an earlier timeline may be streaming from a deposed primary.
        let can_acknowledge = |details: &PostgresDetails| details.streaming && !is_on_earlier_timeline(details, config);
        let streaming = standbys(status, config).filter_map(postgres).filter(can_acknowledge);
        raft.min((streaming.count() + 1).saturating_sub(config.majority()))
    }
}

fn postgres(node: &NodeStatus) -> Option<PostgresDetails> {
    Some(node.report.as_ref()?.details("postgres"))
}

fn reports(status: &ClusterStatus) -> impl Iterator<Item = &NodeReport> {
    status.nodes.iter().filter_map(|node| node.report.as_ref())
}

fn standbys<'a>(status: &'a ClusterStatus, config: &'a ReplicationConfig) -> impl Iterator<Item = &'a NodeStatus> {
    let nodes = status.nodes.iter();
    nodes.filter(|node| node.id != config.primary && config.quorum_members.contains(&node.id))
}

fn is_on_earlier_timeline(details: &PostgresDetails, config: &ReplicationConfig) -> bool {
    details.timeline.is_some_and(|timeline| timeline < config.timeline)
}

/// Adds a cause to each node whose PostgreSQL contradicts the replication configuration but is reported as healthy.
///
/// A node judges its server by its own copy of the configuration. After a partition, that copy is outdated until the
/// node has caught up with the Raft log, so a deposed primary and its standbys still report that they are healthy.
fn mark_outdated_roles(status: &mut ClusterStatus) {
    let Some(config) = &status.database else { return };
    for node in &mut status.nodes {
        let Some(report) = node.report.as_ref().filter(|report| report.is_healthy("postgres")) else {
            continue;
        };
        let details: PostgresDetails = report.details("postgres");
        let contradiction = if details.role == "primary" && node.id != config.primary {
            "it runs as a primary"
        } else if is_on_earlier_timeline(&details, config) {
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
        let is_external = |report: &NodeReport| report.details::<PostgresDetails>("postgres").role == "external";
        return reports(status).any(|report| is_external(report) && report.is_healthy("postgres"));
    };
    match postgres(primary) {
        Some(details) => details.serving.is_some(),
        // This node may be unable to fetch the primary's report, and still be able to query its database.
        None => primary.alive && status.own_report().is_some_and(|report| report.is_healthy("store")),
    }
}

/// Describes the standbys that commits are waiting for, if too few receive WAL.
fn blocked_commits(status: &ClusterStatus) -> Option<String> {
    let (config, primary) = status.database.as_ref().zip(status.primary())?;
    let connected = postgres(primary).map(|details| details.lag);
    let is_streaming = |node: &&NodeStatus| match (postgres(node), &connected) {
        (Some(details), _) => details.streaming,
        (None, Some(connected)) => node.alive && connected.contains_key(&node.name),
        (None, None) => node.alive,
    };
    let (streaming, missing): (Vec<_>, Vec<_>) = standbys(status, config).partition(is_streaming);
    let names: Vec<&str> = missing.iter().map(|node| node.name.as_str()).collect();
    (streaming.len() + 1 < config.majority()).then(|| {
        format!(
            "commits are waiting for a standby: no WAL reaches {} from {} at {}:{}",
            names.join(" or "),
            primary.name,
            primary.address,
            primary.ports.database
        )
    })
}

/// Returns the warnings that do not depend on which nodes are running.
fn risks(status: &ClusterStatus) -> Vec<Cause> {
    let mut risks = Vec::new();
    if reports(status).any(|report| report.details::<ArchiveDetails>("archive").backup.count == Some(0)) {
        let why = "there is no base backup, so the archive cannot be restored";
        risks.push(Cause::new(CauseCode::NoBaseBackup, "cluster/backup", why, None));
    }
    let losses = reports(status).map(|report| report.details::<RaftDetails>("raft").recent_leadership_losses);
    let losses: u32 = losses.sum();
    if losses >= FREQUENT_ELECTIONS {
        let why = format!("a running leader was replaced {losses} times in the last five minutes");
        risks.push(Cause::new(CauseCode::FrequentElections, "cluster/elections", why, None));
    }
    if status.failover_paused {
        let why = "automatic failover is paused, so a failed primary is not replaced";
        risks.push(Cause::new(CauseCode::FailoverPaused, "cluster/failover", why, None));
    }
    risks
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeMap;

    use conclave_cluster_state::database::Lsn;
    use conclave_cluster_state::{NodePorts, NodeRecord};
    use jiff::{SignedDuration, Timestamp};
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::{ComponentHealth, LeaderStatus};

    fn component(details: Value) -> ComponentHealth {
        ComponentHealth {
            healthy: true,
            cause: None,
            code: None,
            since: Timestamp::UNIX_EPOCH,
            details,
        }
    }

    fn record(id: u64) -> NodeRecord {
        NodeRecord {
            id: NodeId(id),
            name: format!("node{id}"),
            address: format!("192.0.2.1{id}"),
            ports: NodePorts::default(),
            joined_at: Timestamp::UNIX_EPOCH,
            alive: true,
            down_since: None,
        }
    }

    fn report(id: u64) -> NodeReport {
        let postgres = match id {
            1 => json!({"role": "primary", "serving": 2}),
            _ => json!({"role": "standby", "streaming": true}),
        };
        let parts = [
            ("raft", Value::Null),
            ("postgres", postgres),
            ("store", Value::Null),
            ("archive", Value::Null),
        ];
        NodeReport {
            node: NodeId(id),
            name: format!("node{id}"),
            version: "0.3.0".into(),
            pid: 4711,
            started_at: Some(Timestamp::UNIX_EPOCH),
            clock: Timestamp::UNIX_EPOCH,
            ready: true,
            parts: BTreeMap::from(parts.map(|(name, details)| (name.to_owned(), component(details)))),
        }
    }

    /// Returns the assessed status of a healthy cluster whose leader and primary is node1, after applying `change`.
    pub(in crate::cluster) fn assessed(
        size: u64,
        change: impl FnOnce(&mut ClusterStatus, &mut Assessment),
    ) -> ClusterStatus {
        // A cluster of even size has one node that does not vote.
        let voters: BTreeSet<NodeId> = (1..=size - (1 - size % 2)).map(NodeId).collect();
        let node = |id| NodeStatus::from_report(&record(id), Ok(report(id)), None, id == 1);
        let mut status = ClusterStatus {
            cluster_id: "51de3e69-1198-4921-8b72-e703d7ba2fee".into(),
            status: Health::Healthy,
            answered_by: "node1".into(),
            minority: false,
            failure_tolerance: 0,
            failover_paused: false,
            leader: Some(LeaderStatus {
                id: NodeId(1),
                name: "node1".into(),
            }),
            term: 1,
            database: Some(ReplicationConfig {
                epoch: 2,
                primary: NodeId(1),
                acks: ReplicationConfig::required_acks(voters.len()),
                quorum_members: voters.clone(),
                timeline: 1,
                switch_lsn: Lsn(0),
            }),
            files_version: 0,
            causes: Vec::new(),
            nodes: (1..=size).map(node).collect(),
        };
        let mut assessment = Assessment {
            voters: Some(voters),
            is_switching_over: false,
        };
        change(&mut status, &mut assessment);
        assessment.apply_to(&mut status);
        status
    }

    pub(in crate::cluster) fn stop(status: &mut ClusterStatus, id: u64) {
        let record = NodeRecord {
            alive: false,
            down_since: Some(Timestamp::UNIX_EPOCH),
            ..record(id)
        };
        status.nodes[id as usize - 1] = NodeStatus::from_report(&record, Err("connection refused".into()), None, false);
    }

    fn set_details(status: &mut ClusterStatus, id: usize, name: &str, details: Value) {
        status.nodes[id - 1]
            .report
            .as_mut()
            .unwrap()
            .parts
            .insert(name.into(), component(details));
    }

    fn summary(status: &ClusterStatus) -> (Health, usize, Vec<&'static str>) {
        let codes = status.causes.iter().map(|cause| cause.code.as_str());
        (status.status, status.failure_tolerance, codes.collect())
    }

    #[test]
    fn failure_tolerance_counts_the_spare_nodes() {
        assert_eq!(summary(&assessed(1, |_, _| {})), (Health::Healthy, 0, vec![]));
        assert_eq!(
            summary(&assessed(2, |_, _| {})),
            (Health::Degraded, 0, vec!["no_redundancy"])
        );
        assert_eq!(summary(&assessed(3, |_, _| {})), (Health::Healthy, 1, vec![]));
        assert_eq!(summary(&assessed(5, |_, _| {})), (Health::Healthy, 2, vec![]));
        assert_eq!(
            summary(&assessed(5, |status, _| stop(status, 2))),
            (Health::Degraded, 1, vec!["node_unreachable"])
        );
        let one_down = assessed(3, |status, _| stop(status, 2));
        assert_eq!(
            summary(&one_down),
            (Health::Degraded, 0, vec!["node_unreachable", "no_redundancy"])
        );
        assert!(one_down.is_node_ready());
    }

    #[test]
    fn primary_without_standbys_is_an_outage() {
        let status = assessed(3, |status, _| {
            set_details(status, 2, "postgres", json!({"role": "standby"}));
            set_details(status, 3, "postgres", json!({"role": "standby"}));
        });
        assert_eq!(summary(&status), (Health::Unavailable, 0, vec!["commits_blocked"]));
        assert!(
            status.causes[0]
                .why
                .ends_with("node2 or node3 from node1 at 192.0.2.11:15432"),
            "{:?}",
            status.causes
        );
        assert!(!status.is_node_ready());
    }

    #[test]
    fn primary_that_does_not_serve_is_an_outage_except_in_a_switchover() {
        let drain = |status: &mut ClusterStatus| set_details(status, 1, "postgres", json!({"role": "primary"}));
        assert_eq!(summary(&assessed(3, |status, _| drain(status))).2, ["no_primary"]);
        let switchover = assessed(3, |status, assessment| {
            drain(status);
            assessment.is_switching_over = true;
        });
        assert!(switchover.status != Health::Unavailable && switchover.is_node_ready());
    }

    #[test]
    fn deposed_primary_is_not_healthy_even_if_it_says_so() {
        let deposed = |status: &mut ClusterStatus| {
            set_details(status, 3, "postgres", json!({"role": "primary", "serving": 1}));
        };
        let status = assessed(3, |status, _| deposed(status));
        assert_eq!(
            summary(&status),
            (Health::Degraded, 0, vec!["postgres_unhealthy", "no_redundancy"])
        );
        assert_eq!(status.causes[0].what, "node3/postgres");
        assert_eq!(status.nodes[2].status, Health::Degraded);

        // A switchover may finish while the reports are being collected.
        let switchover = assessed(3, |status, assessment| {
            deposed(status);
            assessment.is_switching_over = true;
        });
        assert_eq!(switchover.status, Health::Healthy);
    }

    #[test]
    fn standby_of_a_deposed_primary_is_not_healthy_even_if_it_says_so() {
        let status = assessed(5, |status, _| {
            status.database.as_mut().unwrap().timeline = 2;
            for (id, timeline) in [(4, 2), (5, 1)] {
                let details = json!({"role": "standby", "streaming": true, "timeline": timeline});
                set_details(status, id, "postgres", details);
            }
        });
        let causes: Vec<_> = status.causes.iter().map(|cause| cause.what.as_str()).collect();
        assert_eq!((status.status, causes), (Health::Degraded, vec!["node5/postgres"]));
        assert_eq!(status.failure_tolerance, 1);
    }

    #[test]
    fn node_without_quorum_is_not_ready() {
        let status = assessed(3, |status, _| (status.minority, status.leader) = (true, None));
        assert_eq!(
            summary(&status),
            (Health::Unavailable, 0, vec!["no_quorum", "no_leader"])
        );
        assert!(!status.is_node_ready());
    }

    #[test]
    fn risks_degrade_a_working_cluster() {
        let status = assessed(3, |status, _| {
            status.failover_paused = true;
            set_details(status, 1, "archive", json!({"backup": {"count": 0}}));
            set_details(status, 2, "raft", json!({"recent_leadership_losses": 2}));
            set_details(status, 3, "raft", json!({"recent_leadership_losses": 3}));
        });
        assert_eq!(
            summary(&status),
            (
                Health::Degraded,
                1,
                vec!["no_base_backup", "frequent_elections", "failover_paused"]
            )
        );
    }

    #[test]
    fn node_causes_have_codes_also_from_other_releases() {
        let mut other_release = report(2);
        for (name, code) in [("archive", json!("added_later")), ("store", Value::Null)] {
            let part = json!({"healthy": false, "cause": "broken", "code": code, "since": Timestamp::UNIX_EPOCH, "details": null});
            other_release
                .parts
                .insert(name.into(), serde_json::from_value(part).unwrap());
        }
        let record = NodeRecord {
            alive: false,
            ..record(2)
        };
        let node = NodeStatus::from_report(&record, Ok(other_release), Some(SignedDuration::from_secs(-9)), false);
        let causes: Vec<_> = node
            .causes
            .iter()
            .map(|cause| (cause.what.as_str(), cause.code.as_str()))
            .collect();
        let expected = [
            ("node2/archive", "component_unhealthy"),
            ("node2/store", "component_unhealthy"),
            ("node2", "node_marked_down"),
            ("node2/clock", "clock_skew"),
        ];
        assert_eq!((node.status, causes), (Health::Degraded, expected.to_vec()));
    }
}
