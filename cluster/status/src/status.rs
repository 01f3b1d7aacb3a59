//! The cluster status that the API returns.

use std::collections::BTreeMap;

use conclave_cluster_state::database::ReplicationConfig;
use conclave_cluster_state::{NodeId, NodePorts};
use jiff::SignedDuration;
use serde::{Deserialize, Serialize};

use crate::clock_skew::describe;
use crate::details::Lag;
use crate::{CauseCode, ComponentHealth, NodeReport, Severity};

/// The health of a node or of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// Writes work, every component works, and the expected redundancy and backups exist.
    Healthy,
    /// Writes work, but something is failing or missing.
    Degraded,
    /// Writes fail.
    Unavailable,
}

impl Health {
    pub const ALL: [Self; 3] = [Self::Healthy, Self::Degraded, Self::Unavailable];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}

/// One reason why a node or the cluster is not healthy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Cause {
    /// The subject: `cluster`, `cluster/TOPIC`, a node name, or `NODE/COMPONENT`.
    pub what: String,
    /// A description of the problem. Its wording may change between releases. Only an administrator gets the error
    /// texts of other systems.
    pub why: String,
    /// The time at which the problem started or was first noticed.
    pub since: Option<jiff::Timestamp>,
    #[serde(default)]
    pub code: CauseCode,
    #[serde(default)]
    pub severity: Severity,
    /// What an operator should do.
    #[serde(default)]
    pub remedy: String,
    /// The page and heading in the manual that explain the code.
    #[serde(default)]
    pub runbook: String,
}

impl Cause {
    pub fn new(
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

    /// Returns the node that the cause concerns, or `cluster`.
    pub fn subject(&self) -> &str {
        self.what.split('/').next().unwrap_or_default()
    }
}

/// The Raft leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct LeaderStatus {
    #[schemars(with = "u64")]
    pub id: NodeId,
    pub name: String,
}

/// The status of one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct NodeStatus {
    #[schemars(with = "u64")]
    pub id: NodeId,
    pub name: String,
    pub address: String,
    #[schemars(with = "BTreeMap<String, u16>")]
    pub ports: NodePorts,
    pub status: Health,
    /// Whether the leader considers the node alive.
    pub alive: bool,
    /// Whether the node's manager responds, but has no report yet. The field is omitted if it is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_starting: bool,
    /// The node's problems.
    pub causes: Vec<Cause>,
    /// The node's own report, or `None` if it did not respond.
    pub report: Option<NodeReport>,
}

/// The status of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ClusterStatus {
    pub cluster_id: String,
    pub status: Health,
    /// The name of the responding node.
    pub answered_by: String,
    /// Whether the responding node is cut off from the majority. Its data may then be stale, and it rejects writes.
    pub minority: bool,
    /// How many more nodes can fail without stopping writes.
    #[serde(default)]
    pub failure_tolerance: usize,
    /// Whether an operator has paused automatic failover.
    #[serde(default)]
    pub failover_paused: bool,
    /// Whether the cluster was restored or has lost its claim, and starts nothing automatically.
    #[serde(default)]
    pub held: bool,
    /// Whether the cluster leaves the backups, the virtual IP, the agents and the webhooks to another one.
    #[serde(default)]
    pub unclaimed: bool,
    /// The latest time to which the database, the files and the keys can all be restored from the backups.
    #[serde(default)]
    pub recovery_point: Option<jiff::Timestamp>,
    /// The cluster version, and whether a rollback is possible.
    #[serde(default)]
    pub upgrade: Option<crate::UpgradeStatus>,
    /// The leader. It is absent while the responding node has no quorum.
    pub leader: Option<LeaderStatus>,
    /// The virtual IP and its holder, if the cluster has one.
    #[serde(default)]
    pub virtual_ip: Option<crate::VirtualIpStatus>,
    /// The drill that is running. The field is omitted if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drill: Option<crate::RunningDrill>,
    /// The last result of each kind of drill that has a report.
    #[serde(default)]
    pub last_drills: Vec<crate::DrillResult>,
    /// The nodes that were stopped cleanly and have not returned, by name. The field is omitted if there are none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stopped_nodes: BTreeMap<String, crate::Origin>,
    /// The Raft term.
    pub term: u64,
    /// The current PostgreSQL replication configuration.
    #[schemars(with = "Option<Replication>")]
    pub database: Option<ReplicationConfig>,
    /// Version of the file manifest.
    pub files_version: u64,
    /// The problems of the cluster and of all nodes.
    pub causes: Vec<Cause>,
    pub nodes: Vec<NodeStatus>,
}

impl NodeStatus {
    /// Derives a node's status from its report, or from the error that occurred instead.
    pub fn from_report(
        record: &conclave_cluster_state::NodeRecord,
        response: Result<NodeReport, String>,
        skew: Option<SignedDuration>,
        is_me: bool,
    ) -> Self {
        let mut causes = Vec::new();
        let report = match response {
            Ok(report) => {
                let components = report.parts.health();
                causes.extend(components.filter_map(|(component, state)| cause(&record.name, component, state)));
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
            is_starting: false,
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

    /// Returns the report of the node that writes backups: the primary's, or the leader with an external database.
    pub fn archiving_node(&self) -> Option<&NodeReport> {
        match self.database {
            Some(_) => self.primary()?.report.as_ref(),
            None => self.report(&self.leader.as_ref()?.name),
        }
    }

    /// Returns the responding node's own report.
    pub fn own_report(&self) -> Option<&NodeReport> {
        self.report(&self.answered_by)
    }

    pub fn node(&self, name: &str) -> Option<&NodeStatus> {
        self.nodes.iter().find(|node| node.name == name)
    }

    /// Returns the report of a node, if it has responded.
    pub fn report(&self, name: &str) -> Option<&NodeReport> {
        self.node(name)?.report.as_ref()
    }

    /// Returns the reports of the nodes that have responded.
    pub fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.iter().filter_map(|node| node.report.as_ref())
    }

    /// Returns the replication lag of a standby, which the primary reports.
    pub fn lag_of(&self, standby: &str) -> Option<Lag> {
        let mut servers = self.reports().filter_map(NodeReport::managed_postgres);
        servers.find_map(|server| server.lag.get(standby).copied())
    }
}

/// The PostgreSQL replication configuration.
#[derive(schemars::JsonSchema)]
#[expect(dead_code, reason = "this type only describes the wire form of `ReplicationConfig`")]
struct Replication {
    /// Increases with each configuration.
    epoch: u64,
    /// The ID of the node whose PostgreSQL accepts writes.
    primary: u64,
    /// The IDs of the nodes in the synchronous quorum, including the primary.
    cohort: Vec<u64>,
    /// The number of standbys that must acknowledge a commit.
    acks: u32,
    timeline: u32,
    /// The WAL position at which the timeline branched from its parent.
    switch_lsn: u64,
}
