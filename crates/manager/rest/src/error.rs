//! Errors as clients know them (docs/reference/rest-api.md#errors): the one place that maps them.

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use conclave_archive::ArchiveError;
use conclave_auth::AuthError;
use conclave_blueprint::{Class, Fault};
use conclave_executor::{DataError, RecordError, StartError, UpdateError};
use conclave_filesync::{FileSyncError, ReceiveError};
use conclave_fleet::FleetError;
use conclave_intake::IntakeError;
use conclave_plugins::UploadError;
use conclave_runtime::TaskFailed;
use conclave_schedules::RuleError;
use conclave_secrets::SecretError;
use conclave_snapshots::SnapshotError;
use conclave_store::StoreError;
use serde_json::json;

use crate::again::Interrupted;
use crate::state::ClusterError;

/// An error answer.
#[derive(Debug)]
pub(crate) struct ApiError {
    status: StatusCode,
    code: &'static str,
    message: String,
    /// What clients read besides the message.
    details: Vec<(&'static str, serde_json::Value)>,
    /// Only the database went away.
    is_interrupted: bool,
}

/// axum's extractors refuse in plain text, which clients can't read.
pub(crate) async fn as_json(response: Response) -> Response {
    let (status, kind) = (response.status(), response.headers().get(header::CONTENT_TYPE));
    if !status.is_client_error() || kind.is_none_or(|kind| !kind.as_bytes().starts_with(b"text/plain")) {
        return response;
    }
    let text = axum::body::to_bytes(response.into_body(), 64 << 10)
        .await
        .unwrap_or_default();
    ApiError::unreadable(status, String::from_utf8_lossy(&text).into_owned()).into_response()
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            code,
            message: message.into(),
            details: Vec::new(),
            is_interrupted: false,
        }
    }

    /// Adds a field to the answer.
    pub(crate) fn with(mut self, name: &'static str, value: impl Into<serde_json::Value>) -> Self {
        self.details.push((name, value.into()));
        self
    }

    /// Repeats the message where the clients of InfluxDB and Prometheus look for it.
    pub(crate) fn also_as_error(self) -> Self {
        let message = self.message.clone();
        self.with("error", message)
    }

    pub(crate) fn bad(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "bad_parameters_error", message)
    }

    /// A bad request that clients know by another code.
    pub(crate) fn bad_as(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    /// What axum says of a path or a body that it can't read.
    pub(crate) fn unreadable(status: StatusCode, message: String) -> Self {
        match status {
            StatusCode::UNSUPPORTED_MEDIA_TYPE => Self::new(status, "unsupported_content_type_error", message),
            StatusCode::PAYLOAD_TOO_LARGE => Self::new(status, "bad_parameters_error", message),
            _ => Self::bad(message),
        }
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found_error", message)
    }

    /// Something missing that clients know by another code.
    pub(crate) fn not_found_as(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, message)
    }

    pub(crate) fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "forbidden_error", message)
    }

    pub(crate) fn illegal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "illegal_action_error", message)
    }

    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, "conflict_error", message)
    }

    /// Another code for a conflict that means something special here.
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

    /// Whether something is not there.
    pub(crate) fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }

    /// Whether the same may succeed a little later.
    pub(crate) fn is_passing(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE
    }

    pub(crate) fn internal(message: impl Into<String>) -> Self {
        let message = message.into();
        tracing::error!(message, "request failed; this is a bug");
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "internal_server_error", message)
    }
}

/// The message alone.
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
        if self.is_interrupted {
            response.extensions_mut().insert(Interrupted);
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
            StoreError::Illegal(text) => Self::illegal(text),
            StoreError::BadQuery(text) => Self::bad(text),
            StoreError::Unavailable(_) => Self {
                is_interrupted: true,
                ..Self::unavailable(message)
            },
            StoreError::UnknownOutcome => Self::unavailable(message),
            StoreError::Fenced(_) => Self::conflict(message),
            // What the database says is for whoever reads the log.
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
            AuthError::Undecided => Self::unavailable(message),
            AuthError::Store(error) => error.into(),
        }
    }
}

impl From<FleetError> for ApiError {
    fn from(error: FleetError) -> Self {
        let message = error.to_string();
        match error {
            FleetError::Refused(_) => Self::bad(message),
            FleetError::Unknown => Self::new(StatusCode::UNAUTHORIZED, "unauthorized_error", message),
            FleetError::Unreachable(_) | FleetError::Failed(_) | FleetError::Service(_) => Self::unavailable(message),
            FleetError::Store(error) => error.into(),
            FleetError::Secret(error) => error.into(),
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
            SecretError::Unreadable(_) | SecretError::Seal(_) => Self::internal(message),
        }
    }
}

impl From<SnapshotError> for ApiError {
    fn from(error: SnapshotError) -> Self {
        let refused = |message: String| Self::bad_as("snapshot_action_error", message);
        match error {
            SnapshotError::Store(StoreError::Illegal(message)) => refused(message),
            SnapshotError::Store(error) => error.into(),
            SnapshotError::Files(error) => error.into(),
            SnapshotError::Secret(error) => error.into(),
            SnapshotError::System { .. } => Self::internal(error.to_string()),
            SnapshotError::Archive(_) | SnapshotError::Moving(_) | SnapshotError::Cancelled => {
                refused(error.to_string())
            }
        }
    }
}

