//! Error responses in the format that Cloudify's clients expect (docs/reference/rest-api.md#errors).

use axum::Json;
use axum::response::{IntoResponse, Response};
use conclave_archive::ArchiveError;
use conclave_auth::AuthError;
use conclave_filesync::{FileSyncError, ReceiveError};
use conclave_store::StoreError;
use http::StatusCode;
use serde_json::json;

/// The reason a file server request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileServerError {
    /// The path does not exist or is not visible.
    #[error("{0} was not found")]
    NotFound(String),
    /// The path is read-only for all callers.
    #[error("{0} is read-only: only deployment files can be written")]
    ReadOnly(String),
    /// A snapshot restore is in progress and would overwrite the write.
    #[error("a snapshot is being restored: `cfy snapshots status` shows when it has finished")]
    Restoring,
    /// The request body is invalid.
    #[error("the upload was rejected, and nothing was changed: {0}")]
    BadUpload(String),
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Auth(#[from] AuthError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Files(#[from] FileSyncError),
    /// A local I/O operation failed.
    #[error("{action}: {source}")]
    System {
        /// The action that failed.
        action: &'static str,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}

impl From<conclave_runtime::TaskFailed> for FileServerError {
    fn from(error: conclave_runtime::TaskFailed) -> Self {
        Self::system("unpack an upload")(error.into())
    }
}

impl FileServerError {
    /// Returns whether the database became unavailable during a read.
    pub(crate) fn is_database_unavailable(&self) -> bool {
        matches!(self, Self::Auth(AuthError::Store(error)) | Self::Store(error) if error.is_unavailable())
    }

    pub(crate) fn system(action: &'static str) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::System { action, source }
    }

    fn status(&self) -> (StatusCode, &'static str) {
        const NOT_FOUND: (StatusCode, &str) = (StatusCode::NOT_FOUND, "not_found_error");
        const BAD_REQUEST: (StatusCode, &str) = (StatusCode::BAD_REQUEST, "bad_parameters_error");
        const UNAVAILABLE: (StatusCode, &str) = (StatusCode::SERVICE_UNAVAILABLE, "service_unavailable");
        const INTERNAL: (StatusCode, &str) = (StatusCode::INTERNAL_SERVER_ERROR, "internal_server_error");
        match self {
            Self::NotFound(_) | Self::Files(FileSyncError::NotFound(_)) => NOT_FOUND,
            Self::ReadOnly(_) | Self::Auth(AuthError::Forbidden(_)) => (StatusCode::FORBIDDEN, "forbidden_error"),
            Self::Auth(AuthError::Unauthorized(_)) => (StatusCode::UNAUTHORIZED, "unauthorized_error"),
            Self::Auth(AuthError::LdapUnavailable) => UNAVAILABLE,
            Self::Auth(AuthError::Store(error)) | Self::Store(error) => match error {
                StoreError::NotFound(_) => NOT_FOUND,
                StoreError::Unavailable(_) | StoreError::UnknownOutcome => UNAVAILABLE,
                _ => INTERNAL,
            },
            Self::Archive(ArchiveError::System { source, .. }) if is_disk_full(source) => UNAVAILABLE,
            Self::Archive(error) if error.is_process_failure() => UNAVAILABLE,
            Self::Restoring => (StatusCode::SERVICE_UNAVAILABLE, "in_snapshot_restore_error"),
            Self::BadUpload(_) | Self::Archive(_) => BAD_REQUEST,
            Self::Files(error) | Self::Receive(ReceiveError::Disk(error)) => match error {
                FileSyncError::Path { .. } | FileSyncError::Rejected(..) => BAD_REQUEST,
                FileSyncError::Conflict(_) => (StatusCode::CONFLICT, "conflict_error"),
                FileSyncError::TooFewCopies { .. }
                | FileSyncError::Consensus(_)
                | FileSyncError::ContentMissing(_)
                | FileSyncError::DiskFull { .. }
                | FileSyncError::Unavailable(_)
                | FileSyncError::Interrupted => UNAVAILABLE,
                _ => INTERNAL,
            },
            Self::Receive(_) => BAD_REQUEST,
            Self::System { source, .. } if is_disk_full(source) => UNAVAILABLE,
            Self::System { .. } => INTERNAL,
        }
    }
}

/// Returns whether the disk is full. Another writer may have used up the space since the free-space check.
fn is_disk_full(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

impl IntoResponse for FileServerError {
    fn into_response(self) -> Response {
        let (status, code) = self.status();
        let mut message = self.to_string();
        if status.is_server_error() {
            tracing::warn!(message, "a file server request failed");
        }
        if status == StatusCode::INTERNAL_SERVER_ERROR {
            // The details may contain paths and SQL statements, so they only go to the manager log.
            message = "internal error; see the manager's log for details".into();
        }
        let body = json!({"message": message, "error_code": code, "server_traceback": null});
        let retry_after = (status == StatusCode::SERVICE_UNAVAILABLE).then_some([(http::header::RETRY_AFTER, "1")]);
        (status, retry_after, Json(body)).into_response()
    }
}
