//! Refusals, in the shape that Cloudify's clients know (docs/reference/rest-api.md#errors).

use axum::Json;
use axum::response::{IntoResponse, Response};
use conclave_archive::ArchiveError;
use conclave_auth::AuthError;
use conclave_filesync::{FileSyncError, ReceiveError};
use conclave_store::StoreError;
use http::StatusCode;
use serde_json::json;

/// Why a request was refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileServerError {
    /// There is nothing, or nothing that anybody may see.
    #[error("{0} was not found")]
    NotFound(String),
    /// The path names a folder and the request a file.
    #[error("{0} is a directory: add a trailing slash to list it")]
    IsFolder(String),
    /// Nobody may write there.
    #[error("{0} is read-only: only deployment files can be written")]
    ReadOnly(String),
    /// What is written now would be replaced.
    #[error("a snapshot is being restored: `cfy snapshots status` shows when it has finished")]
    Restoring,
    /// The body is not what it has to be.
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
    /// The node's own disk refused.
    #[error("{what}: {source}")]
    System {
        /// What was tried.
        what: &'static str,
        /// The system's answer.
        source: std::io::Error,
    },
}

impl FileServerError {
    /// Whether the database went away while it was read.
    pub(crate) fn is_interrupted(&self) -> bool {
        matches!(self, Self::Auth(AuthError::Store(error)) | Self::Store(error) if error.is_unavailable())
    }

    pub(crate) fn system(what: &'static str) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::System { what, source }
    }

    fn status(&self) -> (StatusCode, &'static str) {
        const NOT_FOUND: (StatusCode, &str) = (StatusCode::NOT_FOUND, "not_found_error");
        const BAD: (StatusCode, &str) = (StatusCode::BAD_REQUEST, "bad_parameters_error");
        const UNAVAILABLE: (StatusCode, &str) = (StatusCode::SERVICE_UNAVAILABLE, "service_unavailable");
        const DEFECT: (StatusCode, &str) = (StatusCode::INTERNAL_SERVER_ERROR, "internal_server_error");
        match self {
            Self::NotFound(_) | Self::IsFolder(_) | Self::Files(FileSyncError::NotFound(_)) => NOT_FOUND,
            Self::ReadOnly(_) | Self::Auth(AuthError::Forbidden(_)) => (StatusCode::FORBIDDEN, "forbidden_error"),
            Self::Auth(AuthError::Unauthorized(_)) => (StatusCode::UNAUTHORIZED, "unauthorized_error"),
            Self::Auth(AuthError::Undecided) => UNAVAILABLE,
            Self::Auth(AuthError::Store(error)) | Self::Store(error) => match error {
                StoreError::NotFound(_) => NOT_FOUND,
                StoreError::Unavailable(_) | StoreError::UnknownOutcome => UNAVAILABLE,
                _ => DEFECT,
            },
            Self::Archive(ArchiveError::System { source, .. }) if is_full(source) => UNAVAILABLE,
            Self::Restoring => (StatusCode::SERVICE_UNAVAILABLE, "in_snapshot_restore_error"),
            Self::BadUpload(_) | Self::Archive(_) => BAD,
            Self::Files(error) | Self::Receive(ReceiveError::Disk(error)) => match error {
                FileSyncError::Path { .. } | FileSyncError::Refused(..) => BAD,
                FileSyncError::Conflict(_) => (StatusCode::CONFLICT, "conflict_error"),
                FileSyncError::TooFewCopies { .. }
                | FileSyncError::Consensus(_)
                | FileSyncError::ContentMissing(_)
                | FileSyncError::DiskFull { .. }
                | FileSyncError::CutOff => UNAVAILABLE,
                _ => DEFECT,
            },
            Self::Receive(_) => BAD,
            Self::System { source, .. } if is_full(source) => UNAVAILABLE,
            Self::System { .. } => DEFECT,
        }
    }
}

/// Somebody else has taken the room that was there a moment ago.
fn is_full(error: &std::io::Error) -> bool {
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
            // Paths and statements are for whoever reads the log.
            message = "internal error; see the manager's log for details".into();
        }
        let body = json!({"message": message, "error_code": code, "server_traceback": null});
        let again = (status == StatusCode::SERVICE_UNAVAILABLE).then_some([(http::header::RETRY_AFTER, "1")]);
        (status, again, Json(body)).into_response()
    }
}
