//! What can go wrong.

use conclave_store::StoreError;

/// Why a secret was not sealed or opened. Says never what is in it.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The record.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The cluster has no majority to agree on a key, or this node does not reach it.
    #[error("the secrets encryption key is unavailable: {0}; try again")]
    Unavailable(String),
    /// Sealed with a key that the cluster does not have, or changed in the database by somebody else.
    #[error(
        "failed to decrypt {0}: it was encrypted by another cluster, or modified directly in the database; delete \
         it and create it again"
    )]
    Unreadable(String),
    /// Whoever has the secret does not give it.
    #[error("secrets provider `{name}`: {reason}")]
    Provider {
        /// Its name.
        name: String,
        /// Why.
        reason: String,
    },
    /// A key could not be made or used: a defect of this machine.
    #[error("failed to encrypt a secret: {0}")]
    Seal(String),
}
