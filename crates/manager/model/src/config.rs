//! Settings, the provider context and the license.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{JsonObject, Time, Username};

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConfigFilters {
    /// `workflow`, `rest` or `authorization`.
    pub scope: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Config {
    pub metadata: JsonObject,
    pub items: Vec<Setting>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authorization: Option<Authorization>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Setting {
    pub name: String,
    pub scope: String,
    pub value: Value,
    /// A JSON Schema for the value.
    pub schema: Value,
    pub is_editable: bool,
    pub admin_only: bool,
    pub updated_at: Option<Time>,
    pub updater_name: Option<Username>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SetSetting {
    /// Null restores the default.
    pub value: Value,
    /// Has no effect.
    pub force: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Authorization {
    pub roles: Vec<Role>,
    /// The roles that have each permission.
    pub permissions: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Role {
    pub name: String,
    #[serde(rename = "type")]
    pub type_name: String,
    pub description: String,
}

/// Describes the cloud that the cluster runs in, for plugins.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ProviderContext {
    pub id: String,
    pub name: String,
    pub context: Value,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SetProviderContext {
    pub name: String,
    #[serde(default)]
    pub context: JsonObject,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SetProviderContextOptions {
    /// Replaces an existing context.
    pub update: bool,
}

/// The values of an uploaded license file. A license has no effect.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct License {
    pub customer_id: Value,
    pub expiration_date: Value,
    pub license_edition: Value,
    pub trial: Value,
    pub cloudify_version: Value,
    pub capabilities: Value,
    #[serde(skip_deserializing)]
    pub expired: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SetCustomerId {
    pub customer_id: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct StatusText {
    pub status: String,
}
