//! The error type of this crate.

use conclave_cluster_state::{NodeId, Rejection};

/// Error from a consensus operation.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ConsensusError {
    /// No leader was found, or the leader did not respond, before the deadline. The outcome of a proposal is unknown.
    #[error("timed out waiting for a leader: {0}")]
    Unavailable(String),
    /// The state machine rejected the command, and nothing was changed.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The peer is unknown or cannot be reached.
    #[error("node {node}: {reason}")]
    Peer { node: NodeId, reason: String },
    /// The node's local files cannot be read or written.
    #[error("{what}: {reason}")]
    Storage {
        /// The action that failed.
        what: &'static str,
        /// The kind of the I/O error. openraft does not report it.
        kind: Option<std::io::ErrorKind>,
        reason: String,
    },
    /// The Raft log or snapshot on disk is corrupt.
    #[error(
        "this node's Raft state is unusable: {0}. The node cannot start with it. Restart the node while all other \
         nodes are running, and it will fetch the state from them; or remove it (`conclave cluster remove` on \
         another node), wipe its data_dir and join it again. If it is the only node, keep its data_dir: `conclave \
         backup restore` or `conclave cluster recover` continues without the damaged entries. Only a damaged \
         snapshot needs `conclave cluster restore`"
    )]
    Damaged(String),
    /// A planned switchover did not complete. Steps that did complete are not rolled back.
    #[error("{0}")]
    NotMoved(String),
    /// A member has not admitted this node, but a later request may succeed.
    #[error("{0}")]
    JoinPostponed(String),
    /// This node cannot start or join with the given configuration.
    #[error("{0}")]
    Setup(String),
}

impl ConsensusError {
    /// Converts an error from reading the Raft storage at startup.
    pub(crate) fn from_open_error(error: std::io::Error) -> Self {
        if error.kind() == std::io::ErrorKind::InvalidData {
            return Self::Damaged(error.to_string());
        }
        Self::storage("open the raft storage")(error)
    }

    pub(crate) fn storage(what: &'static str) -> impl FnOnce(std::io::Error) -> Self {
        move |error| Self::Storage {
            what,
            kind: Some(error.kind()),
            reason: error.to_string(),
        }
    }
}

impl From<conclave_runtime::TaskFailed> for ConsensusError {
    fn from(error: conclave_runtime::TaskFailed) -> Self {
        Self::Setup(error.to_string())
    }
}

impl From<conclave_net::NetError> for ConsensusError {
    fn from(error: conclave_net::NetError) -> Self {
        Self::Setup(error.to_string())
    }
}

impl From<conclave_cluster_state::settings::SettingError> for ConsensusError {
    fn from(error: conclave_cluster_state::settings::SettingError) -> Self {
        Self::Setup(error.to_string())
    }
}
