//! The error type of the service layer.

use std::io::ErrorKind::{QuotaExceeded, StorageFull};

use conclave_archive::ArchiveError;
use conclave_blueprint::BlueprintError;
use conclave_executor::DataError;
use conclave_filesync::FileSyncError;
use conclave_plugins::UploadError;
use conclave_runtime::TaskFailed;
use conclave_schedules::RuleError;
use conclave_store::StoreError;
use serde_json::Value;

use crate::labels::PARENT_KEY;

/// The reason why a resource was not created. Nothing was stored, unless the database reports an unknown outcome.
#[derive(Debug, thiserror::Error)]
pub enum ResourceServiceError {
    /// Part of the request is malformed. The message names that part.
    #[error("{0}")]
    Malformed(String),
    /// A filter rule is malformed.
    #[error("The filter rule {rule} is not in the right format: {reason}")]
    Rule {
        /// The rule as the request specified it.
        rule: Value,
        reason: String,
    },
    /// A blueprint is invalid.
    #[error("{message}")]
    Blueprint {
        message: String,
        /// The validation errors with their locations and source lines, if available.
        diagnostics: Option<Value>,
    },
    /// A stored blueprint cannot be parsed with other versions of its plugins.
    #[error("blueprint {blueprint} cannot be read with other versions of its plugins: {diagnostics}")]
    PluginVersions {
        /// The blueprint ID.
        blueprint: String,
        /// The parser's error messages.
        diagnostics: String,
    },
    /// A plugin upload cannot be read.
    #[error(transparent)]
    Plugin(#[from] UploadError),
    /// A deployment needs a plugin that has not been uploaded.
    #[error(
        "the blueprint needs {} of the plugin {package}, which tenant {tenant} does not have: upload it with `cfy \
         plugins upload`, or use --skip-plugins-validation",
        version.as_deref().unwrap_or("any version")
    )]
    MissingPlugin {
        /// The plugin's package name.
        package: String,
        /// The version that the blueprint requires, if any.
        version: Option<String>,
        /// The tenant whose plugins were searched.
        tenant: String,
    },
    /// A label names a parent deployment that the creator cannot see.
    #[error("there is a parent named using label `{PARENT_KEY}` that does not exist: {0}")]
    MissingParent(String),
    /// A deployment cannot be planned from the blueprint with these inputs.
    #[error("{0}")]
    Plan(BlueprintError),
    /// An intrinsic function cannot be evaluated.
    #[error(transparent)]
    Data(#[from] DataError),
    /// The database rejected the change or is unreachable.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// File replication failed.
    #[error(transparent)]
    Files(#[from] FileSyncError),
    /// This node's disk is full.
    #[error("{0}")]
    DiskFull(String),
    /// An unexpected internal error.
    #[error("{0}")]
    Internal(String),
}

impl ResourceServiceError {
    pub(crate) fn malformed(reason: impl Into<String>) -> Self {
        Self::Malformed(reason.into())
    }

    pub(crate) fn internal(reason: impl Into<String>) -> Self {
        Self::Internal(reason.into())
    }
}

fn is_disk_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

impl From<std::io::Error> for ResourceServiceError {
    fn from(error: std::io::Error) -> Self {
        // The full error is only logged, because it may contain a path on this node.
        tracing::warn!(%error, "failed to store an upload");
        let message = format!("failed to store the upload on this node: {}", error.kind());
        if is_disk_full(&error) {
            Self::DiskFull(message)
        } else {
            Self::Internal(message)
        }
    }
}

impl From<ArchiveError> for ResourceServiceError {
    fn from(error: ArchiveError) -> Self {
        match &error {
            ArchiveError::System { source, .. } if is_disk_full(source) => Self::DiskFull(error.to_string()),
            _ => Self::Malformed(error.to_string()),
        }
    }
}

impl From<BlueprintError> for ResourceServiceError {
    fn from(error: BlueprintError) -> Self {
        Self::Plan(error)
    }
}

impl From<RuleError> for ResourceServiceError {
    fn from(error: RuleError) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl From<TaskFailed> for ResourceServiceError {
    fn from(error: TaskFailed) -> Self {
        Self::Internal(error.to_string())
    }
}
