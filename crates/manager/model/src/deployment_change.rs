//! Updates and modifications of deployments, and the dependencies between deployments.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    BlueprintId, DependencyId, DeploymentId, ExecutionId, JsonObject, Label, ModificationId, NodeInstanceId, Ownership,
    Time, UpdateId,
};

string_enum! {
    UpdateState {
        Successful = "successful",
        Preview = "preview",
        Updating = "updating",
        ExecutingWorkflow = "executing_workflow",
        Failed = "failed",
        ..Other
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentUpdate {
    pub id: UpdateId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub deployment_id: DeploymentId,
    pub execution_id: Option<ExecutionId>,
    pub state: UpdateState,
    pub preview: bool,
    pub old_blueprint_id: BlueprintId,
    pub new_blueprint_id: BlueprintId,
    pub old_inputs: Value,
    pub new_inputs: Value,
    /// The inputs that users had given before the update. An undo passes these, and resets the others. Lists omit this
    /// field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_given_inputs: Option<Value>,
    /// The deployment's new name, if the update changes it. Lists omit this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_display_name: Option<String>,
    pub runtime_only_evaluation: bool,
    /// Null in lists.
    pub deployment_plan: Value,
    /// The differences between the old and the new plan.
    pub steps: Value,
    pub deployment_update_node_instances: Value,
    /// The deployments that depend on this one.
    pub recursive_dependencies: Value,
    pub schedules_to_create: Value,
    pub schedules_to_delete: Value,
    pub labels_to_create: Value,
    /// The labels that only the previous version declares. Lists omit this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels_to_delete: Vec<Label>,
    /// What the update does to instances, also to those of components. Lists omit this field and the next two.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub affected_instances: Vec<AffectedInstances>,
    /// The instances that are reinstalled or removed only under the condition that `reason` names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub possibly_affected_instances: Vec<AffectedInstances>,
    /// What the request skips. A later update does it, unless that skips it too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_instances: Vec<AffectedInstances>,
    /// The files and the versions of plugins that differ, also in components. Lists omit this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changed_code: Vec<String>,
    /// Always null, like the remaining fields.
    pub deployment_update_nodes: Value,
    pub deployment_update_deployment: Value,
    pub modified_entity_ids: Value,
    pub central_plugins_to_install: Value,
    pub central_plugins_to_uninstall: Value,
}

string_enum! {
    /// From most to least disruptive.
    #[derive(Copy)]
    InstanceAction { Remove = "remove", Reinstall = "reinstall", Update = "update", Add = "add", }
}

/// What a workflow would do to instances, also to those of components and child deployments.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct WorkflowPreview {
    /// False for a custom workflow, whose code decides what it does. Both lists are then empty.
    pub is_known: bool,
    pub affected_instances: Vec<AffectedInstances>,
    /// The instances that are reinstalled or removed only under the condition that `reason` names.
    pub possibly_affected_instances: Vec<AffectedInstances>,
}

/// The effect of an update on a deployment and its components. It is stored with the update.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct UpdateEffect {
    pub affected: Vec<AffectedInstances>,
    pub possibly_affected: Vec<AffectedInstances>,
    pub pending: Vec<AffectedInstances>,
    pub changed_code: Vec<String>,
}

/// Instances of one node that a workflow treats alike.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AffectedInstances {
    pub action: InstanceAction,
    /// The child deployment that has the node. It is absent for the updated deployment's own nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment_id: Option<DeploymentId>,
    pub node_id: String,
    pub instance_ids: Vec<String>,
    pub reason: String,
}

/// A request to update a deployment. With its defaults filled in, it is also the parameters of the update's execution.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StartUpdate {
    /// The default is the current blueprint.
    pub blueprint_id: Option<BlueprintId>,
    /// The inputs that change. Inputs that were given earlier keep their values, and the others follow their defaults.
    pub inputs: JsonObject,
    /// The inputs that return to the blueprint's defaults, unless `inputs` sets them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reset_inputs: Vec<String>,
    /// Only computes the steps.
    pub preview: bool,
    /// Node instances, or nodes, to reinstall even if they have not changed.
    pub reinstall_list: Vec<NodeInstanceId>,
    pub skip_install: bool,
    pub skip_uninstall: bool,
    pub skip_reinstall: bool,
    pub skip_drift_check: bool,
    pub skip_heal: bool,
    pub force_reinstall: bool,
    /// Consents to every reinstall that the preview of this request lists, without forcing any.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_reinstall: bool,
    /// Whether an instance is reinstalled if its `update` operation fails, or if it is unhealthy and cannot be healed.
    /// By default, only the nodes that the label `csys-allow-reinstall` names are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reinstall_on_failure: Option<bool>,
    pub ignore_failure: bool,
    pub install_first: bool,
    /// The default is true.
    pub update_plugins: Option<bool>,
    /// The default is the deployment's current setting.
    pub runtime_only_evaluation: Option<bool>,
    pub auto_correct_types: bool,
    /// Updates a deployment that others depend on.
    pub force: bool,
    /// Has no effect, because an update always ends when its execution does.
    #[serde(skip_serializing)]
    pub reevaluate_active_statuses: bool,
}

string_enum! {
    ModificationStatus { Started = "started", Finished = "finished", RolledBack = "rolledback", ..Other }
}

/// A change of the number of node instances.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Modification {
    pub id: ModificationId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub ended_at: Option<Time>,
    pub deployment_id: DeploymentId,
    pub deployment_name: String,
    pub status: ModificationStatus,
    pub context: Value,
    pub modified_nodes: Value,
    pub node_instances: Value,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct StartModification {
    pub deployment_id: DeploymentId,
    /// The new number of instances of each node or scaling group, as in `{"web": {"instances": 3}}`.
    #[serde(default)]
    pub nodes: JsonObject,
    #[serde(default)]
    pub context: JsonObject,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Dependency {
    pub id: DependencyId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    /// The node or function that causes the dependency.
    pub dependency_creator: String,
    pub source_deployment_id: Option<DeploymentId>,
    pub target_deployment_id: Option<DeploymentId>,
    pub target_deployment_func: Value,
    pub external_source: Value,
    pub external_target: Value,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreateDependency {
    pub dependency_creator: String,
    /// The dependent deployment. It is required unless there is an `external_source`.
    pub source_deployment: Option<DeploymentId>,
    pub target_deployment: Option<DeploymentId>,
    pub target_deployment_func: Option<Value>,
    pub external_source: Option<Value>,
    pub external_target: Option<Value>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreateDependencies {
    pub source_deployment_id: Option<DeploymentId>,
    pub inter_deployment_dependencies: Vec<CreateDependency>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ReplaceDependencies {
    pub inter_deployment_dependencies: Vec<CreateDependency>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeleteDependency {
    #[serde(flatten)]
    pub dependency: CreateDependency,
    #[serde(default)]
    pub is_component_deletion: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreatedDependency {
    pub id: DependencyId,
}
