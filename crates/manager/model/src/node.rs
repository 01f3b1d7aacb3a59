//! Nodes and node instances.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{BlueprintId, DeploymentId, JsonObject, NodeId, NodeInstanceId, Ownership};

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Node {
    pub id: NodeId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub deployment_id: DeploymentId,
    pub deployment_display_name: String,
    pub blueprint_id: BlueprintId,
    #[serde(rename = "type")]
    pub type_name: String,
    pub type_hierarchy: Vec<String>,
    pub host_id: Option<NodeId>,
    pub properties: Value,
    pub operations: Value,
    pub relationships: Value,
    pub plugins: Value,
    pub plugins_to_install: Value,
    pub number_of_instances: i32,
    pub planned_number_of_instances: i32,
    pub deploy_number_of_instances: i32,
    pub min_number_of_instances: i32,
    /// -1 means no limit.
    pub max_number_of_instances: i32,
    pub actual_number_of_instances: i64,
    pub actual_planned_number_of_instances: i64,
    pub drifted_instances: i64,
    pub unavailable_instances: i64,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct NodeInstance {
    pub id: NodeInstanceId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub deployment_id: DeploymentId,
    pub node_id: NodeId,
    pub host_id: Option<NodeInstanceId>,
    /// A lifecycle state such as `started`. Workflows may set any string.
    pub state: String,
    /// Increases with each change.
    pub version: i32,
    pub index: i32,
    pub runtime_properties: Value,
    pub system_properties: Value,
    pub relationships: Value,
    pub scaling_groups: Value,
    pub is_status_check_ok: bool,
    pub has_configuration_drift: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Evaluation {
    /// Evaluates the intrinsic functions in the properties.
    pub _evaluate_functions: bool,
    /// The node instance that `SELF` refers to in a node's properties.
    pub _instance_context: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct UpdateNodeInstance {
    /// The version that the client read. The request is rejected if the stored one is newer.
    #[schemars(range(min = 0))]
    pub version: i32,
    pub state: Option<String>,
    pub runtime_properties: Option<JsonObject>,
    pub system_properties: Option<JsonObject>,
}
