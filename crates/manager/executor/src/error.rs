//! Errors of requests to start, cancel or resume an execution, or to update a deployment.

use conclave_blueprint::BlueprintError;
use conclave_store::StoreError;

/// Error from starting, cancelling or resuming an execution.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The deployment has no such workflow.
    #[error("Workflow {workflow} does not exist in deployment {deployment}; existing workflows: {known}")]
    UnknownWorkflow {
        /// The requested workflow.
        workflow: String,
        deployment: String,
        /// The deployment's workflows, separated by commas.
        known: String,
    },
    /// One of the workflow's `availability_rules` is violated.
    #[error("workflow {workflow} is not available because of its rule {rule}; use --force to start it anyway")]
    Unavailable {
        /// The requested workflow.
        workflow: String,
        /// The rule as written in the blueprint.
        rule: String,
    },
    /// Parameters are missing or unknown, or cannot be checked.
    #[error("{0}")]
    Parameters(String),
    /// The value of a parameter is invalid. The message may also describe further errors.
    #[error("{message}")]
    InvalidParameter { name: String, message: String },
    /// Another execution of the deployment is active.
    #[error("{0}")]
    Running(String),
    /// The execution's status does not allow the action.
    #[error("{0}")]
    Illegal(String),
    /// The execution's status does not allow resuming it.
    #[error("{0}")]
    NotResumable(String),
    /// A database error.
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

/// Error from updating or modifying a deployment.
#[derive(Debug, thiserror::Error)]
pub enum UpdateError {
    /// The new blueprint contains changes that an update cannot apply.
    #[error(
        "Cannot update: unsupported steps found: {0}. To change a node's type or container, or a relationship's \
         properties, remove the item in one update and add it again in another. A change of a scaling group's members \
         needs a new deployment"
    )]
    Unsupported(String),
    /// The workflow would fail before its first operation.
    #[error("{0}")]
    Rejected(String),
    /// The update needs reinstalls to which the user has not consented.
    #[error("{}", .0.message)]
    MissingConsent(conclave_workflow::MissingConsent),
    /// The new blueprint and the inputs do not form a valid deployment.
    #[error("{0}")]
    Validation(BlueprintError),
    /// An internal error, such as malformed data in the database.
    #[error("{0}")]
    Internal(String),
    /// A database error.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<BlueprintError> for UpdateError {
    fn from(fault: BlueprintError) -> Self {
        Self::Validation(fault)
    }
}

pub(crate) fn internal_error(error: impl std::fmt::Display) -> UpdateError {
    UpdateError::Internal(error.to_string())
}
