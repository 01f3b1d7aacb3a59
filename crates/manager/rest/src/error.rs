//! Maps all errors to the responses that clients expect (docs/reference/rest-api.md#errors).

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use conclave_agent_manager::AgentManagerError;
use conclave_archive::ArchiveError;
use conclave_auth::AuthError;
use conclave_blueprint::{BlueprintError, ErrorClass};
use conclave_executor::{DataError, RecordError, StartError, UpdateError};
use conclave_filesync::{FileSyncError, ReceiveError};
use conclave_plugins::UploadError;
use conclave_runtime::TaskFailed;
use conclave_schedules::RuleError;
use conclave_secrets::SecretError;
use conclave_services::ResourceServiceError;
use conclave_snapshots::SnapshotError;
use conclave_store::StoreError;
use serde_json::json;

use crate::retry::DatabaseUnavailable;
use crate::state::ClusterError;

/// An error response.
#[derive(Debug)]
pub(crate) struct ApiError {
    status: StatusCode,
    code: &'static str,
    message: String,
    /// Additional fields for the response body.
    details: Vec<(&'static str, serde_json::Value)>,
    /// Whether the only cause is that the database became unavailable.
    is_database_unavailable: bool,
}

/// Converts the plain-text rejections of axum's extractors to JSON, because clients cannot parse plain text.
pub(crate) async fn convert_to_json(response: Response) -> Response {
    let (status, content_type) = (response.status(), response.headers().get(header::CONTENT_TYPE));
    if !status.is_client_error()
        || content_type.is_none_or(|content_type| !content_type.as_bytes().starts_with(b"text/plain"))
    {
        return response;
    }
    let text = axum::body::to_bytes(response.into_body(), 64 << 10)
        .await
        .unwrap_or_default();
    ApiError::from_rejection(status, String::from_utf8_lossy(&text).into_owned()).into_response()
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            code,
            message: message.into(),
            details: Vec::new(),
            is_database_unavailable: false,
        }
    }

    /// Adds a field to the response body.
    pub(crate) fn with_field(mut self, name: &'static str, value: impl Into<serde_json::Value>) -> Self {
        self.details.push((name, value.into()));
        self
    }

    /// Copies the message to the `error` field, where InfluxDB and Prometheus clients expect it.
    pub(crate) fn with_error_field(self) -> Self {
        let message = self.message.clone();
        self.with_field("error", message)
    }

    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "bad_parameters_error", message)
    }

    /// Returns a 400 error with a specific error code.
    pub(crate) fn bad_request_as(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    /// Converts axum's rejection of a path or body that it cannot parse.
    pub(crate) fn from_rejection(status: StatusCode, message: String) -> Self {
        match status {
            StatusCode::UNSUPPORTED_MEDIA_TYPE => Self::new(status, "unsupported_content_type_error", message),
            StatusCode::PAYLOAD_TOO_LARGE => Self::new(status, "bad_parameters_error", message),
            _ => Self::bad_request(message),
        }
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found_error", message)
    }

    /// Returns a 404 error with a specific error code.
    pub(crate) fn not_found_as(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, message)
    }

    pub(crate) fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "forbidden_error", message)
    }

    pub(crate) fn illegal_action(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "illegal_action_error", message)
    }

    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, "conflict_error", message)
    }

    /// Converts a 409 error to a 400 error with this code. Other errors are unchanged.
    pub(crate) fn conflict_as(self, code: &'static str) -> Self {
        if self.status == StatusCode::CONFLICT {
            Self {
                status: StatusCode::BAD_REQUEST,
                code,
                ..self
            }
        } else {
            self
        }
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "service_unavailable", message)
    }

    /// Returns whether this is a 404 error.
    pub(crate) fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }

    /// Returns whether the error is transient, so that a retry may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE
    }

    pub(crate) fn internal(message: impl Into<String>) -> Self {
        let message = message.into();
        tracing::error!(message, "request failed; this is a bug");
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "internal_server_error", message)
    }
}

/// Displays only the message.
impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut body = json!({"message": self.message, "error_code": self.code, "server_traceback": null});
        for (name, value) in self.details {
            body[name] = value;
        }
        let mut response = (self.status, Json(body)).into_response();
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().insert(header::RETRY_AFTER, 1.into());
        }
        if self.is_database_unavailable {
            response.extensions_mut().insert(DatabaseUnavailable);
        }
        response
    }
}

