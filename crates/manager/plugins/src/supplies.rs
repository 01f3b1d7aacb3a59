//! The interface through which environments get plugin files and metadata. Managers and agents each implement it.

use std::path::Path;

use conclave_operations::OperationError;
use conclave_types::Wagon;
use uuid::Uuid;

/// Asked while environments are made. A database that is away is waited for, not reported.
#[async_trait::async_trait]
pub trait Supplies: Send + Sync {
    /// The uploads of a package that a tenant may use, its own first.
    async fn plugins(&self, tenant: &str, package: &str) -> Result<Vec<Wagon>, OperationError>;

    /// The row of a deployment.
    async fn deployment(&self, tenant: &str, id: &str) -> Result<i64, OperationError>;

    /// Which rows of deployments are still there; none when the database can't say.
    async fn deployments_known(&self, rows: &[i64]) -> Option<Vec<i64>>;

    /// Copies a file or folder of the resource tree to `into`; whether it is there.
    async fn fetch(&self, path: &str, into: &Path) -> Result<bool, OperationError>;

    /// Whether a plugin's files are still there.
    fn has_plugin(&self, id: Uuid) -> bool;

    /// Writes down how a plugin's environment is doing here.
    async fn tell(&self, plugin: Uuid, state: &str, error: Option<&str>);
}
