//! The cluster status that the API returns.

use conclave_cluster_state::database::ReplicationConfig;
use conclave_cluster_state::{NodeId, NodePorts};
use jiff::SignedDuration;
use serde::{Deserialize, Serialize};

use super::clock_skew::describe;
use super::{ComponentHealth, NodeReport};

/// The subject of causes that concern the cluster rather than a single node.
const CLUSTER_SUBJECT: &str = "cluster";

/// The health of a node or of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// All components work.
    Healthy,
    /// Requests are served, but something is failing or missing.
    Degraded,
    /// Requests are not served.
    Unavailable,
}

/// One reason why a node or the cluster is not healthy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Cause {
    /// The subject: `cluster`, a node name, or `NODE/COMPONENT`.
    pub what: String,
    /// A description of the problem.
    pub why: String,
    /// The time at which the problem started, if known.
    pub since: Option<jiff::Timestamp>,
}

/// The Raft leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderStatus {
    pub id: NodeId,
    pub name: String,
}

/// The status of one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub id: NodeId,
    pub name: String,
    pub address: String,
    pub ports: NodePorts,
    pub status: Health,
    /// Whether the leader considers the node alive.
    pub alive: bool,
    /// The node's problems.
    pub causes: Vec<Cause>,
    /// The node's own report, or `None` if it did not respond.
    pub report: Option<NodeReport>,
}

/// The status of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClusterStatus {
    pub cluster_id: String,
    pub status: Health,
    /// The name of the responding node.
    pub answered_by: String,
    /// Whether the responding node is cut off from the majority. Its data may then be stale, and it rejects writes.
    pub minority: bool,
    /// The leader, as far as the responding node knows.
    pub leader: Option<LeaderStatus>,
    /// The Raft term.
    pub term: u64,
    /// The current PostgreSQL replication configuration.
    pub database: Option<ReplicationConfig>,
    /// Version of the file manifest.
    pub files_version: u64,
    /// The problems of the cluster and of all nodes.
    pub causes: Vec<Cause>,
    pub nodes: Vec<NodeStatus>,
}

impl NodeStatus {
    /// Derives a node's status from its report, or from the error that occurred instead.
    pub(crate) fn from_report(
        record: &conclave_cluster_state::NodeRecord,
        response: Result<NodeReport, String>,
        skew: Option<SignedDuration>,
        is_me: bool,
    ) -> Self {
        let mut causes = Vec::new();
        let report = match response {
            Ok(report) => {
                causes.extend(
                    report
                        .parts
                        .iter()
                        .filter_map(|(component, state)| cause(&record.name, component, state)),
                );
                Some(report)
            }
            Err(why) => {
                causes.push(Cause {
                    what: record.name.clone(),
                    why,
                    since: record.down_since,
                });
                None
            }
        };
        if !record.alive && report.is_some() && !is_me {
            causes.push(Cause {
                what: record.name.clone(),
                why: "the leader has marked it as down, although it responds".into(),
                since: record.down_since,
            });
        }
        causes.extend(skew.map(|skew| Cause {
            what: format!("{}/clock", record.name),
            why: describe(skew),
            since: None,
        }));
        let status = match &report {
            None => Health::Unavailable,
            Some(_) if causes.is_empty() => Health::Healthy,
            Some(_) => Health::Degraded,
        };
        Self {
            id: record.id,
            name: record.name.clone(),
            address: record.address.clone(),
            ports: record.ports.clone(),
            status,
            alive: record.alive,
            causes,
            report,
        }
    }
}

fn cause(node: &str, component: &str, state: &ComponentHealth) -> Option<Cause> {
    if state.healthy {
        return None;
    }
    let why = state
        .cause
        .clone()
        .unwrap_or_else(|| "unhealthy; the node reports no cause".into());
    Some(Cause {
        what: format!("{node}/{component}"),
        why,
        since: Some(state.since),
    })
}

impl ClusterStatus {
    /// Sets the start time of the cluster-wide causes that have none.
    pub(crate) fn set_cluster_causes_since(&mut self, since: jiff::Timestamp) {
        let cluster_causes = self
            .causes
            .iter_mut()
            .filter(|cause| cause.what == CLUSTER_SUBJECT && cause.since.is_none());
        cluster_causes.for_each(|cause| cause.since = Some(since));
    }