impl From<TaskFailed> for ApiError {
    fn from(error: TaskFailed) -> Self {
        Self::internal(error.to_string())
    }
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        let message = error.to_string();
        match error {
            StoreError::NotFound(_) => Self::not_found(message),
            StoreError::Conflict(text) => Self::conflict(text),
            StoreError::InUse(text) => Self::new(StatusCode::BAD_REQUEST, "dependent_exists_error", text),
            StoreError::Imported(text) => Self::new(StatusCode::METHOD_NOT_ALLOWED, "blueprint_in_use", text),
            StoreError::Illegal(text) => Self::illegal_action(text),
            StoreError::BadQuery(text) => Self::bad_request(text),
            StoreError::Unavailable(_) => Self {
                is_database_unavailable: true,
                ..Self::unavailable(message)
            },
            StoreError::UnknownOutcome => Self::unavailable(message),
            StoreError::Fenced(_) => Self::conflict(message),
            // The database's error text only goes to the manager log.
            StoreError::Internal(_) => Self {
                message: "the database rejected the manager's query; see the manager's log for details".into(),
                ..Self::internal(message)
            },
        }
    }
}

impl From<AuthError> for ApiError {
    fn from(error: AuthError) -> Self {
        let message = error.to_string();
        match error {
            AuthError::Unauthorized(_) => Self::new(StatusCode::UNAUTHORIZED, "unauthorized_error", message),
            AuthError::Forbidden(_) => Self::new(StatusCode::FORBIDDEN, "forbidden_error", message),
            AuthError::LdapUnavailable => Self::unavailable(message),
            AuthError::Store(error) => error.into(),
        }
    }
}

impl From<AgentManagerError> for ApiError {
    fn from(error: AgentManagerError) -> Self {
        let message = error.to_string();
        match error {
            AgentManagerError::NonRecoverable(_) => Self::bad_request(message),
            AgentManagerError::InvalidCredentials => Self::new(StatusCode::UNAUTHORIZED, "unauthorized_error", message),
            AgentManagerError::Unreachable(_) | AgentManagerError::Failed(_) | AgentManagerError::Service(_) => {
                Self::unavailable(message)
            }
            AgentManagerError::Store(error) => error.into(),
            AgentManagerError::Secret(error) => error.into(),
        }
    }
}

impl From<SecretError> for ApiError {
    fn from(error: SecretError) -> Self {
        let message = error.to_string();
        match error {
            SecretError::Store(error) => error.into(),
            SecretError::Unavailable(_) => Self::unavailable(message),
            SecretError::Provider { .. } => Self::new(StatusCode::BAD_REQUEST, "failed_dependency", message),
            SecretError::Unreadable(_) | SecretError::Encryption(_) => Self::internal(message),
        }
    }
}

impl From<SnapshotError> for ApiError {
    fn from(error: SnapshotError) -> Self {
        let rejected = |message: String| Self::bad_request_as("snapshot_action_error", message);
        match error {
            SnapshotError::Store(StoreError::Illegal(message)) => rejected(message),
            SnapshotError::Store(error) => error.into(),
            SnapshotError::Files(error) => error.into(),
            SnapshotError::Secret(error) => error.into(),
            SnapshotError::System { .. } => Self::internal(error.to_string()),
            SnapshotError::Archive(_) | SnapshotError::ConcurrentDeletion(_) | SnapshotError::Cancelled => {
                rejected(error.to_string())
            }
        }
    }
}

impl From<ClusterError> for ApiError {
    fn from(error: ClusterError) -> Self {
        let message = error.to_string();
        match error {
            ClusterError::UnknownNode(_) => Self::not_found(message),
            ClusterError::Rejected(_) => Self::illegal_action(message),
            ClusterError::Unavailable(_) => Self::unavailable(message),
        }
    }
}

