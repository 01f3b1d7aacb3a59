//! Schedules of deployments (docs/applications/automation.md#schedules).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{DeploymentId, ExecutionStatus, JsonObject, Ownership, ScheduleId, Time};

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Schedule {
    pub id: ScheduleId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub deployment_id: DeploymentId,
    pub workflow_id: String,
    pub parameters: Value,
    pub execution_arguments: Value,
    pub since: Time,
    pub until: Option<Time>,
    pub rule: Value,
    pub slip: i32,
    pub stop_on_fail: bool,
    pub enabled: bool,
    pub next_occurrence: Option<Time>,
    pub latest_execution_status: Option<ExecutionStatus>,
    /// Why the last occurrence did not start.
    pub latest_error: Option<String>,
    #[serde(default)]
    pub all_next_occurrences: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct OfDeployment {
    /// Schedule IDs are only unique within a deployment.
    pub deployment_id: DeploymentId,
}

/// The definition of a schedule. A new one requires `workflow_id` and `since`. In a change, omitted fields keep their
/// values.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PutSchedule {
    pub workflow_id: Option<String>,
    pub parameters: JsonObject,
    pub execution_arguments: Option<ExecutionArguments>,
    pub since: Option<String>,
    pub until: Option<String>,
    /// An interval such as `2 days`, or a cron expression. After a prefix such as `TZ=Europe/Berlin `, it follows the
    /// clocks of that time zone instead of UTC.
    pub recurrence: Option<String>,
    #[schemars(range(min = 0))]
    pub count: Option<i32>,
    pub weekdays: Vec<String>,
    /// An iCalendar rule, in place of `recurrence`, `count` and `weekdays`.
    pub rrule: Option<String>,
    /// Minutes by which an occurrence may start late.
    #[schemars(range(min = 0))]
    pub slip: Option<i32>,
    pub stop_on_fail: Option<bool>,
    pub enabled: Option<bool>,
    /// The fields that lose their stored values before the others apply.
    pub reset: Vec<OptionalScheduleField>,
}

/// A field that a schedule can do without.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OptionalScheduleField {
    Parameters,
    Until,
    Recurrence,
    Count,
    Weekdays,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExecutionArguments {
    pub allow_custom_parameters: Option<bool>,
    pub force: Option<bool>,
    pub is_dry_run: Option<bool>,
    /// Another name for `is_dry_run`.
    #[serde(skip_serializing)]
    pub dry_run: Option<bool>,
    #[schemars(range(min = 0))]
    pub wait_after_fail: Option<i32>,
}