    /// Computes the overall health and the list of causes. To be available, the cluster needs a leader, a majority and
    /// a primary.
    pub(crate) fn compute_health(&mut self, has_primary: bool) {
        let mut cluster_causes = Vec::new();
        if self.minority {
            cluster_causes.push("this node has no quorum; it rejects writes until it reconnects to a majority");
        }
        if self.leader.is_none() {
            cluster_causes.push("there is no leader; an election is in progress, or the cluster has no quorum");
        }
        if !has_primary {
            cluster_causes.push("no PostgreSQL primary is available");
        }
        self.causes = cluster_causes
            .iter()
            .map(|why| Cause {
                what: CLUSTER_SUBJECT.into(),
                why: (*why).into(),
                since: None,
            })
            .collect();
        self.causes
            .extend(self.nodes.iter().flat_map(|node| node.causes.clone()));
        self.status = if !cluster_causes.is_empty() {
            Health::Unavailable
        } else if self.causes.is_empty() {
            Health::Healthy
        } else {
            Health::Degraded
        };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn record(alive: bool) -> conclave_cluster_state::NodeRecord {
        conclave_cluster_state::NodeRecord {
            id: NodeId(1),
            name: "node1".into(),
            address: "127.0.0.11".into(),
            ports: NodePorts::default(),
            joined_at: jiff::Timestamp::UNIX_EPOCH,
            alive,
            down_since: None,
        }
    }

    fn report(healthy: bool) -> NodeReport {
        let component = ComponentHealth {
            healthy,
            cause: (!healthy).then(|| "starting".into()),
            since: jiff::Timestamp::UNIX_EPOCH,
            details: serde_json::Value::Null,
        };
        NodeReport {
            node: NodeId(1),
            name: "node1".into(),
            version: "0".into(),
            pid: 1,
            started_at: None,
            clock: jiff::Timestamp::UNIX_EPOCH,
            ready: true,
            parts: BTreeMap::from([("broker".to_owned(), component)]),
        }
    }

    fn cluster_status(node: NodeStatus, leader: bool) -> ClusterStatus {
        ClusterStatus {
            cluster_id: "c".into(),
            status: Health::Healthy,
            answered_by: "node1".into(),
            minority: false,
            leader: leader.then(|| LeaderStatus {
                id: NodeId(1),
                name: "node1".into(),
            }),
            term: 1,
            database: None,
            files_version: 0,
            causes: Vec::new(),
            nodes: vec![node],
        }
    }

    #[test]
    fn node_health_reflects_component_health() {
        assert_eq!(
            NodeStatus::from_report(&record(true), Ok(report(true)), None, false).status,
            Health::Healthy
        );
        let degraded = NodeStatus::from_report(&record(true), Ok(report(false)), None, false);
        assert_eq!(degraded.status, Health::Degraded);
        assert_eq!(
            (degraded.causes[0].what.as_str(), degraded.causes[0].why.as_str()),
            ("node1/broker", "starting")
        );
        let unreachable = NodeStatus::from_report(&record(false), Err("connection refused".into()), None, false);
        assert_eq!(unreachable.status, Health::Unavailable);
        assert_eq!(unreachable.causes[0].why, "connection refused");
        let skewed = NodeStatus::from_report(
            &record(true),
            Ok(report(true)),
            Some(SignedDuration::from_secs(-9)),
            false,
        );
        assert_eq!(
            (skewed.status, skewed.causes[0].what.as_str()),
            (Health::Degraded, "node1/clock")
        );
    }

    #[test]
    fn responding_node_marked_dead_is_degraded() {
        assert_eq!(
            NodeStatus::from_report(&record(false), Ok(report(true)), None, false).status,
            Health::Degraded
        );
    }

    #[test]
    fn cluster_is_unavailable_without_leader_or_primary() {
        let node = NodeStatus::from_report(&record(true), Ok(report(true)), None, false);
        let mut status = cluster_status(node.clone(), true);
        status.compute_health(true);
        assert_eq!(status.status, Health::Healthy);
        status.compute_health(false);
        assert_eq!(status.status, Health::Unavailable);
        let mut leaderless = cluster_status(node, false);
        leaderless.compute_health(true);
        assert_eq!(leaderless.status, Health::Unavailable);
        assert!(leaderless.causes[0].why.contains("leader"));
    }

    #[test]
    fn unhealthy_component_degrades_cluster_and_is_reported() {
        let mut status = cluster_status(
            NodeStatus::from_report(&record(true), Ok(report(false)), None, false),
            true,
        );
        status.compute_health(true);
        assert_eq!(status.status, Health::Degraded);
        assert_eq!(status.causes[0].what, "node1/broker");
    }
}
