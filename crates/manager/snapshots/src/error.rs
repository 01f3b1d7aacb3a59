//! The error type for snapshots.

use std::path::Path;

use conclave_archive::ArchiveError;
use conclave_filesync::FileSyncError;
use conclave_store::StoreError;

/// An error from creating, uploading or restoring a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// This manager cannot read the archive. The message gives the reason.
    #[error("{0}")]
    Archive(String),
    /// A resource was deleted while the snapshot was being created.
    #[error("{0} was deleted while the snapshot was being created; try again")]
    ConcurrentDeletion(String),
    /// A user cancelled the execution.
    #[error("it was cancelled")]
    Cancelled,
    /// A database error.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The cluster state cannot be read or changed.
    #[error(transparent)]
    Consensus(#[from] conclave_consensus::ConsensusError),
    /// Secrets cannot be encrypted.
    #[error(transparent)]
    Secret(#[from] conclave_secrets::SecretError),
    /// An error from the replicated resource files.
    #[error(transparent)]
    Files(#[from] FileSyncError),
    /// A task panicked, which is a bug.
    #[error(transparent)]
    Task(#[from] conclave_runtime::TaskFailed),
    /// An I/O error on this node's disk.
    #[error("{action}: {source}")]
    System {
        /// The action that failed.
        action: String,
        source: std::io::Error,
    },
}

impl SnapshotError {
    pub(crate) fn system(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let action = format!("{action} {}", path.display());
        move |source| Self::System { action, source }
    }

    /// Returns whether the error is transient, so that a retry may succeed and is safe.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::ConcurrentDeletion(_) | Self::Consensus(_) => true,
            Self::Store(error) => error.is_unavailable() || matches!(error, StoreError::UnknownOutcome),
            Self::Files(error) => !matches!(
                error,
                FileSyncError::Rejected(..) | FileSyncError::Path { .. } | FileSyncError::DiskFull { .. }
            ),
            Self::Archive(_) | Self::Secret(_) | Self::Cancelled | Self::Task(_) | Self::System { .. } => false,
        }
    }

    /// Returns whether another manager has taken over the job.
    pub(crate) fn is_fenced(&self) -> bool {
        matches!(self, Self::Store(StoreError::Fenced(_)))
    }
}

impl From<ArchiveError> for SnapshotError {
    fn from(error: ArchiveError) -> Self {
        match error {
            ArchiveError::System { path, source } => Self::system("unpack the snapshot to", &path)(source),
            other => Self::Archive(format!("the snapshot cannot be unpacked: {other}")),
        }
    }
}
