//! One-time tokens that let a node join.

use serde::{Deserialize, Serialize};

/// The public ID of a join token.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TokenId(pub String);

/// A join token as stored in the cluster state. Only the token's bearer knows the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    pub id: TokenId,
    /// The hex-encoded SHA-256 hash of the secret.
    pub secret_hash: String,
    /// The token is rejected from this time on, by the proposer's clock.
    pub expires_at: jiff::Timestamp,
}
