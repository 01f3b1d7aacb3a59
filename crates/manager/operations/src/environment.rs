//! The Python environments that operations of plugins run in: what is needed, and who provides it.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{OperationError, OperationServices};

/// A plugin as a deployment's plan names it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PluginNeed {
    /// The deployment's tenant.
    pub tenant: String,
    /// The deployment, whose source plugins are its own.
    pub deployment: String,
    /// Its blueprint, which holds the files of source plugins.
    pub blueprint: String,
    /// The plugin's name in the plan.
    pub name: String,
    /// The package that an uploaded plugin is looked for by.
    pub package_name: Option<String>,
    /// Its version; any when absent.
    pub package_version: Option<String>,
    /// Where a source plugin's code is: a folder of the blueprint's `plugins`, or an address.
    pub source: Option<String>,
    /// For pip, with source plugins.
    pub install_arguments: Option<String>,
}

impl PluginNeed {
    /// What `ctx.plugin` says of it before it is there.
    #[must_use]
    pub fn describe(&self) -> Map<String, Value> {
        let described = json!({
            "name": self.name, "package_name": self.package_name, "package_version": self.package_version,
            "source": self.source, "visibility": null, "tenant_name": self.tenant,
        });
        described.as_object().cloned().unwrap_or_default()
    }
}

/// An interpreter that has a plugin and Cloudify's library.
#[derive(Debug, Clone, PartialEq)]
pub struct Environment {
    /// The interpreter, in the `bin` of its environment.
    pub python: PathBuf,
    /// What `ctx.plugin` says of the plugin: `package_name`, `package_version`, `visibility`, `tenant_name`.
    pub plugin: Map<String, Value>,
}

/// Provides environments, and installs what is missing.
#[async_trait::async_trait]
pub trait Environments: Send + Sync {
    /// The environment of a plugin. One that is not there yet is made, once, also for operations that ask together; `services` are told
    /// what is done and why. A plugin without package and source (`script`) gets the environment with Cloudify's library alone.
    ///
    /// # Errors
    /// Recoverable ones when another attempt may succeed; the text says what to do.
    async fn provide(&self, need: &PluginNeed, services: &dyn OperationServices)
    -> Result<Environment, OperationError>;
}
