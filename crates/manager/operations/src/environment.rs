//! The Python environments in which plugin operations run, and the trait that provides them.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{OperationError, OperationServices};

/// A plugin as it is specified in a deployment's plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PluginSpec {
    /// The deployment's tenant.
    pub tenant: String,
    /// The deployment. Source plugins are installed separately for each deployment.
    pub deployment: String,
    /// The deployment's blueprint, which holds the files of source plugins.
    pub blueprint: String,
    /// The plugin's name in the plan.
    pub name: String,
    /// The package name that is used to look up an uploaded plugin.
    pub package_name: Option<String>,
    /// The package version. `None` matches any version.
    pub package_version: Option<String>,
    /// The location of a source plugin's code: a URL, or a directory under the blueprint's `plugins`.
    pub source: Option<String>,
    /// Extra arguments for pip.
    pub install_arguments: Option<String>,
    /// The uploads that may be used. `None` allows all that the tenant can see.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_uploads: Option<Vec<uuid::Uuid>>,
}

impl PluginSpec {
    /// Returns the fields of `ctx.plugin` that are known before the plugin is installed.
    #[must_use]
    pub fn describe(&self) -> Map<String, Value> {
        let described = json!({
            "name": self.name, "package_name": self.package_name, "package_version": self.package_version,
            "source": self.source, "visibility": null, "tenant_name": self.tenant,
        });
        described.as_object().cloned().unwrap_or_default()
    }
}

/// A Python environment that contains a plugin and Cloudify's library.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Environment {
    /// The interpreter, in the environment's `bin` directory.
    pub python: PathBuf,
    /// The fields of `ctx.plugin`: `package_name`, `package_version`, `visibility` and `tenant_name`.
    pub plugin: Map<String, Value>,
}

/// Provides Python environments, and builds the missing ones.
#[async_trait::async_trait]
pub trait Environments: Send + Sync {
    /// Returns the environment of a plugin. A missing environment is built only once, even if several operations
    /// request it concurrently. Progress is reported to `services`. A plugin without a package or source (`script`)
    /// gets the base environment, which contains only Cloudify's library.
    ///
    /// # Errors
    /// The error is recoverable if a retry may succeed. Its message explains how to fix the problem.
    async fn provide(&self, spec: &PluginSpec, services: &dyn OperationServices)
    -> Result<Environment, OperationError>;
}
