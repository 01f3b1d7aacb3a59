//! Queries for `ctx` values that are not part of the operation's own state.

use crate::call::EndOfRelationship;

/// A query for a value that the session must fetch.
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub enum ManagerQuery {
    /// The relationships of an instance, with their target nodes and instances.
    Relationships(EndOfRelationship),
    /// The runtime properties of the relationship targets, by instance ID.
    Capabilities,
    /// The directory that the plugin's operations share within a deployment.
    #[serde(rename = "PluginFolder")]
    PluginWorkdir,
    /// The deployment's resource directory.
    DeploymentWorkdir,
    /// The tenant, as the REST API returns it.
    Tenant,
    /// The provider context that the cluster was set up with.
    ProviderContext,
    /// The `cloudify` section of the provider context, plus the workflow settings.
    BootstrapContext,
    /// This attempt at the operation, as the REST API returns it.
    Operation,
    /// An execution. The default is the current one.
    Execution(Option<String>),
    /// The managers on a network.
    Managers(String),
    /// The brokers on a network.
    Brokers(String),
    /// One setting, the settings of a scope, or all settings.
    Configuration {
        name: Option<String>,
        scope: Option<String>,
    },
}
