//! What can go wrong.

use std::path::Path;

use conclave_archive::ArchiveError;
use conclave_filesync::FileSyncError;
use conclave_store::StoreError;

/// Why a snapshot was not made, taken or restored.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The archive is none that this manager reads; says why.
    #[error("{0}")]
    Archive(String),
    /// What was to be copied was deleted at that moment.
    #[error("{0} was deleted while the snapshot was being created; try again")]
    Moving(String),
    /// A user has ended it.
    #[error("it was cancelled")]
    Cancelled,
    /// The record.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Secrets cannot be sealed.
    #[error(transparent)]
    Secret(#[from] conclave_secrets::SecretError),
    /// The resource files.
    #[error(transparent)]
    Files(#[from] FileSyncError),
    /// This node's disk.
    #[error("{what}: {source}")]
    System {
        /// What was tried.
        what: String,
        /// Its answer.
        source: std::io::Error,
    },
}

impl SnapshotError {
    pub(crate) fn system(what: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let what = format!("{what} {}", path.display());
        move |source| Self::System { what, source }
    }

    /// Whether the same may succeed a little later, and cannot do harm.
    pub(crate) fn is_passing(&self) -> bool {
        match self {
            Self::Moving(_) => true,
            Self::Store(error) => error.is_unavailable() || matches!(error, StoreError::UnknownOutcome),
            Self::Files(error) => !matches!(
                error,
                FileSyncError::Refused(..) | FileSyncError::Path { .. } | FileSyncError::DiskFull { .. }
            ),
            Self::Archive(_) | Self::Secret(_) | Self::Cancelled | Self::System { .. } => false,
        }
    }

    /// Whether another manager goes on with it.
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
