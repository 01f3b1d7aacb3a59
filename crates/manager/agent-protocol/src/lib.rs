//! The HTTPS protocol that host agents and management workers use to reach the managers
//! (docs/development/messages.md#agents).

use std::collections::BTreeMap;
use std::path::PathBuf;

pub use conclave_attempts::HostIdentity;
use conclave_operations::{Origin, Outcome};
use conclave_types::Credential;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use uuid::Uuid;

/// The file name of the agent's executable.
pub const PROGRAM: &str = "conclave-agent";
/// The prefix of the tokens that authorize an agent's setup.
pub const SETUP_TOKEN_PREFIX: &str = "setup.";
/// The task name of the operation that stops an agent.
pub const STOP_OPERATION: &str = "cloudify_agent.operations.stop";
/// The request header with the management worker's secret. Responses of the worker's routes have it too.
pub const WORKER_HEADER: &str = "conclave-worker";

/// The settings that an agent receives during setup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentSettings {
    /// The agent's name, which is unique within its tenant.
    pub name: String,
    /// The deployment that the agent's host belongs to.
    pub deployment_id: String,
    /// The name of the agent's broker account and exchange.
    pub queue: String,
    /// The password for both brokers and managers.
    pub broker_pass: Credential,
    /// The host account that runs the agent. Defaults to the account that runs the setup.
    pub user: Option<String>,
    /// The agent's network, unless it is the default one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The parent of the agent's directory. Defaults to the account's home directory.
    pub basedir: Option<String>,
    /// The service name in the host's init system.
    pub service_name: String,
    /// How the agent is kept running. Defaults to the best method that the host supports.
    pub process_management: Option<ProcessManagement>,
    /// The maximum number of concurrent operations.
    pub max_workers: u16,
    /// The heartbeat interval, in seconds.
    pub heartbeat: u16,
    /// Additional environment variables for operations.
    pub extra_env: BTreeMap<String, String>,
    /// The interpreter of an environment that has Cloudify's library. If absent, the agent creates one with pip.
    pub python: Option<PathBuf>,
    /// A Python interpreter that is not on `PATH`.
    pub system_python: Option<PathBuf>,
    /// The directory for scripts, for hosts that do not allow execution in the agent's own directory.
    pub executable_temp_path: Option<PathBuf>,
    /// The log level of Python operations.
    pub log_level: String,
    /// The size at which a log file is rotated.
    pub log_max_bytes: u64,
    /// The number of rotated log files to keep.
    pub log_max_history: u16,
}

/// The [`AgentSettings`] that can change without a new installation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuntimeSettings {
    pub max_workers: u16,
    pub heartbeat: u16,
    pub extra_env: BTreeMap<String, String>,
    pub log_level: String,
    pub log_max_bytes: u64,
    pub log_max_history: u16,
}

impl RuntimeSettings {
    #[must_use]
    pub fn of(settings: &AgentSettings) -> Self {
        Self {
            max_workers: settings.max_workers,
            heartbeat: settings.heartbeat,
            extra_env: settings.extra_env.clone(),
            log_level: settings.log_level.clone(),
            log_max_bytes: settings.log_max_bytes,
            log_max_history: settings.log_max_history,
        }
    }

    pub fn apply_to(self, settings: &mut AgentSettings) {
        settings.max_workers = self.max_workers;
        settings.heartbeat = self.heartbeat;
        settings.extra_env = self.extra_env;
        settings.log_level = self.log_level;
        settings.log_max_bytes = self.log_max_bytes;
        settings.log_max_history = self.log_max_history;
    }
}

/// What keeps an agent running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum ProcessManagement {
    /// A unit.
    Systemd,
    /// A script in `/etc/init.d`.
    #[serde(rename = "init.d")]
    #[value(name = "init.d")]
    InitD,
    /// A session of its own, and `cron` after a reboot. It needs no root.
    Detach,
}

