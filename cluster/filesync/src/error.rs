//! What can go wrong.

use std::path::PathBuf;

use conclave_catalog::Refusal;
use conclave_catalog::files::{FilePath, FilesRefusal, PathFault};
use conclave_consensus::ConsensusError;

/// Why files were not stored or read.
#[derive(Debug, thiserror::Error)]
pub enum FileSyncError {
    /// There is no such file.
    #[error("file {0} was not found")]
    NotFound(String),
    /// The name, or what is there, cannot be stored.
    #[error("file {0:?} was rejected: {1}")]
    Refused(String, &'static str),
    /// The path is none.
    #[error("{path:?} is not a valid resource path: {fault}")]
    Path {
        /// As it was given.
        path: String,
        /// What is wrong with it.
        fault: PathFault,
    },
    /// The change does not fit what the tree holds now: somebody else was faster, or something is in its way.
    #[error("{0}")]
    Conflict(FilesRefusal),
    /// The file changed while it was read.
    #[error("{0} changed while it was being read; try again when it is not being written")]
    Unsettled(FilePath),
    /// Too few nodes could take the contents.
    #[error("the contents were stored on only {stored} of {wanted} nodes: {last}; nothing was changed, try again")]
    TooFewCopies {
        /// How many took them.
        stored: usize,
        /// How many are a majority.
        wanted: usize,
        /// The last refusal.
        last: String,
    },
    /// Too little of the disk would stay free.
    #[error(
        "the disk of {path} has {free} bytes free, of which {reserve} are reserved for the database and Raft: free \
         some space, and replication resumes automatically",
        path = path.display()
    )]
    DiskFull {
        /// Where.
        path: PathBuf,
        /// What is free, in bytes.
        free: u64,
        /// What must stay free, in bytes.
        reserve: u64,
    },
    /// The folder of the resources is not the one that this node wrote to.
    #[error(
        "{path} is not this node's resource directory: check that its disk is mounted. If the directory is lost, \
         remove {marker} and the node will rebuild it",
        path = path.display(), marker = marker.display()
    )]
    ForeignRoot {
        /// The folder.
        path: PathBuf,
        /// The file that remembers it.
        marker: PathBuf,
    },
    /// The change could not be committed.
    #[error("failed to commit the file change: {0}")]
    Consensus(ConsensusError),
    /// The content is known and no node that can be reached has it.
    #[error("no reachable node has the content of {0}")]
    ContentMissing(String),
    /// The system refused.
    #[error("failed to {what} {path}: {source}", path = path.display())]
    System {
        /// What was tried.
        what: &'static str,
        /// On which path.
        path: PathBuf,
        /// Its answer.
        source: std::io::Error,
    },
    /// A peer, or the node that the command line asks, refused or did not answer.
    #[error("{0}")]
    Remote(String),
    /// The node's identity cannot be used.
    #[error(transparent)]
    Net(#[from] conclave_net::NetError),
    /// The work was cut off: the node is stopping, or a thread was lost (the log says why).
    #[error("the operation was interrupted: the node is stopping, or its log has the cause")]
    CutOff,
}

impl FileSyncError {
    pub(crate) fn system(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::System { what, path, source }
    }
}

impl From<ConsensusError> for FileSyncError {
    fn from(error: ConsensusError) -> Self {
        match error {
            ConsensusError::Refused(Refusal::Files(refusal)) => Self::Conflict(refusal),
            other => Self::Consensus(other),
        }
    }
}

/// A path as somebody gave it.
pub(crate) fn parse(path: impl AsRef<[u8]>) -> Result<FilePath, FileSyncError> {
    let bytes = path.as_ref();
    FilePath::new(bytes).map_err(|fault| FileSyncError::Path {
        path: String::from_utf8_lossy(bytes).into_owned(),
        fault,
    })
}

/// Does what blocks on a thread for it.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FileSyncError> + Send + 'static,
) -> Result<T, FileSyncError> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or(Err(FileSyncError::CutOff))
}
