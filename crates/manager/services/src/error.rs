//! The error of the service layer, and the code that each error of the layers below gets
//! (docs/reference/rest-api.md#errors).

use std::io::ErrorKind::{QuotaExceeded, StorageFull};

use conclave_agent_manager::AgentManagerError;
use conclave_archive::ArchiveError;
use conclave_auth::AuthError;
use conclave_blueprint::{BlueprintError, ErrorClass};
use conclave_executor::{DataError, RecordError, StartError, UpdateError};
use conclave_filesync::{FileSyncError, ReceiveError};
use conclave_model::{ErrorCode, InvalidInput, JsonObject, REJECTED_FIELD};
use conclave_plugins::UploadError;
use conclave_runtime::MemoryShortage;
use conclave_runtime::TaskFailed;
use conclave_schedules::RuleError;
use conclave_secrets::SecretError;
use conclave_snapshots::SnapshotError;
use conclave_store::StoreError;
use conclave_workdirs::WorkerRequestError;

use crate::ClusterError;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a request failed. Nothing was changed, unless the message says that the outcome is unknown.
#[derive(Debug, thiserror::Error, serde::Serialize, serde::Deserialize)]
#[error("{message}")]
pub struct Error {
    pub code: ErrorCode,
    /// The HTTP status, which is usually that of the code.
    pub status: u16,
    pub message: String,
    /// Additional fields for the response body.
    pub details: Box<JsonObject>,
    /// What only the manager's log may contain.
    pub cause: Option<String>,
    /// Whether the only cause is that the database became unavailable.
    pub is_database_unavailable: bool,
    /// Whether the request was rejected because this node has too many others.
    pub is_overloaded: bool,
    /// Whether the only cause is that other requests use this node's memory.
    #[serde(skip)]
    pub is_memory_busy: bool,
    /// Whether a blueprint imports a plugin that has not been uploaded.
    #[serde(skip)]
    pub is_plugin_missing: bool,
}

impl Error {
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            status: code.status(),
            message: message.into(),
            details: Box::default(),
            cause: None,
            is_database_unavailable: false,
            is_overloaded: false,
            is_memory_busy: false,
            is_plugin_missing: false,
        }
    }

    /// Returns the error for a request that has changed nothing, because this node is busy with `other_work`.
    pub fn overloaded(other_work: &str) -> Self {
        let message =
            format!("this manager is busy with {other_work} and has changed nothing; try again, or use another node");
        Self {
            is_overloaded: true,
            ..Self::unavailable(message)
        }
    }

    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::BadParameters, message)
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::NotFound, message)
    }

    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Forbidden, message)
    }

    pub fn illegal_action(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::IllegalAction, message)
    }

    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Conflict, message)
    }

    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Unavailable, message)
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Internal, message)
    }

    #[must_use]
    pub fn with_status(self, status: u16) -> Self {
        Self { status, ..self }
    }

    /// Adds a field to the response body.
    #[must_use]
    pub fn with_field(mut self, name: &str, value: impl Into<serde_json::Value>) -> Self {
        self.details.insert(name.into(), value.into());
        self
    }

    /// Gives a conflict a more specific code. Other errors are unchanged.
    pub(crate) fn conflict_as(self, code: ErrorCode) -> Self {
        match self.code {
            ErrorCode::Conflict => Self::new(code, self.message),
            _ => self,
        }
    }

    /// Returns whether a retry may succeed.
    pub fn is_transient(&self) -> bool {
        self.status == 503
    }

    /// Returns the message together with its cause, which a response must not contain.
    pub fn log_message(&self) -> String {
        match &self.cause {
            Some(cause) => format!("{}: {cause}", self.message),
            None => self.message.clone(),
        }
    }
}

impl From<InvalidInput> for Error {
    fn from(error: InvalidInput) -> Self {
        Self::bad_request(error.0)
    }
}

/// Converts a failure to encode or decode the manager's own data. Users' JSON fails with [`InvalidInput`] instead.
impl From<serde_json::Error> for Error {
    fn from(error: serde_json::Error) -> Self {
        Self::internal(format!("failed to convert JSON: {error}"))
    }
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::internal(error.to_string())
    }
}

fn is_disk_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        let code = if is_disk_full(&error) {
            ErrorCode::Unavailable
        } else {
            ErrorCode::Internal
        };
        Self {
            // It may contain a path on this node.
            cause: Some(error.to_string()),
            ..Self::new(
                code,
                format!("failed to store the upload on this node: {}", error.kind()),
            )
        }
    }
}

impl From<ArchiveError> for Error {
    fn from(error: ArchiveError) -> Self {
        match &error {
            ArchiveError::System { source, .. } if is_disk_full(source) => Self::unavailable(error.to_string()),
            _ if error.is_process_failure() => Self::unavailable(error.to_string()),
            _ => Self::bad_request(error.to_string()),
        }
    }
}

