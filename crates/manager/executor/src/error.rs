//! Why what a user wants is not done.

use conclave_blueprint::Fault;
use conclave_store::StoreError;

/// Why an execution was not started, cancelled or resumed.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The deployment has no such workflow.
    #[error("Workflow {workflow} does not exist in deployment {deployment}; existing workflows: {known}")]
    UnknownWorkflow {
        /// As asked for.
        workflow: String,
        /// Of which deployment.
        deployment: String,
        /// What there is.
        known: String,
    },
    /// One of the workflow's `availability_rules` does not hold.
    #[error("workflow {workflow} is not available because of its rule {rule}; use --force to start it anyway")]
    Unavailable {
        /// As asked for.
        workflow: String,
        /// As it is written.
        rule: String,
    },
    /// Parameters are missing, unknown or of the wrong type.
    #[error("{0}")]
    Parameters(String),
    /// Another execution of the deployment is active.
    #[error("{0}")]
    Running(String),
    /// The action does not fit the execution's status.
    #[error("{0}")]
    Illegal(String),
    /// The execution cannot be resumed as it is.
    #[error("{0}")]
    NotResumable(String),
    /// The record.
    #[error(transparent)]
    Store(StoreError),
}

impl From<StoreError> for StartError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Conflict(text) => Self::Running(text),
            other => Self::Store(other),
        }
    }
}

/// Why a deployment is not changed.
#[derive(Debug, thiserror::Error)]
pub enum UpdateError {
    /// The new blueprint differs in what no update changes.
    #[error(
        "Cannot update: unsupported steps found: {0}. An update cannot change a node's type or container, a \
         relationship's properties, or a group's members: remove the item in one update and add it again in another"
    )]
    Unsupported(String),
    /// The new blueprint and the inputs make no deployment.
    #[error("{0}")]
    Fault(Fault),
    /// The record does not hold what it should.
    #[error("{0}")]
    Defect(String),
    /// The record.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<Fault> for UpdateError {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

pub(crate) fn defect(error: impl std::fmt::Display) -> UpdateError {
    UpdateError::Defect(error.to_string())
}
