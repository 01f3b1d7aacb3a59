//! The error type of file replication.

use std::path::PathBuf;

use conclave_cluster_state::Rejection;
use conclave_cluster_state::files::{FilePath, FilesRejection, InvalidPath};
use conclave_consensus::ConsensusError;

/// An error while storing or reading files.
#[derive(Debug, thiserror::Error)]
pub enum FileSyncError {
    /// The file does not exist.
    #[error("file {0} was not found")]
    NotFound(String),
    /// The history of a directory does not reach back to the requested time.
    #[error("{0}")]
    NoHistory(String),
    /// The name or the entry cannot be stored.
    #[error("file {0:?} was rejected: {1}")]
    Rejected(String, &'static str),
    /// The path is invalid.
    #[error("{path:?} is not a valid resource path: {fault}")]
    Path {
        /// The path as the caller passed it.
        path: String,
        /// The reason why the path is invalid.
        fault: InvalidPath,
    },
    /// The change conflicts with the current tree: a concurrent change was committed first, or another entry is in the
    /// way.
    #[error("{0}")]
    Conflict(FilesRejection),
    /// The file changed while it was read.
    #[error("{0} changed while it was being read; try again when it is not being written")]
    ChangedDuringRead(FilePath),
    /// The contents could not be stored on a majority of the nodes.
    #[error("the contents were stored on only {stored} of {wanted} nodes: {last}; nothing was changed, try again")]
    TooFewCopies {
        /// The number of nodes that stored the contents.
        stored: usize,
        /// The number of nodes that form a majority.
        wanted: usize,
        /// The last error from a node.
        last: String,
        /// Whether a node rejected the contents because its disk is full.
        is_out_of_space: bool,
    },
    /// The write would leave too little free disk space.
    #[error(
        "the disk of {path} has {free} bytes free, of which {reserve} are reserved for the database and Raft: free \
         some space or inodes, and replication resumes automatically",
        path = path.display()
    )]
    DiskFull {
        /// A directory on the full disk.
        path: PathBuf,
        /// The free space, in bytes.
        free: u64,
        /// The space that must stay free, in bytes.
        reserve: u64,
        /// The free space with which the write would succeed, in bytes.
        needed: u64,
    },
    /// The manager that a worker called has reported a full disk.
    #[error("{0}")]
    RemoteDiskFull(String),
    /// The resource directory is not the one that this node wrote to.
    #[error(
        "{path} is not this node's resource directory: check that its disk is mounted. If the directory is lost, \
         remove {marker} and the node will rebuild it",
        path = path.display(), marker = marker.display()
    )]
    RootMismatch {
        /// The resource directory.
        path: PathBuf,
        /// The file that stores the expected ID of the directory.
        marker: PathBuf,
    },
    /// The change could not be committed.
    #[error("failed to commit the file change: {0}")]
    Consensus(ConsensusError),
    /// The manifest references the content, but no reachable node has it.
    #[error("no reachable node has the content of {0}")]
    ContentMissing(String),
    /// A file system operation failed.
    #[error("failed to {what} {path}: {source}", path = path.display())]
    System {
        /// The action that failed.
        what: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// A peer, or the node that the CLI called, rejected the request or did not respond.
    #[error("{0}")]
    Remote(String),
    /// A service that holds the files is temporarily unavailable, so a retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The node's identity cannot be used.
    #[error(transparent)]
    Net(#[from] conclave_net::NetError),
    /// The operation was interrupted because the node is stopping or a thread died. The log has the cause.
    #[error("the operation was interrupted: the node is stopping, or its log has the cause")]
    Interrupted,
}

impl FileSyncError {
    /// Returns whether a full disk on any node caused the error.
    pub fn is_out_of_space(&self) -> bool {
        match self {
            Self::DiskFull { .. } | Self::RemoteDiskFull(_) => true,
            Self::System { source, .. } => source.kind() == std::io::ErrorKind::StorageFull,
            Self::TooFewCopies { is_out_of_space, .. } => *is_out_of_space,
            _ => false,
        }
    }

    /// Returns a function that adds the action and the path to an I/O error.
    pub fn system(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::System { what, path, source }
    }
}

impl From<ConsensusError> for FileSyncError {
    fn from(error: ConsensusError) -> Self {
        match error {
            ConsensusError::Rejected(Rejection::Files(rejection)) => Self::Conflict(rejection),
            other => Self::Consensus(other),
        }
    }
}

/// Parses and validates a resource path from a caller.
pub fn parse_path(path: impl AsRef<[u8]>) -> Result<FilePath, FileSyncError> {
    let bytes = path.as_ref();
    FilePath::new(bytes).map_err(|fault| FileSyncError::Path {
        path: String::from_utf8_lossy(bytes).into_owned(),
        fault,
    })
}

impl From<conclave_runtime::TaskFailed> for FileSyncError {
    fn from(_: conclave_runtime::TaskFailed) -> Self {
        Self::Interrupted
    }
}

/// Gives the runtime's function this crate's error type, which most closures could not infer.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FileSyncError> + Send + 'static,
) -> Result<T, FileSyncError> {
    conclave_runtime::run_blocking(work).await
}
