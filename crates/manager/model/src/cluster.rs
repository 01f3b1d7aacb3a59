//! The cluster and its nodes, in the formats of Cloudify's versions (docs/reference/rest-api.md#status).

use std::collections::BTreeMap;

use conclave_types::Credential;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{JsonObject, Time};

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Version {
    pub edition: String,
    /// The version of Cloudify that the API is compatible with.
    pub version: String,
    /// The version of Conclave.
    pub build: String,
    pub date: Option<String>,
    pub commit: Option<String>,
    pub distribution: String,
    pub distro_release: String,
}

string_enum! {
    Health { Ok = "OK", Degraded = "Degraded", Fail = "Fail", Unknown = "Unknown", }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StatusOptions {
    /// Omits the services.
    pub summary: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Status_of_{S}")]
pub struct Status<S> {
    pub status: Health,
    pub services: BTreeMap<String, S>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct LocalService {
    /// `Active` or `Inactive`.
    pub status: String,
    pub is_remote: bool,
    pub extra_info: JsonObject,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ClusterService {
    pub status: Health,
    pub is_external: bool,
    /// The causes that affect the service, including those of no single node.
    #[serde(default)]
    pub failures: Vec<String>,
    pub nodes: BTreeMap<String, ServiceNode>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ServiceNode {
    pub status: Health,
    pub private_ip: String,
    pub public_ip: String,
    pub version: String,
    pub failures: Vec<String>,
    pub services: JsonObject,
    pub metrics: Vec<Value>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Manager {
    pub id: u64,
    pub hostname: String,
    pub private_ip: String,
    pub public_ip: String,
    pub version: String,
    pub edition: String,
    pub distribution: String,
    pub distro_release: String,
    pub fs_sync_node_id: String,
    pub networks: BTreeMap<String, String>,
    pub last_seen: Option<Time>,
    pub status_report_frequency: Option<i32>,
    pub ca_cert_content: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ManagerFilters {
    pub hostname: Option<String>,
    /// Lists only the nodes that have an address in this network of agents.
    pub network: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BrokerFilters {
    /// Lists only the nodes that have an address in this network of agents.
    pub network: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Broker {
    pub name: String,
    pub host: String,
    pub management_host: String,
    pub port: u16,
    pub username: Option<String>,
    pub password: Option<Credential>,
    pub params: JsonObject,
    pub networks: BTreeMap<String, String>,
    pub is_external: bool,
    pub ca_cert_content: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DatabaseNode {
    pub name: String,
    pub host: String,
    pub is_external: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RefreshDatabaseNodes {
    /// Must be `update`.
    pub action: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SetTls {
    /// Must be true.
    pub state: bool,
}

/// A failover or switchover of the database.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Switch {
    pub at: Time,
    pub former: String,
    pub node: String,
    pub is_planned: bool,
    pub pause_ms: i64,
    pub epoch: i64,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Backup {
    pub id: String,
    pub created_at: Timestamp,
    pub bytes: u64,
    /// The time up to which changes are archived.
    pub archived_at: Option<Timestamp>,
    pub verified_at: Option<Timestamp>,
}

/// The cluster in the format of Cloudify 4.x. `error` and `logs` are only returned if `_include` names them.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ClusterState {
    pub initialized: bool,
    pub consul: ConsulState,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logs: Option<Vec<ClusterLogLine>>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ConsulState {
    /// The leader's Raft address.
    pub leader: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ClusterLogLine {
    pub message: String,
    /// Microseconds since the Unix epoch.
    pub timestamp: i64,
    pub cursor: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClusterStateOptions {
    /// Returns only the log lines after this cursor.
    pub since: Option<String>,
    /// The fields to return, separated by commas.
    pub _include: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdateCluster {
    /// The node that becomes the active one.
    pub master: Option<String>,
    /// Other settings are rejected.
    #[serde(flatten)]
    pub other: JsonObject,
}

/// A node in the format of Cloudify 4.x.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClusterNode {
    pub id: String,
    pub name: String,
    pub host_ip: String,
    pub public_ip: Option<String>,
    pub master: bool,
    pub online: bool,
    pub initialized: bool,
    pub remote_database: bool,
    pub checks: NodeChecks,
    /// Options that have no effect here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<JsonObject>,
    /// The join token of an invited node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials: Option<Credential>,
    /// Where an invited node presents its token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub required: Option<JoinAddress>,
}

/// A node that does not respond fails all checks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeChecks {
    #[serde(rename = "consul")]
    pub raft: bool,
    /// All components other than Raft and PostgreSQL.
    pub services: bool,
    pub database: bool,
    /// Whether the leader receives the node's heartbeats.
    pub heartbeat: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct JoinAddress {
    pub peer: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct InviteNode {
    pub host_ip: String,
    pub node_name: String,
}

string_enum! {
    RestartStatus { Running = "running", Finished = "finished", Failed = "failed", }
}

/// The latest rolling restart.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RollingRestart {
    pub status: RestartStatus,
    /// The current step, the result or the error.
    pub message: String,
    pub updated_at: Timestamp,
}
