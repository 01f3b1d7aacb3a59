//! Task graphs and events, and what the code of plugins reports about them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    BlueprintId, DeploymentId, ExecutionGroupId, ExecutionId, ExecutionStatus, GraphId, NodeId, NodeInstanceId,
    OperationId, OperationState, TenantName, Time,
};

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TasksGraph {
    pub id: GraphId,
    pub name: String,
    pub execution_id: ExecutionId,
    pub tenant_name: TenantName,
    pub created_at: Time,
}

/// A task in a graph.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Operation {
    pub id: OperationId,
    pub name: String,
    #[serde(rename = "type")]
    pub type_name: String,
    pub state: OperationState,
    pub tasks_graph_id: GraphId,
    pub tenant_name: TenantName,
    pub dependencies: Vec<OperationId>,
    pub parameters: Value,
    pub manager_name: Option<String>,
    pub agent_name: Option<String>,
    pub attempt: i64,
    pub created_at: Time,
    pub started_at: Option<Time>,
    pub ended_at: Option<Time>,
    /// The time of a pending retry.
    pub execute_after: Option<Time>,
    pub error: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct OperationFilters {
    /// Returns only the operations of plugins, and subgraphs.
    pub skip_internal: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct OperationDefinition {
    #[serde(default)]
    pub name: String,
    #[serde(rename = "type")]
    pub type_name: String,
    pub state: Option<OperationState>,
    #[serde(default)]
    pub dependencies: Vec<OperationId>,
    #[serde(default)]
    pub parameters: Value,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct GraphOperation {
    pub id: OperationId,
    #[serde(flatten)]
    pub definition: OperationDefinition,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreateGraph {
    pub name: String,
    #[serde(default)]
    pub operations: Vec<GraphOperation>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreateOperation {
    pub graph_id: GraphId,
    #[serde(flatten)]
    pub definition: OperationDefinition,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdateOperation {
    pub state: Option<OperationState>,
    pub result: Option<Value>,
    pub exception: Option<String>,
    pub exception_causes: Option<Value>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ReportExecutionStatus {
    pub status: ExecutionStatus,
    pub error: Option<String>,
}

string_enum! {
    EventClass { Event = "cloudify_event", Log = "cloudify_log", }
}

/// An event or a log line.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Event {
    pub _storage_id: i64,
    #[serde(rename = "type")]
    pub type_name: EventClass,
    /// When the manager stored it.
    pub timestamp: Time,
    /// When it happened.
    pub reported_timestamp: Time,
    pub message: String,
    /// Only events have this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub event_type: Option<String>,
    /// Only logs have this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logger: Option<String>,
    /// Only logs have this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub level: Option<String>,
    pub execution_id: ExecutionId,
    pub execution_group_id: Option<ExecutionGroupId>,
    pub workflow_id: String,
    pub blueprint_id: Option<BlueprintId>,
    pub deployment_id: Option<DeploymentId>,
    pub deployment_display_name: Option<String>,
    pub operation: Option<String>,
    pub node_name: Option<NodeId>,
    pub node_instance_id: Option<NodeInstanceId>,
    pub source_id: Option<NodeInstanceId>,
    pub target_id: Option<NodeInstanceId>,
    pub error_causes: Value,
    pub manager_name: Option<String>,
    pub agent_name: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PostEvents {
    /// Not needed with an execution's token.
    pub execution_id: Option<ExecutionId>,
    /// Attaches the lines to the group's first execution.
    pub execution_group_id: Option<ExecutionGroupId>,
    /// In the format of docs/development/messages.md, like `logs`.
    pub events: Vec<Value>,
    pub logs: Vec<Value>,
    pub manager_name: Option<String>,
    pub agent_name: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct FollowChanges {
    /// The ID of the last event that the client received. The header `Last-Event-ID` takes precedence.
    pub cursor: Option<i64>,
    /// The lists to follow. The default is all.
    pub kind: Vec<String>,
    pub _all_tenants: bool,
}

/// The events and logs of one minute. Each count stops at 5,000.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct EventRate {
    /// The start of the minute.
    pub minute: Time,
    pub events: usize,
    /// The events whose severity is `error`.
    pub errors: usize,
}

impl EventRate {
    /// The limit keeps the query fast after a burst of log lines.
    pub const MAX_COUNT: usize = 5000;
}
