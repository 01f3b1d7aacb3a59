//! The error type for installing and contacting agents.

use conclave_operations::{OperationError, ServiceError};
use conclave_secrets::SecretError;
use conclave_store::StoreError;

/// The reason why an agent could not be installed, authenticated or reached.
#[derive(Debug, thiserror::Error)]
pub enum AgentManagerError {
    /// A retry cannot succeed: the blueprint must change, or an operator must intervene.
    #[error("{0}")]
    NonRecoverable(String),
    /// The host or its agent is not responding.
    #[error("{0}")]
    Unreachable(String),
    /// A failure that may not recur on a retry.
    #[error("{0}")]
    Failed(String),
    /// The password or token does not belong to any agent.
    #[error("these agent credentials are not valid: the agent has been deleted, replaced or already set up")]
    InvalidCredentials,
    /// The cluster is a copy, and the agents belong to its original.
    #[error("this cluster serves no agents, because another one may own them: see `conclave backup claim`")]
    Unclaimed,
    /// A database error.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The agent's settings could not be encrypted or decrypted.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// The host's runtime properties could not be read or updated.
    #[error(transparent)]
    Service(#[from] ServiceError),
}

impl From<AgentManagerError> for OperationError {
    fn from(error: AgentManagerError) -> Self {
        match error {
            AgentManagerError::NonRecoverable(reason) => Self::non_recoverable(reason),
            AgentManagerError::Unclaimed => Self::non_recoverable(error.to_string()),
            other => Self::recoverable(other.to_string()),
        }
    }
}