impl From<ClusterError> for ApiError {
    fn from(error: ClusterError) -> Self {
        let message = error.to_string();
        match error {
            ClusterError::UnknownNode(_) => Self::not_found(message),
            ClusterError::Refused(_) => Self::illegal(message),
            ClusterError::Unavailable(_) => Self::unavailable(message),
        }
    }
}

impl From<IntakeError> for ApiError {
    fn from(error: IntakeError) -> Self {
        let message = error.to_string();
        match error {
            IntakeError::Malformed(_) => Self::bad(message),
            IntakeError::Rule { rule, why } => Self::bad_as("invalid_filter_rule", message)
                .with("err_filter_rule", rule)
                .with("err_reason", why),
            IntakeError::Blueprint { faults, .. } => Self {
                details: faults.map(|faults| ("faults", faults)).into_iter().collect(),
                ..Self::bad_as("invalid_blueprint_error", message)
            },
            IntakeError::PluginVersions { .. } => Self::bad_as("plugins_update_failed", message),
            IntakeError::Plugin(UploadError::System { .. } | UploadError::Archive(ArchiveError::System { .. }))
            | IntakeError::DiskFull(_) => Self::unavailable(message),
            IntakeError::Plugin(_) => Self::bad_as("invalid_plugin_error", message),
            IntakeError::MissingPlugin { .. } => Self::bad_as("deployment_plugin_not_found", message),
            IntakeError::MissingParent(_) => Self::not_found_as("deployment_parent_not_found_error", message),
            IntakeError::Plan(fault) => fault.into(),
            IntakeError::Data(error) => error.into(),
            IntakeError::Store(error) => error.into(),
            IntakeError::Files(error) => error.into(),
            IntakeError::Defect(_) => Self::internal(message),
        }
    }
}

impl From<RuleError> for ApiError {
    fn from(error: RuleError) -> Self {
        Self::bad(error.to_string())
    }
}

impl From<StartError> for ApiError {
    fn from(error: StartError) -> Self {
        let message = error.to_string();
        let bad = |code| Self::new(StatusCode::BAD_REQUEST, code, message.clone());
        match error {
            StartError::UnknownWorkflow { .. } => bad("nonexistent_workflow_error"),
            StartError::Unavailable { .. } => bad("unavailable_workflow_error"),
            StartError::Parameters(_) => bad("illegal_execution_parameters_error"),
            StartError::Running(_) => bad("existing_running_execution_error"),
            StartError::Illegal(_) => bad("illegal_action_error"),
            StartError::NotResumable(text) => Self::conflict(text),
            StartError::Store(error) => error.into(),
        }
    }
}

impl From<UpdateError> for ApiError {
    fn from(error: UpdateError) -> Self {
        let message = error.to_string();
        match error {
            UpdateError::Unsupported(_) => Self::bad_as("unsupported_change_in_deployment_update", message),
            UpdateError::Fault(fault) => fault.into(),
            UpdateError::Defect(_) => Self::internal(message),
            UpdateError::Store(error) => error.into(),
        }
    }
}

impl From<DataError> for ApiError {
    fn from(error: DataError) -> Self {
        match error {
            DataError::Value(fault) if fault.class == Class::NotFound => Self::not_found(fault.to_string()),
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
            RecordError::Status(text) => Self::bad_as("invalid_exception_status_update", text),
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
            FileSyncError::Refused(..) | FileSyncError::Path { .. } => Self::bad(message),
            FileSyncError::Conflict(_) => Self::conflict(message),
            FileSyncError::TooFewCopies { .. }
            | FileSyncError::Consensus(_)
            | FileSyncError::ContentMissing(_)
            | FileSyncError::Unsettled(_)
            | FileSyncError::DiskFull { .. }
            | FileSyncError::ForeignRoot { .. }
            | FileSyncError::CutOff => Self::unavailable(message),
            _ => Self::internal(message),
        }
    }
}

impl From<ReceiveError> for ApiError {
    fn from(error: ReceiveError) -> Self {
        match error {
            ReceiveError::Disk(error) => error.into(),
            of_the_sender => Self::bad(of_the_sender.to_string()),
        }
    }
}

/// What is wrong with a deployment that is to be made, or with a function that is to be evaluated.
impl From<Fault> for ApiError {
    fn from(fault: Fault) -> Self {
        let code = match fault.class {
            Class::MissingRequiredInput => "missing_required_deployment_input_error",
            Class::UnknownInput => "unknown_deployment_input_error",
            Class::InputEvaluation | Class::Parsing | Class::Logic => "deployment_input_evaluation_error",
            Class::Constraint => "constraint_error",
            Class::UnknownSecret | Class::UnsupportedGetSecret => "unknown_deployment_secret_error",
            Class::IllegalConnectedToConnectionType
            | Class::UnsupportedRelationship
            | Class::IllegalAllToOneState
            | Class::UnsupportedAllToOneInGroup
            | Class::Limit => "deployment_creation_error",
            _ => "functions_evaluation_error",
        };
        Self::new(StatusCode::BAD_REQUEST, code, fault.message)
    }
}
