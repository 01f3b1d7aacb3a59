//! Sites, filters, searches and summaries, which organize and find deployments.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{DeploymentId, FilterId, JsonObject, New, NodeId, Ownership, SetVisibility, SiteName, Time};

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Site {
    pub name: SiteName,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub latitude: Option<f64>,
    pub longitude: Option<f64>,
    pub location: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreateSite {
    /// `latitude,longitude`. An empty string means no location.
    pub location: Option<String>,
    #[serde(flatten)]
    pub visibility: SetVisibility,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdateSite {
    pub new_name: Option<New<SiteName>>,
    #[serde(flatten)]
    pub settings: CreateSite,
}

/// A saved list of filter rules (docs/applications/organizing.md#filters).
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Filter {
    pub id: FilterId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub updated_at: Time,
    /// All rules.
    pub value: Vec<Value>,
    pub labels_filter_rules: Vec<Value>,
    pub attrs_filter_rules: Vec<Value>,
    pub is_system_filter: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PutFilter {
    /// Objects with `type`, `key`, `operator` and `values`.
    pub filter_rules: Option<Vec<Value>>,
    #[serde(flatten)]
    pub visibility: SetVisibility,
}

/// Either rules or constraints.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Search {
    /// Objects with `type`, `key`, `operator` and `values`.
    pub filter_rules: Option<Vec<Value>>,
    /// The constraints of an input, such as `name_pattern`.
    pub constraints: Option<JsonObject>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct NodeType {
    pub deployment_id: DeploymentId,
    pub id: NodeId,
    #[serde(rename = "type")]
    pub type_name: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ScalingGroup {
    pub deployment_id: DeploymentId,
    #[serde(default)]
    pub tenant_name: crate::TenantName,
    pub name: String,
    pub members: Value,
    pub properties: Value,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeclaredCapabilities {
    pub deployment_id: DeploymentId,
    #[serde(default)]
    pub tenant_name: crate::TenantName,
    /// Objects with one entry each.
    pub capabilities: Vec<JsonObject>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LabelKeyOptions {
    /// Returns the reserved keys that users may set.
    pub _reserved: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Summarize {
    /// The field to group by.
    pub _target_field: String,
    /// A second field to group by, within the first.
    pub _sub_field: Option<String>,
}
