//! Authentication and authorization errors.

/// The reason why a request is rejected.
#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    /// 401: authentication failed. The message never reveals whether the user exists.
    #[error("User unauthorized: {0}")]
    Unauthorized(&'static str),
    /// 403: the user is authenticated but lacks permission.
    #[error("{0}")]
    Forbidden(String),
    /// 503: the password could not be verified. Unauthenticated clients see this message, so the cause is only logged.
    #[error("the LDAP server is unavailable, so the password cannot be verified: try again, or see the manager's log")]
    LdapUnavailable,
    /// A database query failed.
    #[error(transparent)]
    Store(#[from] conclave_store::StoreError),
}
