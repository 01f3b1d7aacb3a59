//! The services that the manager or agent provides to a running operation.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::call::NodeWithInstance;
use crate::{Environment, OperationError, PluginSpec};

/// An error from an [`OperationServices`] call.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    /// There is no such file or instance.
    #[error("{0} was not found")]
    NotFound(String),
    /// The node instance was modified after its version was read.
    #[error("node instance {0} was modified concurrently; the operation must run again")]
    Conflict(String),
    /// Any other error. The message describes what failed.
    #[error("{0}")]
    Failed(String),
}

/// The locations in which a resource file is looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// The deployment, then the blueprint, then the manager.
    Nearest,
    /// The order for scripts: the blueprint, then the deployment, then the manager. This prevents a user who may upload
    /// deployment files from overriding the blueprint's code.
    Script,
    /// Only the deployment.
    Deployment,
    /// Only the blueprint.
    Blueprint,
}

/// The services for one operation. Implementations apply back-pressure: a call returns only after its effect has been
/// safely handed off, and the script waits until then.
#[async_trait::async_trait]
pub trait OperationServices: Send + Sync {
    /// Records a log line. `level` is debug, info, warning, error or critical.
    async fn log(&self, level: &str, text: &str);

    /// Records an event that the script sends (`ctx send-event`).
    async fn event(&self, text: &str);

    /// Returns the content of a deployment or blueprint file. The path of a file from an imported blueprint is prefixed
    /// with the import's namespace.
    async fn resource(&self, path: &str, origin: Origin) -> Result<Bytes, ServiceError>;

    /// Returns the current state of the deployment's node instances, with their nodes. Deleted instances are omitted.
    async fn instances(&self, ids: &[String]) -> Result<Vec<NodeWithInstance>, ServiceError>;

    /// Replaces an instance's runtime properties if it is still at `version`, and returns the new version. Waits while
    /// the database is unavailable.
    ///
    /// # Errors
    /// [`ServiceError::Conflict`] if the version has changed.
    async fn update_instance(
        &self,
        instance_id: &str,
        version: i32,
        runtime_properties: &Map<String, Value>,
    ) -> Result<i32, ServiceError>;

    /// Requests a plugin's environment from the manager. Returns `None` where environments are built locally.
    async fn environment(&self, _spec: &PluginSpec) -> Option<Result<Environment, OperationError>> {
        None
    }

    /// Returns the handle through which the operation's processes are suspended, if they can be.
    fn processes(&self) -> Option<&crate::OperationProcesses> {
        None
    }
}
