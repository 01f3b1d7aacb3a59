//! Plugins and updates of plugins (docs/applications/plugins.md).

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    AgentName, BlueprintId, DeploymentId, ExecutionId, JsonObject, List, Ownership, PluginId, PluginsUpdateId,
    SetVisibility, Time, Username,
};

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Plugin {
    pub id: PluginId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub uploaded_at: Time,
    pub title: String,
    pub package_name: String,
    pub package_version: String,
    pub package_source: Option<String>,
    pub archive_name: String,
    pub supported_platform: Option<String>,
    pub supported_py_versions: Vec<String>,
    pub distribution: Option<String>,
    pub distribution_version: Option<String>,
    pub distribution_release: Option<String>,
    pub wheels: Vec<String>,
    pub excluded_wheels: Vec<String>,
    pub blueprint_labels: Value,
    pub labels: Value,
    pub resource_tags: Value,
    pub installation_state: Vec<PluginInstallation>,
    /// What a blueprint imports to use the plugin.
    pub yaml_url_path: String,
    pub yaml_files_paths: Vec<String>,
}

string_enum! {
    InstallationState {
        Installed = "installed",
        PendingInstall = "pending-install",
        Installing = "installing",
        Error = "error",
        PendingUninstall = "pending-uninstall",
        Uninstalling = "uninstalling",
        Uninstalled = "uninstalled",
        ..Other
    }
}

/// The state of a plugin on one manager or one agent.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PluginInstallation {
    pub manager: Option<String>,
    pub agent: Option<String>,
    pub state: InstallationState,
    pub error: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UploadPlugin {
    /// A URL from which the manager downloads the archive.
    pub plugin_archive_url: Option<conclave_types::SecretUrl>,
    pub title: Option<String>,
    pub id: Option<PluginId>,
    #[serde(flatten)]
    pub visibility: SetVisibility,
}

/// The Python in which a manager prefers to run plugins.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PluginPython {
    /// The major and minor version, such as `3.11`.
    pub version: String,
}

/// One plugin, or a list if the upload was a bundle.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum UploadedPlugins {
    One(Box<Plugin>),
    Bundle(List<Plugin>),
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdatePlugin {
    /// The new owner.
    pub creator: Option<Username>,
    pub labels: Option<JsonObject>,
    pub blueprint_labels: Option<JsonObject>,
    pub resource_tags: Option<JsonObject>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct InstallPlugin {
    /// Must be `install`.
    #[serde(default)]
    pub action: String,
    /// If there are no managers and no agents, the plugin is installed on all managers.
    #[serde(default)]
    pub managers: Vec<String>,
    #[serde(default)]
    pub agents: Vec<AgentName>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DownloadPlugin {
    /// Returns a zip of the wagon and its YAML files.
    pub full_archive: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DownloadPluginYaml {
    /// A version such as `1_3`.
    pub dsl_version: Option<String>,
}

string_enum! {
    PluginsUpdateState {
        Successful = "successful",
        ExecutingWorkflow = "executing_workflow",
        NoChangesRequired = "no_changes_required",
        Failed = "failed",
        ..Other
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PluginsUpdate {
    pub id: PluginsUpdateId,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub state: PluginsUpdateState,
    pub blueprint_id: BlueprintId,
    /// Always null.
    pub temp_blueprint_id: Option<BlueprintId>,
    pub execution_id: ExecutionId,
    pub forced: bool,
    pub all_tenants: bool,
    pub deployments_to_update: Vec<DeploymentId>,
    pub deployments_per_tenant: BTreeMap<String, Vec<DeploymentId>>,
    /// The reason for each deployment that failed. One of another tenant is named `TENANT/ID`.
    pub deployments_not_updated: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StartPluginsUpdate {
    /// The packages to update. The default is all.
    pub plugin_names: Vec<String>,
    pub to_latest: Vec<String>,
    /// Packages that stay within their major version.
    pub to_minor: Vec<String>,
    pub all_to_latest: bool,
    pub all_to_minor: bool,
    /// Also updates the deployments that a global blueprint has in other tenants.
    pub all_tenants: bool,
    pub force: bool,
    pub auto_correct_types: bool,
    /// Has no effect.
    pub reevaluate_active_statuses: bool,
}
