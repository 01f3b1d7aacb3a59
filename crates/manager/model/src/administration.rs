//! Snapshots, log bundles, the audit log and maintenance mode.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    DeploymentId, ExecutionId, ExecutionStatus, LogBundleId, Ownership, SetVisibility, SnapshotId, Time, Username,
};

string_enum! {
    /// The status of a snapshot or a log bundle.
    ArchiveStatus { Created = "created", Creating = "creating", Uploaded = "uploaded", Failed = "failed", ..Other }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Snapshot {
    pub id: SnapshotId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub status: ArchiveStatus,
    pub error: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreateSnapshot {
    /// The default is true.
    pub include_logs: Option<bool>,
    /// The default is true.
    pub include_events: Option<bool>,
    /// Not supported if true.
    pub include_metrics: bool,
    #[serde(flatten)]
    pub visibility: SetVisibility,
    /// Has no effect, like the remaining fields.
    pub include_credentials: bool,
    pub queue: bool,
    pub legacy: bool,
    #[schemars(range(min = 0))]
    pub listener_timeout: Option<i32>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UploadSnapshot {
    /// A URL from which the manager downloads the archive.
    pub snapshot_archive_url: Option<conclave_types::SecretUrl>,
    #[serde(flatten)]
    pub visibility: SetVisibility,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SetSnapshotStatus {
    pub status: ArchiveStatus,
    #[serde(default)]
    pub error: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RestoreSnapshot {
    /// Replaces the data of a manager that is not empty, and accepts secrets that this cluster cannot decrypt.
    pub force: bool,
    /// Not supported if true, like `no_reboot`.
    pub restore_certificates: bool,
    pub no_reboot: bool,
    /// Has no effect, like `recreate_deployments_envs`.
    pub ignore_plugin_failure: bool,
    pub recreate_deployments_envs: bool,
}

/// The logs of all nodes in one file.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct LogBundle {
    pub id: LogBundleId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub status: ArchiveStatus,
    pub error: String,
    pub execution_id: ExecutionId,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreateLogBundle {
    /// Has no effect, because a log bundle never has to wait.
    pub queue: bool,
}

string_enum! {
    AuditOutcome {
        Done = "done",
        Denied = "denied",
        Refused = "refused",
        Failed = "failed",
        Started = "started",
        Interrupted = "interrupted",
        Suppressed = "suppressed",
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuditEntry {
    pub id: i64,
    /// In UTC, without a zone.
    pub created_at: String,
    pub creator_name: Username,
    pub execution_id: Option<ExecutionId>,
    /// The action, after its outcome unless that is `done`, as in `refused: delete deployment`. A plain change that was
    /// done is `create`, `update`, `delete` or `export`.
    pub operation: String,
    /// A verb and its object, such as `remove member`. Null in the entries of version 0.6 and earlier.
    pub action: Option<String>,
    pub outcome: Option<AuditOutcome>,
    /// The kind of resource.
    pub ref_table: String,
    /// A number that is equal for entries with the same `ref_table` and `ref_identifier`. Null if the ID is unknown.
    pub ref_id: Option<i64>,
    pub ref_identifier: AuditSubject,
    /// The fields that the request set, such as `username` and `role`. Confidential values are `(hidden)`.
    #[serde(default)]
    pub changes: crate::JsonObject,
    /// The method and the path, or the command.
    pub request: String,
    /// The HTTP status of the response.
    pub status: u16,
    /// The client's address.
    pub source: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditSubject {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant_name: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AuditFilters {
    /// Selects records from this time on.
    pub since: Option<String>,
    pub creator_name: Option<String>,
    pub execution_id: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AuditQuery {
    #[serde(flatten)]
    pub filters: AuditFilters,
    /// Selects one kind of resource, such as `deployments`.
    pub ref_table: Option<String>,
    /// Selects records before this time.
    pub before: Option<String>,
    /// The default is 100, and 0 means all.
    #[schemars(range(min = 0))]
    pub size: Option<i64>,
    #[schemars(range(min = 0))]
    pub offset: i64,
    pub order_by: Option<String>,
    pub desc: bool,
    /// With `false`, the total only tells whether the page is full, which is faster for a long log.
    pub count: Option<bool>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeletedAuditEntries {
    pub deleted: u64,
}

string_enum! {
    MaintenanceStatus { Deactivated = "deactivated", Activating = "activating", Activated = "activated", }
}

/// Times and names are empty strings while they are unknown.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Maintenance {
    pub status: MaintenanceStatus,
    pub requested_by: String,
    pub activation_requested_at: String,
    pub activated_at: String,
    /// The executions that must end before the mode is activated.
    pub remaining_executions: Option<Vec<RemainingExecution>>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RemainingExecution {
    pub id: ExecutionId,
    pub status: ExecutionStatus,
    pub deployment_id: Option<DeploymentId>,
    pub workflow_id: String,
}