impl From<ResourceServiceError> for ApiError {
    fn from(error: ResourceServiceError) -> Self {
        let message = error.to_string();
        match error {
            ResourceServiceError::Malformed(_) => Self::bad_request(message),
            ResourceServiceError::Rule { rule, reason: why } => Self::bad_request_as("invalid_filter_rule", message)
                .with_field("err_filter_rule", rule)
                .with_field("err_reason", why),
            ResourceServiceError::Blueprint {
                diagnostics: faults, ..
            } => Self {
                details: faults.map(|faults| ("faults", faults)).into_iter().collect(),
                ..Self::bad_request_as("invalid_blueprint_error", message)
            },
            ResourceServiceError::PluginVersions { .. } => Self::bad_request_as("plugins_update_failed", message),
            ResourceServiceError::Plugin(
                UploadError::Io { .. } | UploadError::Archive(ArchiveError::System { .. }),
            )
            | ResourceServiceError::DiskFull(_) => Self::unavailable(message),
            ResourceServiceError::Plugin(_) => Self::bad_request_as("invalid_plugin_error", message),
            ResourceServiceError::MissingPlugin { .. } => Self::bad_request_as("deployment_plugin_not_found", message),
            ResourceServiceError::MissingParent(_) => Self::not_found_as("deployment_parent_not_found_error", message),
            ResourceServiceError::Plan(fault) => fault.into(),
            ResourceServiceError::Data(error) => error.into(),
            ResourceServiceError::Store(error) => error.into(),
            ResourceServiceError::Files(error) => error.into(),
            ResourceServiceError::Internal(_) => Self::internal(message),
        }
    }
}

impl From<RuleError> for ApiError {
    fn from(error: RuleError) -> Self {
        Self::bad_request(error.to_string())
    }
}

impl From<StartError> for ApiError {
    fn from(error: StartError) -> Self {
        let message = error.to_string();
        let bad_request = |code| Self::new(StatusCode::BAD_REQUEST, code, message.clone());
        match error {
            StartError::UnknownWorkflow { .. } => bad_request("nonexistent_workflow_error"),
            StartError::Unavailable { .. } => bad_request("unavailable_workflow_error"),
            StartError::Parameters(_) => bad_request("illegal_execution_parameters_error"),
            StartError::Running(_) => bad_request("existing_running_execution_error"),
            StartError::Illegal(_) => bad_request("illegal_action_error"),
            StartError::NotResumable(text) => Self::conflict(text),
            StartError::Store(error) => error.into(),
        }
    }
}

impl From<UpdateError> for ApiError {
    fn from(error: UpdateError) -> Self {
        let message = error.to_string();
        match error {
            UpdateError::Unsupported(_) => Self::bad_request_as("unsupported_change_in_deployment_update", message),
            UpdateError::Validation(fault) => fault.into(),
            UpdateError::Internal(_) => Self::internal(message),
            UpdateError::Store(error) => error.into(),
        }
    }
}

impl From<DataError> for ApiError {
    fn from(error: DataError) -> Self {
        match error {
            DataError::Value(fault) if fault.class == ErrorClass::NotFound => Self::not_found(fault.to_string()),
            DataError::Value(fault) => {
                Self::new(StatusCode::BAD_REQUEST, "functions_evaluation_error", fault.to_string())
            }
            DataError::Store(error) => error.into(),
        }
    }
}

impl From<RecordError> for ApiError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Status(text) => Self::bad_request_as("invalid_exception_status_update", text),
            RecordError::UnknownOperation(_) => Self::not_found(error.to_string()),
            RecordError::Store(error) => error.into(),
        }
    }
}

impl From<FileSyncError> for ApiError {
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

impl From<ReceiveError> for ApiError {
    fn from(error: ReceiveError) -> Self {
        match error {
            ReceiveError::Disk(error) => error.into(),
            client_error => Self::bad_request(client_error.to_string()),
        }
    }
}

/// Converts an error from planning a new deployment or from evaluating a function.
impl From<BlueprintError> for ApiError {
    fn from(fault: BlueprintError) -> Self {
        let code = match fault.class {
            ErrorClass::MissingRequiredInput => "missing_required_deployment_input_error",
            ErrorClass::UnknownInput => "unknown_deployment_input_error",
            ErrorClass::InputEvaluation | ErrorClass::Parsing | ErrorClass::Logic => {
                "deployment_input_evaluation_error"
            }
            ErrorClass::Constraint => "constraint_error",
            ErrorClass::UnknownSecret | ErrorClass::UnsupportedGetSecret => "unknown_deployment_secret_error",
            ErrorClass::IllegalConnectedToConnectionType
            | ErrorClass::UnsupportedRelationship
            | ErrorClass::IllegalAllToOneState
            | ErrorClass::UnsupportedAllToOneInGroup
            | ErrorClass::Limit => "deployment_creation_error",
            _ => "functions_evaluation_error",
        };
        Self::new(StatusCode::BAD_REQUEST, code, fault.message)
    }
}
