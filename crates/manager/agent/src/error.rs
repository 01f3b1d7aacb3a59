//! What keeps an agent from its work.

use std::path::Path;

/// Why something was not done.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The host refuses.
    #[error("{what}: {source}")]
    System {
        /// What was tried.
        what: String,
        /// The system's answer.
        source: std::io::Error,
    },
    /// No manager answers.
    #[error("no manager is responding: {0}")]
    Unreachable(String),
    /// A manager refuses.
    #[error("the manager rejected the request ({status}): {message}")]
    Refused {
        /// HTTP status.
        status: u16,
        /// What it says.
        message: String,
    },
    /// What it was given or told makes no sense.
    #[error("{0}")]
    Invalid(String),
    /// JSON has another form than the protocol says.
    #[error("failed to parse a message: {0}; run `cfy agents install` to upgrade this agent to the managers' version")]
    Json(#[from] serde_json::Error),
    /// Certificates are unusable.
    #[error(transparent)]
    Net(#[from] conclave_net::NetError),
}

impl AgentError {
    pub(crate) fn file(verb: &str, path: &Path) -> impl FnOnce(std::io::Error) -> Self + use<> {
        let what = format!("{verb} {}", path.display());
        move |source| Self::System { what, source }
    }

    pub(crate) fn invalid(error: impl std::fmt::Display) -> Self {
        Self::Invalid(error.to_string())
    }
}
