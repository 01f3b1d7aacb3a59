//! The HTTPS protocol between agents and managers (docs/reference/messages.md#agents).

use std::collections::BTreeMap;
use std::path::PathBuf;

use conclave_operations::{Origin, Outcome};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use uuid::Uuid;

/// The name of the agent's program.
pub const PROGRAM: &str = "conclave-agent";
/// What tokens for an agent's set-up begin with.
pub const SETUP_TOKEN: &str = "setup.";
/// The function of the operation that ends an agent.
pub const STOP: &str = "cloudify_agent.operations.stop";

/// What an agent is told at its set-up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Unique in its tenant.
    pub name: String,
    /// Its host's deployment.
    pub deployment_id: String,
    /// Its account, and its exchange.
    pub queue: String,
    /// For brokers and managers.
    pub broker_pass: String,
    /// The account of the host that it runs under; who sets it up when absent.
    pub user: Option<String>,
    /// What its folder lies in; that account's home when absent.
    pub basedir: Option<String>,
    /// What the host's init system calls it.
    pub service_name: String,
    /// How it is kept running; as the host allows when absent.
    pub process_management: Option<ProcessManagement>,
    /// Operations at once.
    pub max_workers: u16,
    /// Seconds between two heartbeats.
    pub heartbeat: u16,
    /// Variables of its operations.
    pub extra_env: BTreeMap<String, String>,
    /// The interpreter of an environment with Cloudify's library; made with pip when absent.
    pub python: Option<PathBuf>,
    /// An interpreter that is not on `PATH`.
    pub system_python: Option<PathBuf>,
    /// Where scripts lie, if its own folder allows no execution.
    pub executable_temp_path: Option<PathBuf>,
    /// Of Python operations.
    pub log_level: String,
    /// Of one log file.
    pub log_max_bytes: u64,
    /// Full ones that are kept.
    pub log_max_history: u16,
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

/// Whom an agent works for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The nodes' addresses.
    pub rest_host: Vec<String>,
    /// Their internal port.
    pub rest_port: u16,
    /// Their brokers' port.
    pub broker_port: u16,
    /// What they are verified by, PEM.
    pub authorities: String,
}

/// The answer to a set-up.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Setup {
    /// Who it is.
    pub settings: Settings,
    /// Whom it works for.
    pub cluster: Cluster,
}

/// That an agent is there.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Its account.
    pub queue: String,
    /// Its password.
    pub password: String,
    /// Another one with each start. What a former life has taken is lost.
    pub life: String,
    /// Of its program.
    pub version: String,
    /// Its host's operating system.
    pub system: String,
}

/// The answer to a heartbeat.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Pulse {
    /// As it is now.
    pub cluster: Cluster,
    /// The tasks that may go on.
    pub wanted: Vec<Uuid>,
}

/// What is asked on behalf of a task, with its token. Each may be repeated.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ask {
    /// May this life of the agent run it? The answer is the call, or null.
    Take(String),
    /// Record these.
    Lines(Vec<Line>),
    /// The bytes of a file.
    Resource(String, Origin),
    /// These node instances.
    Instances(Vec<String>),
    /// Replace the runtime properties of an instance that has this version. The answer is the next.
    Update(String, i32, Map<String, Value>),
    /// The uploads of a plugin's package.
    Wagons(String),
    /// So it has ended.
    Reply(Outcome),
}

/// A log line, or an event.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Line {
    /// By which a repetition is told.
    pub id: Uuid,
    /// None for an event.
    pub level: Option<String>,
    /// What it says.
    pub text: String,
}

/// Quotes a string as one shell word. Both sides use it to write the agent's installation and service scripts.
#[must_use]
pub fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
