//! Why something is not taken in.

use std::io::ErrorKind::{QuotaExceeded, StorageFull};

use conclave_archive::ArchiveError;
use conclave_blueprint::Fault;
use conclave_executor::DataError;
use conclave_filesync::FileSyncError;
use conclave_plugins::UploadError;
use conclave_runtime::TaskFailed;
use conclave_schedules::RuleError;
use conclave_store::StoreError;
use serde_json::Value;

use crate::labels::PARENT;

/// Why something is not taken in. Nothing of it is stored, unless the record says that the outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum IntakeError {
    /// A part of it has the wrong form. The text names the part.
    #[error("{0}")]
    Malformed(String),
    /// A rule of a filter has.
    #[error("The filter rule {rule} is not in the right format: {why}")]
    Rule {
        /// As it was given.
        rule: Value,
        /// What is wrong with it.
        why: String,
    },
    /// A blueprint can't be used.
    #[error("{message}")]
    Blueprint {
        /// Why not.
        message: String,
        /// The places, with their lines, where it has any.
        faults: Option<Value>,
    },
    /// A blueprint that is there can't be read with other versions of its plugins.
    #[error("blueprint {blueprint} cannot be read with other versions of its plugins: {faults}")]
    PluginVersions {
        /// Its id.
        blueprint: String,
        /// What reading it said.
        faults: String,
    },
    /// A plugin can't be read.
    #[error(transparent)]
    Plugin(#[from] UploadError),
    /// A deployment needs a plugin that nobody has uploaded.
    #[error(
        "the blueprint needs {} of the plugin {package}, which tenant {tenant} does not have: upload it with `cfy \
         plugins upload`, or use --skip-plugins-validation",
        version.as_deref().unwrap_or("any version")
    )]
    MissingPlugin {
        /// Its package.
        package: String,
        /// The one that the blueprint names.
        version: Option<String>,
        /// Where it was looked for.
        tenant: String,
    },
    /// A label names a deployment that its creator does not see.
    #[error("there is a parent named using label `{PARENT}` that does not exist: {0}")]
    MissingParent(String),
    /// The inputs don't make a deployment of the blueprint.
    #[error("{0}")]
    Plan(Fault),
    /// A function has no value.
    #[error(transparent)]
    Data(#[from] DataError),
    /// The record refuses it, or can't be reached.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Its files can't be replicated.
    #[error(transparent)]
    Files(#[from] FileSyncError),
    /// This node's disk has run out of room.
    #[error("{0}")]
    DiskFull(String),
    /// Something that should not be possible.
    #[error("{0}")]
    Defect(String),
}

impl IntakeError {
    pub(crate) fn malformed(why: impl Into<String>) -> Self {
        Self::Malformed(why.into())
    }

    pub(crate) fn defect(why: impl Into<String>) -> Self {
        Self::Defect(why.into())
    }
}

fn is_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

impl From<std::io::Error> for IntakeError {
    fn from(error: std::io::Error) -> Self {
        // The error itself may name a path of the node.
        tracing::warn!(%error, "failed to store an upload");
        let message = format!("failed to store the upload on this node: {}", error.kind());
        if is_full(&error) {
            Self::DiskFull(message)
        } else {
            Self::Defect(message)
        }
    }
}

impl From<ArchiveError> for IntakeError {
    fn from(error: ArchiveError) -> Self {
        match &error {
            ArchiveError::System { source, .. } if is_full(source) => Self::DiskFull(error.to_string()),
            _ => Self::Malformed(error.to_string()),
        }
    }
}

impl From<Fault> for IntakeError {
    fn from(fault: Fault) -> Self {
        Self::Plan(fault)
    }
}

impl From<RuleError> for IntakeError {
    fn from(error: RuleError) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl From<TaskFailed> for IntakeError {
    fn from(error: TaskFailed) -> Self {
        Self::Defect(error.to_string())
    }
}
