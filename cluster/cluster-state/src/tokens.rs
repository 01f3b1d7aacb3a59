//! One-time tokens that let a node join.

use serde::{Deserialize, Serialize};

use crate::settings::{JOIN_ATTEMPT, NODE_RETENTION, SettingError};
use crate::{ClusterState, NodeId, NodeRecord};

/// The first cluster version in which every node has recorded its start.
const START_RECORDS_SINCE: u32 = 5;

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

/// A join request with a valid token. It is stored before the token is used, so that the request can be retried.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinAttempt {
    pub token_id: TokenId,
    /// The hex-encoded SHA-256 hash of the certificate signing request, which only the joining machine has.
    pub request_hash: String,
    /// The token's expiry time.
    pub expires_at: jiff::Timestamp,
}

impl ClusterState {
    /// Returns whether a node is known never to have run. Each manager records its retention settings at its start.
    pub fn has_never_started(&self, node: NodeId) -> bool {
        self.cluster_version() >= START_RECORDS_SINCE && !self.settings().contains_key(NODE_RETENTION.of(node).key())
    }

    /// Returns the node that an earlier attempt with this signing request has registered, if it may still retry.
    ///
    /// # Errors
    /// Fails if the stored attempt cannot be decoded.
    pub fn unfinished_join(
        &self,
        name: &str,
        request_hash: &str,
        now: jiff::Timestamp,
    ) -> Result<Option<&NodeRecord>, SettingError> {
        let Some(attempt) = self.setting(&JOIN_ATTEMPT.of(name))? else {
            return Ok(None);
        };
        let is_token_unused = self.tokens().contains_key(&attempt.token_id);
        if attempt.request_hash != request_hash || attempt.expires_at <= now || is_token_unused {
            return Ok(None);
        }
        let node = self.nodes().values().find(|node| node.name == name);
        Ok(node.filter(|node| self.has_never_started(node.id)))
    }
}
