//! The interface through which environments get plugin files and metadata. Managers and agents each implement it.

use std::path::Path;

use conclave_operations::OperationError;
use conclave_types::Wagon;
use uuid::Uuid;

/// The source of plugin files and metadata for builds. Calls wait while the database is unavailable instead of failing.
#[async_trait::async_trait]
pub trait PackageSource: Send + Sync {
    /// Returns the uploads of a package that a tenant may use, with the tenant's own uploads first.
    async fn plugins(&self, tenant: &str, package: &str) -> Result<Vec<Wagon>, OperationError>;

    /// Returns the row ID of a deployment.
    async fn deployment(&self, tenant: &str, id: &str) -> Result<i64, OperationError>;

    /// Returns the deployment row IDs in `rows` that still exist, or `None` if the database cannot be queried.
    async fn existing_deployments(&self, rows: &[i64]) -> Option<Vec<i64>>;

    /// Copies a file or directory from the resource tree to `into`. Returns whether it exists.
    async fn fetch(&self, path: &str, into: &Path) -> Result<bool, OperationError>;

    /// Downloads a manager's [`crate::PluginEnvironments::base_packages`] to a file, for a host without a package
    /// index. Returns `false` if this machine is a manager itself.
    async fn fetch_base_packages(&self, _archive: &Path) -> Result<bool, OperationError> {
        Ok(false)
    }

    /// Returns whether a plugin's files still exist.
    fn has_plugin(&self, id: Uuid) -> bool;

    /// Records the installation state of a plugin on this node.
    async fn report_state(&self, plugin: Uuid, state: &str, error: Option<&str>);
}
