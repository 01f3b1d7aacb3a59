//! The cluster status that the API returns.

use conclave_cluster_state::database::ReplicationConfig;
use conclave_cluster_state::{NodeId, NodePorts};
use jiff::SignedDuration;
use serde::{Deserialize, Serialize};

use super::clock_skew::describe;
use super::{CauseCode, ComponentHealth, NodeReport, Severity};

/// The health of a node or of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// Writes work, every component works, and the expected redundancy and backups exist.
    Healthy,
    /// Writes work, but something is failing or missing.
    Degraded,
    /// Writes fail.
    Unavailable,
}

/// One reason why a node or the cluster is not healthy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Cause {
    /// The subject: `cluster`, `cluster/TOPIC`, a node name, or `NODE/COMPONENT`.
    pub what: String,
    /// A description of the problem. Its wording may change between releases.
    pub why: String,
    /// The time at which the problem started or was first noticed.
    pub since: Option<jiff::Timestamp>,
    pub code: CauseCode,
    pub severity: Severity,
    /// What an operator should do.
    pub remedy: String,
    /// The page and heading in the manual that explain the code.
    pub runbook: String,
}

impl Cause {
    pub(crate) fn new(
        code: CauseCode,
        what: impl Into<String>,
        why: impl Into<String>,
        since: Option<jiff::Timestamp>,
    ) -> Self {
        Self {
            what: what.into(),
            why: why.into(),
            since,
            code,
            severity: code.severity(),
            remedy: code.remedy().to_owned(),
            runbook: code.runbook(),
        }
    }
}

/// The Raft leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LeaderStatus {
    #[cfg_attr(test, schemars(with = "u64"))]
    pub id: NodeId,
    pub name: String,
}

/// The status of one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodeStatus {
    #[cfg_attr(test, schemars(with = "u64"))]
    pub id: NodeId,
    pub name: String,
    pub address: String,
    #[cfg_attr(test, schemars(with = "std::collections::BTreeMap<String, u16>"))]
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
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClusterStatus {
    pub cluster_id: String,
    pub status: Health,
    /// The name of the responding node.
    pub answered_by: String,
    /// Whether the responding node is cut off from the majority. Its data may then be stale, and it rejects writes.
    pub minority: bool,
    /// How many more nodes can fail without stopping writes.
    pub failure_tolerance: usize,
    /// Whether an operator has paused automatic failover.
    pub failover_paused: bool,
    /// The leader. It is absent while the responding node has no quorum.
    pub leader: Option<LeaderStatus>,
    /// The Raft term.
    pub term: u64,
    /// The current PostgreSQL replication configuration.
    #[cfg_attr(test, schemars(with = "Option<super::reference::Replication>"))]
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
                causes.push(Cause::new(
                    CauseCode::NodeUnreachable,
                    &record.name,
                    why,
                    record.down_since,
                ));
                None
            }
        };
        if !record.alive && report.is_some() && !is_me {
            let why = "the leader has marked it as down, although it responds";
            causes.push(Cause::new(
                CauseCode::NodeMarkedDown,
                &record.name,
                why,
                record.down_since,
            ));
        }
        causes.extend(skew.map(|skew| {
            Cause::new(
                CauseCode::ClockSkew,
                format!("{}/clock", record.name),
                describe(skew),
                None,
            )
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
    let code = state.code.unwrap_or(CauseCode::ComponentUnhealthy);
    Some(Cause::new(code, format!("{node}/{component}"), why, Some(state.since)))
}

impl ClusterStatus {
    /// Returns the causes that are at least as severe as `severity`.
    pub fn causes_from(&self, severity: Severity) -> impl Iterator<Item = &Cause> {
        self.causes.iter().filter(move |cause| cause.severity >= severity)
    }

    /// Returns the node that the replication configuration makes the primary.
    pub fn primary(&self) -> Option<&NodeStatus> {
        let primary = self.database.as_ref()?.primary;
        self.nodes.iter().find(|node| node.id == primary)
    }

    /// Returns the responding node's own report.
    pub(crate) fn own_report(&self) -> Option<&NodeReport> {
        self.nodes
            .iter()
            .find(|node| node.name == self.answered_by)?
            .report
            .as_ref()
    }

    /// Returns whether the responding node can serve clients. A failover or switchover that is short enough for
    /// requests to wait does not change this, because the node's own `ready` flag allows for it.
    pub(crate) fn is_node_ready(&self) -> bool {
        let blocks = |cause: &Cause| cause.code != CauseCode::NoPrimary;
        !self.causes_from(Severity::Critical).any(blocks) && self.own_report().is_some_and(|report| report.ready)
    }
}
