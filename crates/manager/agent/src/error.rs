//! The agent's error type.

use std::path::Path;

/// An error of the agent or of one of its commands.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// A file operation or a command failed on the host.
    #[error("{action}: {source}")]
    System {
        /// The action that failed.
        action: String,
        source: std::io::Error,
    },
    /// A request to the managers failed.
    #[error(transparent)]
    Manager(#[from] conclave_worker::ManagerError),
    /// An argument, setting or message is invalid.
    #[error("{0}")]
    Invalid(String),
    /// A JSON message does not match the protocol.
    #[error("failed to parse a message: {0}; run `cfy agents install` to upgrade this agent to the managers' version")]
    Json(#[from] serde_json::Error),
    /// The certificates are unusable.
    #[error(transparent)]
    Net(#[from] conclave_net::NetError),
}

impl AgentError {
    pub(crate) fn file(verb: &str, path: &Path) -> impl FnOnce(std::io::Error) -> Self + use<> {
        let action = format!("{verb} {}", path.display());
        move |source| Self::System { action, source }
    }

    pub(crate) fn invalid(error: impl std::fmt::Display) -> Self {
        Self::Invalid(error.to_string())
    }
}
