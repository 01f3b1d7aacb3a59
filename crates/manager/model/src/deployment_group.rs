//! Groups of deployments.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    BlueprintId, DeleteDeployment, DeploymentGroupId, DeploymentId, DeploymentSettings, FilterId, JsonObject, Label,
    Ownership, RequestedLabels, SetVisibility, Time,
};

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentGroup {
    pub id: DeploymentGroupId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub description: Option<String>,
    pub default_blueprint_id: Option<BlueprintId>,
    pub default_inputs: Value,
    /// The number of deployments that were created in the group.
    pub creation_counter: i64,
    pub labels: Vec<Label>,
    pub deployment_ids: Vec<DeploymentId>,
}

/// Selects existing deployments.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MemberSelection {
    pub deployment_ids: Option<Vec<String>>,
    pub deployments_from_group: Option<GroupIds>,
    pub filter_id: Option<FilterId>,
    pub filter_rules: Option<Vec<Value>>,
}

/// The ID of a deployment group, or a list of them.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "a string or a list of strings is expected")]
pub enum GroupIds {
    One(String),
    Many(Vec<String>),
}

/// A deployment to create from the group's blueprint.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NewGroupMember {
    /// May contain `{uuid}`, `{count}`, `{group_id}`, `{blueprint_id}` and `{site_name}`.
    pub id: Option<String>,
    #[serde(flatten)]
    pub settings: DeploymentSettings,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PutDeploymentGroup {
    #[serde(flatten)]
    pub visibility: SetVisibility,
    pub description: Option<String>,
    /// The blueprint of new deployments.
    pub blueprint_id: Option<BlueprintId>,
    pub default_inputs: JsonObject,
    /// Replaces the group's labels, which its members also get.
    pub labels: Option<RequestedLabels>,
    #[serde(flatten)]
    pub members: MemberSelection,
    pub new_deployments: Vec<NewGroupMember>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ChangeGroupMembers {
    pub add: AddedMembers,
    pub remove: MemberSelection,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AddedMembers {
    #[serde(flatten)]
    pub members: MemberSelection,
    pub new_deployments: Vec<NewGroupMember>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeleteDeploymentGroup {
    /// Also deletes the members, with the other options.
    pub delete_deployments: bool,
    #[serde(flatten)]
    pub options: DeleteDeployment,
}
