//! Executions and groups of executions.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    BlueprintId, DeploymentGroupId, DeploymentId, ExecutionGroupId, ExecutionId, ExecutionStatus, JsonObject,
    Ownership, Retry, Time,
};

/// The default for `wait_after_fail`, in seconds.
pub const DEFAULT_WAIT_AFTER_FAIL: i32 = 600;

/// The workflow of an execution group that updates its deployments.
pub const GROUP_UPDATE_WORKFLOW: &str = "csys_update_deployment";

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Execution {
    pub id: ExecutionId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub started_at: Option<Time>,
    pub ended_at: Option<Time>,
    pub scheduled_for: Option<Time>,
    pub workflow_id: String,
    pub deployment_id: Option<DeploymentId>,
    pub deployment_display_name: Option<String>,
    pub blueprint_id: Option<BlueprintId>,
    pub execution_group_id: Option<ExecutionGroupId>,
    pub status: ExecutionStatus,
    /// The status, with `completed` in place of `terminated`. It is `waiting_for_approval` until a user decides.
    pub status_display: String,
    pub error: String,
    pub parameters: Value,
    pub is_system_workflow: bool,
    pub is_dry_run: bool,
    pub resume: bool,
    pub allow_custom_parameters: bool,
    pub total_operations: i32,
    pub finished_operations: i32,
    /// Present while a failed operation is being retried.
    pub retry: Option<Retry>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ExecutionDetails {
    #[serde(flatten)]
    pub execution: Execution,
    pub waits_for: Vec<Wait>,
    /// Whether the execution has failed or was cancelled, and no later execution has undone or outdated its work.
    #[serde(default)]
    pub can_resume: bool,
    /// The schedule that has started the execution, unless it was deleted.
    #[serde(default)]
    pub schedule_id: Option<String>,
}

/// What keeps an execution from continuing.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Wait {
    pub what: String,
    /// The execution, group or operation that it waits for.
    pub id: Option<String>,
    pub since: Option<Time>,
    pub until: Option<Time>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ExecutionFilters {
    pub _include_system_workflows: bool,
    /// Selects the executions of this execution group.
    pub _group_id: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct StartExecution {
    pub deployment_id: DeploymentId,
    pub workflow_id: String,
    /// An ID that the client chose. With it, a request can safely be repeated.
    pub id: Option<ExecutionId>,
    #[serde(default)]
    pub parameters: JsonObject,
    #[serde(default)]
    pub allow_custom_parameters: bool,
    /// Starts even if another execution is running.
    #[serde(default)]
    pub force: bool,
    /// Waits if another execution is running.
    #[serde(default)]
    pub queue: bool,
    #[serde(default)]
    pub dry_run: bool,
    /// The start time, as `YYYYMMDDHHMM+HHMM`.
    pub scheduled_time: Option<String>,
    /// Seconds to wait for running operations after one has failed.
    pub wait_after_fail: Option<i32>,
}

string_enum! {
    ExecutionAction {
        Cancel = "cancel",
        ForceCancel = "force-cancel",
        Kill = "kill",
        Resume = "resume",
        ForceResume = "force-resume",
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ControlExecution {
    pub action: ExecutionAction,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeleteExecutions {
    /// The number of latest executions to keep.
    #[schemars(range(min = 0))]
    pub keep_last: Option<i32>,
    /// Deletes only executions that were created until this time.
    pub to_datetime: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeletedExecutions {
    pub count: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ExecutionGroup {
    pub id: ExecutionGroupId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub workflow_id: String,
    pub deployment_group_id: Option<DeploymentGroupId>,
    pub concurrency: i32,
    /// The number of failures at which the group pauses. Null means no limit.
    #[serde(default)]
    pub max_failures: Option<i32>,
    /// The former concurrency, while failures have paused the group. A new `concurrency` lets it continue.
    #[serde(default)]
    pub paused_concurrency: Option<i32>,
    pub success_group_id: Option<DeploymentGroupId>,
    pub failure_group_id: Option<DeploymentGroupId>,
    pub execution_ids: Vec<ExecutionId>,
    pub status: ExecutionStatus,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct StartExecutionGroup {
    pub workflow_id: String,
    /// Either this or `deployment_ids` is required.
    pub deployment_group_id: Option<DeploymentGroupId>,
    /// The executions begin in this order, before those of the group's other members.
    pub deployment_ids: Option<Vec<DeploymentId>>,
    #[serde(default)]
    pub default_parameters: JsonObject,
    /// Parameters by deployment ID.
    #[serde(default)]
    pub parameters: JsonObject,
    #[serde(default)]
    pub force: bool,
    /// The number of executions that run concurrently. The default is 5.
    #[schemars(range(min = 0))]
    pub concurrency: Option<i32>,
    /// The number of failures at which the group pauses. The default is 1 for an update, and otherwise no limit.
    #[schemars(range(min = 1))]
    pub max_failures: Option<i32>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdateExecutionGroup {
    /// 0 pauses the group. Another value also continues a group that its failures have paused.
    #[schemars(range(min = 0))]
    pub concurrency: Option<i32>,
    /// The number of failures at which the group pauses.
    #[schemars(range(min = 1))]
    pub max_failures: Option<i32>,
    /// The deployment group that receives the deployments whose execution succeeds.
    pub success_group_id: Option<String>,
    pub failure_group_id: Option<String>,
}