impl From<UploadError> for Error {
    fn from(error: UploadError) -> Self {
        match error {
            UploadError::Io { .. } | UploadError::Archive(ArchiveError::System { .. }) => {
                Self::unavailable(error.to_string())
            }
            UploadError::Archive(error) if error.is_process_failure() => Self::unavailable(error.to_string()),
            _ => Self::new(ErrorCode::InvalidPlugin, error.to_string()),
        }
    }
}

impl From<TaskFailed> for Error {
    fn from(error: TaskFailed) -> Self {
        Self::internal(error.to_string())
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        let message = error.to_string();
        match error {
            StoreError::NotFound(_) => Self::not_found(message),
            StoreError::Conflict(text) => Self::conflict(text),
            StoreError::InUse(text) => Self::new(ErrorCode::DependentExists, text),
            StoreError::Protected(text) => Self::new(ErrorCode::DeletionProtected, text),
            StoreError::Imported(text) => Self::new(ErrorCode::BlueprintInUse, text),
            StoreError::Forbidden(text) => Self::forbidden(text),
            StoreError::Illegal(text) => Self::illegal_action(text),
            StoreError::BadQuery(text) => Self::bad_request(text),
            StoreError::Unavailable(_) => Self {
                is_database_unavailable: true,
                ..Self::unavailable(message)
            },
            StoreError::UnknownOutcome | StoreError::ProviderUnavailable(_) => Self::unavailable(message),
            StoreError::Fenced(_) => Self::conflict(message),
            StoreError::OutOfMemory(shortage) => shortage.into(),
            // The database's error text only goes to the manager log.
            StoreError::Internal(_) => Self {
                cause: Some(message),
                ..Self::internal("the database rejected the manager's query; see the manager's log for details")
            },
        }
    }
}

impl From<MemoryShortage> for Error {
    fn from(shortage: MemoryShortage) -> Self {
        match shortage {
            MemoryShortage::Busy => Self {
                is_memory_busy: true,
                ..Self::overloaded("other large requests")
            },
            MemoryShortage::TooLarge { .. } => Self {
                is_overloaded: true,
                ..Self::unavailable(format!(
                    "{shortage}. Lower _size, select fewer fields with _include, or raise the node's request_memory"
                ))
            },
        }
    }
}

impl From<WorkerRequestError> for Error {
    fn from(error: WorkerRequestError) -> Self {
        match error {
            WorkerRequestError::OutOfSpace(message) => Self::unavailable(message).with_field("is_out_of_space", true),
            WorkerRequestError::Unavailable(message) => StoreError::Unavailable(message).into(),
            WorkerRequestError::Rejected(message) => Self::illegal_action(message),
        }
    }
}

impl From<AuthError> for Error {
    fn from(error: AuthError) -> Self {
        let message = error.to_string();
        match error {
            AuthError::Unauthorized(_) => Self::new(ErrorCode::Unauthorized, message),
            AuthError::Forbidden(_) => Self::new(ErrorCode::Forbidden, message),
            AuthError::LdapUnavailable => Self::unavailable(message),
            AuthError::Store(error) => error.into(),
        }
    }
}

impl From<AgentManagerError> for Error {
    fn from(error: AgentManagerError) -> Self {
        let message = error.to_string();
        match error {
            AgentManagerError::NonRecoverable(_) => Self::bad_request(message),
            AgentManagerError::InvalidCredentials => Self::new(ErrorCode::Unauthorized, message),
            AgentManagerError::Unreachable(_)
            | AgentManagerError::Failed(_)
            | AgentManagerError::Service(_)
            | AgentManagerError::Unclaimed => Self::unavailable(message),
            AgentManagerError::Store(error) => error.into(),
            AgentManagerError::Secret(error) => error.into(),
        }
    }
}

impl From<SecretError> for Error {
    fn from(error: SecretError) -> Self {
        let message = error.to_string();
        match error {
            SecretError::Store(error) => error.into(),
            SecretError::Unavailable(_) => Self::unavailable(message),
            _ if error.is_provider_outage() => Self::unavailable(message),
            SecretError::Provider { .. } | SecretError::ProviderRead { .. } => {
                Self::new(ErrorCode::FailedDependency, message)
            }
            SecretError::Unreadable(_) | SecretError::InvalidKey { .. } | SecretError::Encryption(_) => {
                Self::internal(message)
            }
        }
    }
}

impl From<SnapshotError> for Error {
    fn from(error: SnapshotError) -> Self {
        let rejected = |message: String| Self::new(ErrorCode::SnapshotAction, message);
        match error {
            SnapshotError::Store(StoreError::Illegal(message)) => rejected(message),
            SnapshotError::Store(error) => error.into(),
            SnapshotError::Files(error) => error.into(),
            SnapshotError::Secret(error) => error.into(),
            SnapshotError::System { .. } | SnapshotError::Task(_) | SnapshotError::Consensus(_) => {
                Self::internal(error.to_string())
            }
            SnapshotError::Archive(_) | SnapshotError::ConcurrentDeletion(_) | SnapshotError::Cancelled => {
                rejected(error.to_string())
            }
        }
    }
}

