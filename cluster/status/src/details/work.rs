//! The details of the components that serve users.

use std::collections::BTreeMap;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The work that a node owns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ExecutorDetails {
    /// The number of executions.
    pub running: usize,
    /// The number of running operations.
    pub operations: usize,
    /// The number of operations that wait for a slot.
    pub waiting: usize,
    /// Whether the node takes no new work.
    pub drained: bool,
    /// The number of executions whose code ends with the manager.
    pub custom_workflows: usize,
    /// The sandbox protections that the machine lacks, each with its reason.
    pub missing_protections: BTreeMap<String, String>,
}

impl ExecutorDetails {
    /// Returns whether the node takes no new work, and has finished all that it had.
    pub fn is_drained_and_idle(&self) -> bool {
        self.drained && self.running + self.operations + self.waiting == 0
    }
}

/// The number and the total duration of requests since startup.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RequestCounts {
    pub count: u64,
    pub seconds: f64,
}

/// The REST requests since startup, by their outcome.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RequestsDetails {
    pub served: RequestCounts,
    /// The responses with a 4xx status.
    pub refused: RequestCounts,
    /// The responses with a 5xx status.
    pub failed: RequestCounts,
    /// The number of requests that were rejected with 503 because the node was overloaded.
    pub shed: u64,
}

/// The leader's key rotation progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SecretsDetails {
    /// The generation of the current key.
    pub generation: u64,
    /// The last rotation request that was completed.
    #[serde(rename = "order")]
    pub request_id: Option<Uuid>,
    /// Number of values that this node re-encrypted for that request.
    #[serde(rename = "sealed_anew")]
    pub reencrypted: u64,
    /// Number of values that no key can decrypt.
    pub unreadable: u64,
    /// The number of the tenants' secrets providers that this node cannot read.
    pub unavailable_providers: usize,
}

/// What a node sees in the database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StoreDetails {
    /// Whether the node's probe commits have failed or hung for longer than a failover takes.
    pub commits_failing: bool,
    /// The time since which the node's probes have failed or hung, while they do.
    pub failing_since: Option<Timestamp>,
    /// Whether a probe commit has succeeded since the manager started.
    pub has_committed: bool,
    /// The time at which maintenance mode was requested, while it lasts.
    pub maintenance_since: Option<Timestamp>,
    /// The IDs of up to ten executions that have made no progress for too long.
    pub stuck_executions: Vec<Uuid>,
    /// The IDs of up to ten executions that no manager has started in time. The others wait for a tenant's own work.
    pub unstarted_executions: Vec<Uuid>,
    /// The number of sessions on the primary.
    pub sessions: u32,
    /// The number of sessions that the managers and the logins can open together.
    pub max_sessions: u32,
    /// The number of the managers' statements that have waited for a lock for more than 5 s.
    pub blocked_sessions: u32,
    /// The process IDs of the sessions that hold those locks.
    pub blocking_pids: Vec<i32>,
}
