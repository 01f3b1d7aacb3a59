//! Deployments, their workflows, and the evaluation of their functions.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    BlueprintId, DeploymentGroupId, DeploymentId, ExecutionId, JsonObject, Label, Ownership, RequestedLabels,
    SetVisibility, SiteName, Time, Username,
};

string_enum! {
    DeploymentStatus { Good = "good", InProgress = "in_progress", RequiresAttention = "requires_attention", }
}

string_enum! {
    /// Whether all node instances are started.
    InstallationStatus { Active = "active", Inactive = "inactive", }
}

string_enum! {
    LatestExecutionStatus {
        Completed = "completed",
        InProgress = "in_progress",
        Failed = "failed",
        Cancelled = "cancelled",
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Deployment {
    pub id: DeploymentId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub updated_at: Time,
    pub blueprint_id: BlueprintId,
    pub display_name: String,
    pub description: Option<String>,
    pub inputs: Value,
    /// The inputs as users have given them, without those that come from defaults. Only a request with
    /// `include_given_inputs` returns this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_inputs: Option<Value>,
    pub outputs: Value,
    pub capabilities: Value,
    #[serde(deserialize_with = "workflows_from_list_or_map")]
    pub workflows: Vec<Workflow>,
    pub groups: Value,
    pub scaling_groups: Value,
    pub policy_types: Value,
    pub policy_triggers: Value,
    pub resource_tags: Value,
    pub runtime_only_evaluation: bool,
    pub site_name: Option<SiteName>,
    pub labels: Vec<Label>,
    pub deployment_groups: Vec<DeploymentGroupId>,
    pub environment_type: String,
    pub create_execution: Option<ExecutionId>,
    pub deployment_status: DeploymentStatus,
    pub installation_status: InstallationStatus,
    pub drifted_instances: i64,
    pub unavailable_instances: i64,
    pub latest_execution: Option<ExecutionId>,
    pub latest_execution_workflow_id: Option<String>,
    pub latest_execution_status: Option<LatestExecutionStatus>,
    pub latest_execution_total_operations: Option<i32>,
    pub latest_execution_finished_operations: Option<i32>,
    pub has_sub_deployments: bool,
    pub sub_services_count: i64,
    pub sub_services_status: Option<DeploymentStatus>,
    pub sub_environments_count: i64,
    pub sub_environments_status: Option<DeploymentStatus>,
    /// Always null.
    pub permalink: Option<String>,
    /// Always null.
    pub workdir_zip: Option<String>,
}

impl Deployment {
    pub fn workflow(&self, name: &str) -> Option<&Workflow> {
        self.workflows.iter().find(|workflow| workflow.name == name)
    }
}

/// The part of a deployment against which a request to run a workflow is validated.
#[derive(Debug, Clone, Deserialize)]
pub struct DeploymentWorkflows {
    #[serde(deserialize_with = "workflows_from_list_or_map")]
    pub workflows: Vec<Workflow>,
    pub scaling_groups: Value,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Workflow {
    pub name: String,
    pub plugin: Option<String>,
    pub operation: Option<String>,
    /// The declarations of the parameters, by name.
    pub parameters: Value,
    pub is_cascading: Option<bool>,
    pub availability_rules: Value,
    /// Whether the availability rules allow it. Lists consider only the rule `available`.
    pub is_available: bool,
}

impl Workflow {
    /// Completes a workflow as it is stored, which is without its name and availability.
    #[must_use]
    pub fn named(self, name: String) -> Self {
        Self {
            name,
            is_available: self.availability_rules["available"] != false,
            ..self
        }
    }
}

/// The database has a map of workflows by name, whereas the API has a list.
fn workflows_from_list_or_map<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<Workflow>, D::Error> {
    let named = |(name, stored): (String, Value)| Ok(serde_json::from_value::<Workflow>(stored)?.named(name));
    let workflows = match Value::deserialize(deserializer)? {
        Value::Object(stored) => stored.into_iter().map(named).collect(),
        Value::Null => Ok(Vec::new()),
        list => serde_json::from_value(list),
    };
    workflows.map_err(serde::de::Error::custom)
}

/// The settings of a new deployment.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeploymentSettings {
    pub inputs: JsonObject,
    /// The default is the blueprint's `display_name` setting, or else the ID.
    pub display_name: Option<String>,
    pub site_name: Option<SiteName>,
    pub labels: RequestedLabels,
    /// Accepts the deployment even if a plugin that it needs has not been uploaded.
    pub skip_plugins_validation: Option<bool>,
    /// Evaluates intrinsic functions each time they are used.
    pub runtime_only_evaluation: bool,
    /// Has no effect, because inputs are always converted to their declared types.
    pub auto_correct_types: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreateDeployment {
    pub blueprint_id: BlueprintId,
    #[serde(flatten)]
    pub settings: DeploymentSettings,
    #[serde(flatten)]
    pub visibility: SetVisibility,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreateDeploymentOptions {
    /// Has no effect, because the deployment is complete when the response is sent.
    pub async_create: bool,
    pub private_resource: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GetDeploymentOptions {
    /// With `false`, only direct children are counted.
    pub all_sub_deployments: Option<bool>,
    /// Adds the field `given_inputs`.
    pub include_given_inputs: bool,
    /// Not supported if true.
    pub include_workdir: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdateDeployment {
    pub display_name: Option<String>,
    /// The new owner.
    pub creator: Option<Username>,
    /// Replaces all labels. A list that merely omits `csys-deletion-protection` keeps that label.
    pub labels: Option<RequestedLabels>,
    /// Turns deletion protection on or off, whatever `labels` contains.
    pub deletion_protection: Option<bool>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeleteDeployment {
    /// Deletes a deployment that has live instances or dependents.
    pub force: bool,
    /// The former name of `force`.
    pub ignore_live_nodes: bool,
    /// Also deletes the deployment's descendants.
    pub recursive: bool,
    /// Has no effect: logs are always deleted with their deployment.
    pub delete_logs: bool,
    /// Has no effect.
    pub delete_db_mode: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SetSite {
    pub site_name: Option<SiteName>,
    pub detach_site: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentOutputs {
    pub deployment_id: DeploymentId,
    pub outputs: Value,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentCapabilities {
    pub deployment_id: DeploymentId,
    pub capabilities: Value,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct EvaluateFunctions {
    pub deployment_id: DeploymentId,
    #[serde(default)]
    pub context: FunctionContext,
    /// Any value that contains intrinsic functions.
    #[serde(default)]
    pub payload: Value,
}

/// The node instances that `SELF`, `SOURCE` and `TARGET` refer to.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct FunctionContext {
    #[serde(rename = "self")]
    pub self_id: Option<String>,
    pub source: Option<String>,
    pub target: Option<String>,
    /// Other keys are ignored.
    #[serde(flatten)]
    pub other: JsonObject,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct EvaluatedFunctions {
    pub deployment_id: DeploymentId,
    pub payload: Value,
}
