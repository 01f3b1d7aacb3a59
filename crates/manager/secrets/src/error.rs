//! Errors from the secrets crate.

use conclave_store::StoreError;

/// An error from encrypting, decrypting or fetching a secret. It never includes the secret's value.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// A database query failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The cluster has no quorum to commit a key, or this node cannot reach the quorum.
    #[error("the secrets encryption key is unavailable: {0}; try again")]
    Unavailable(String),
    /// The value was encrypted with a key that the cluster does not have, or was modified directly in the database.
    #[error(
        "failed to decrypt {0}: it was encrypted by another cluster, or modified directly in the database; delete \
         it and create it again"
    )]
    Unreadable(String),
    /// The secrets provider did not return the secret.
    #[error("secrets provider `{name}`: {reason}")]
    Provider { name: String, reason: String },
    /// A key could not be generated or used, which indicates a problem with this machine.
    #[error("failed to encrypt a secret: {0}")]
    Encryption(String),
}