/// The addresses and CA certificates with which an agent or worker reaches the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEndpoints {
    /// The nodes' addresses.
    pub rest_host: Vec<String>,
    /// The entry of `rest_host` that an agent tries last. Agents before version 0.7 try it like any other entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback_host: Option<String>,
    /// The nodes' internal REST port.
    pub rest_port: u16,
    /// The brokers' port.
    pub broker_port: u16,
    /// The CA certificates that verify the nodes, in PEM format.
    pub authorities: String,
}

/// The response to a setup request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetupResponse {
    pub settings: AgentSettings,
    pub cluster: ClusterEndpoints,
}

/// A periodic request that shows that an agent is alive.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The agent's account name.
    pub queue: String,
    pub password: Credential,
    /// The agent's network, unless it is the default one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// An ID that changes each time the agent starts. Tasks that an earlier incarnation claimed are treated as lost.
    #[serde(rename = "life")]
    pub incarnation: String,
    /// The version of the agent's program.
    pub version: String,
    /// The host's operating system.
    pub system: String,
    /// Agents of version 0.4 send no status.
    pub status: Option<AgentStatus>,
}

/// The state of the process that sends a [`Heartbeat`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AgentStatus {
    pub host: HostIdentity,
    /// Seconds since the process started.
    pub uptime: u64,
    /// Seconds between its heartbeats.
    pub interval: u16,
    /// Whether it is connected to a broker.
    pub has_broker: bool,
    /// Acknowledges the document that the agent has stored on disk.
    pub document_version: Option<String>,
}

/// The reply to the service task `ping`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PingReply {
    /// The host's time, in seconds since the Unix epoch.
    pub time: f64,
    /// Python agents and those of version 0.4 send none.
    pub incarnation: Option<String>,
}

/// The response to a [`Heartbeat`]. `cluster` and `settings` are the agent's document.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HeartbeatResponse {
    /// The current nodes and CA certificates.
    pub cluster: ClusterEndpoints,
    /// Without settings, the agent keeps those that it has.
    pub settings: Option<RuntimeSettings>,
    /// A hash of the document. Managers of version 0.4 send none.
    pub document_version: Option<String>,
    /// The tasks that may continue. The agent cancels the others.
    pub wanted: Vec<Uuid>,
}

/// A management worker's request to continue its operations.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LeaseRequest {
    /// The tokens of the operations.
    pub tokens: Vec<String>,
}

/// The response to a [`LeaseRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LeaseResponse {
    /// The tokens of the operations that may continue. The worker cancels the others.
    pub renewed: Vec<String>,
    /// The current nodes and CA certificates.
    pub cluster: ClusterEndpoints,
}

/// A management worker's report that its manager was killed. The worker starts no more tasks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ManagerExitReport {
    pub node: String,
    /// The ID with which the manager has marked the leases for this worker.
    pub incarnation: String,
    /// The tokens of the operations that the worker has. They keep their leases.
    pub tokens: Vec<String>,
    /// Whether the code of a custom workflow is still stopping.
    pub has_workflows: bool,
}

/// A request on behalf of a task, authenticated by the task's token. Every request is safe to retry.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskRequest {
    /// Claims the task for this incarnation of the agent. The response is the operation call, or null if the claim is
    /// denied.
    Take(String),
    /// Stores log lines and events.
    Lines(Vec<TaskLogLine>),
    /// Downloads a resource file.
    Resource(String, Origin),
    /// Reads the node instances with these IDs.
    Instances(Vec<String>),
    /// Replaces the runtime properties of a node instance if it has this version. The response is the new version.
    Update(String, i32, Map<String, Value>),
    /// Lists the uploaded wagons of a plugin package.
    Wagons(String),
    /// Reports the task's outcome.
    Reply(Outcome),
}

/// A log line or an event of a task.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TaskLogLine {
    /// The ID that is used for deduplication.
    pub id: Uuid,
    /// The log level, or `None` for an event.
    pub level: Option<String>,
    pub text: String,
    /// The time at which a management worker received the line. Host agents leave it to the manager, because their
    /// clocks may be wrong.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<jiff::Timestamp>,
}

/// Quotes a string as one shell word. Both sides use it to write the agent's installation and service scripts.
#[must_use]
pub fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
