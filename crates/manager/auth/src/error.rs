//! Refusals.

/// Why a request is refused.
#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    /// 401: who it is has not been shown. The text never says whether the user exists.
    #[error("User unauthorized: {0}")]
    Unauthorized(&'static str),
    /// 403: known, and not allowed.
    #[error("{0}")]
    Forbidden(String),
    /// 503: the password is neither right nor wrong. Strangers read this, so the cause is in the log.
    #[error("the LDAP server is unavailable, so the password cannot be verified: try again, or see the manager's log")]
    Undecided,
    /// The record could not be asked.
    #[error(transparent)]
    Store(#[from] conclave_store::StoreError),
}
