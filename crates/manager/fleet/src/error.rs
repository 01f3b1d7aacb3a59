//! Why an agent is not installed or reached.

use conclave_operations::{OperationError, ServiceError};
use conclave_secrets::SecretError;
use conclave_store::StoreError;

/// What went wrong.
#[derive(Debug, thiserror::Error)]
pub enum FleetError {
    /// The blueprint has to change, or somebody has to look.
    #[error("{0}")]
    Refused(String),
    /// The host does not answer.
    #[error("{0}")]
    Unreachable(String),
    /// Another attempt may succeed.
    #[error("{0}")]
    Failed(String),
    /// The password or token is no agent's.
    #[error("these agent credentials are not valid: the agent has been deleted, replaced or already set up")]
    Unknown,
    /// The record.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Its sealed settings.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// Its host's runtime properties.
    #[error(transparent)]
    Service(#[from] ServiceError),
}

impl From<FleetError> for OperationError {
    fn from(error: FleetError) -> Self {
        match error {
            FleetError::Refused(why) => Self::non_recoverable(why),
            other => Self::recoverable(other.to_string()),
        }
    }
}