impl From<ClusterError> for Error {
    fn from(error: ClusterError) -> Self {
        let message = error.to_string();
        match error {
            ClusterError::UnknownNode(_) => Self::not_found(message),
            ClusterError::Rejected(_) => Self::illegal_action(message),
            ClusterError::Unavailable(_) => Self::unavailable(message),
        }
    }
}

impl From<RuleError> for Error {
    fn from(error: RuleError) -> Self {
        Self::bad_request(error.to_string())
    }
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        let message = error.to_string();
        let bad_request = |code| Self::new(code, message.clone());
        match error {
            StartError::UnknownWorkflow { .. } => bad_request(ErrorCode::NonexistentWorkflow),
            StartError::Unavailable { .. } => bad_request(ErrorCode::UnavailableWorkflow),
            StartError::Parameters(_) => bad_request(ErrorCode::IllegalExecutionParameters),
            StartError::InvalidParameter { name, .. } => {
                let field = format!("parameters.{name}");
                bad_request(ErrorCode::IllegalExecutionParameters).with_field(REJECTED_FIELD, field)
            }
            StartError::Running(_) => bad_request(ErrorCode::ExistingRunningExecution),
            StartError::Illegal(_) => bad_request(ErrorCode::IllegalAction),
            StartError::NotResumable(text) => Self::conflict(text),
            StartError::Store(error) => error.into(),
        }
    }
}

impl From<UpdateError> for Error {
    fn from(error: UpdateError) -> Self {
        let message = error.to_string();
        match error {
            UpdateError::Unsupported(_) => Self::new(ErrorCode::UnsupportedChange, message),
            UpdateError::Rejected(_) => Self::bad_request(message),
            UpdateError::MissingConsent(refusal) => {
                let mut error = Self::bad_request(message);
                // The operation of a component shows this message instead.
                let for_parent = refusal.message_for_parent.into();
                error.details.insert("message_for_parent".into(), for_parent);
                error
            }
            UpdateError::Validation(fault) => fault.into(),
            UpdateError::Internal(_) => Self::internal(message),
            UpdateError::Store(error) => error.into(),
        }
    }
}

impl From<DataError> for Error {
    fn from(error: DataError) -> Self {
        match error {
            DataError::Value(fault) if fault.class == ErrorClass::NotFound => Self::not_found(fault.to_string()),
            DataError::Value(fault) => Self::new(ErrorCode::FunctionsEvaluation, fault.to_string()),
            DataError::Store(error) => error.into(),
        }
    }
}

impl From<RecordError> for Error {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Status(text) => Self::new(ErrorCode::InvalidStatusUpdate, text),
            RecordError::UnknownOperation(_) => Self::not_found(error.to_string()),
            RecordError::Store(error) => error.into(),
        }
    }
}

impl From<FileSyncError> for Error {
    fn from(error: FileSyncError) -> Self {
        let message = error.to_string();
        match error {
            FileSyncError::NotFound(_) => Self::not_found(message),
            FileSyncError::Rejected(..) | FileSyncError::Path { .. } => Self::bad_request(message),
            FileSyncError::Conflict(_) => Self::conflict(message),
            FileSyncError::TooFewCopies { .. }
            | FileSyncError::Consensus(_)
            | FileSyncError::ContentMissing(_)
            | FileSyncError::ChangedDuringRead(_)
            | FileSyncError::DiskFull { .. }
            | FileSyncError::RootMismatch { .. }
            | FileSyncError::Interrupted => Self::unavailable(message),
            _ => Self::internal(message),
        }
    }
}

impl From<ReceiveError> for Error {
    fn from(error: ReceiveError) -> Self {
        match error {
            ReceiveError::Disk(error) => error.into(),
            client_error => Self::bad_request(client_error.to_string()),
        }
    }
}

/// Converts an error from planning a new deployment or from evaluating a function.
impl From<BlueprintError> for Error {
    fn from(fault: BlueprintError) -> Self {
        let code = match fault.class {
            ErrorClass::MissingRequiredInput => ErrorCode::MissingInput,
            ErrorClass::UnknownInput => ErrorCode::UnknownInput,
            ErrorClass::InputEvaluation | ErrorClass::Parsing | ErrorClass::Logic => ErrorCode::InputEvaluation,
            ErrorClass::Constraint => ErrorCode::Constraint,
            ErrorClass::UnknownSecret | ErrorClass::UnsupportedGetSecret => ErrorCode::UnknownSecret,
            ErrorClass::IllegalConnectedToConnectionType
            | ErrorClass::UnsupportedRelationship
            | ErrorClass::IllegalAllToOneState
            | ErrorClass::UnsupportedAllToOneInGroup
            | ErrorClass::Limit => ErrorCode::DeploymentCreation,
            _ => ErrorCode::FunctionsEvaluation,
        };
        let error = Self::new(code, fault.message);
        if fault.path.starts_with("inputs.") {
            error.with_field(REJECTED_FIELD, fault.path)
        } else {
            error
        }
    }
}
