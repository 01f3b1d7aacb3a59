//! The tokens that let a node join.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::settings::{JOIN_ATTEMPT, JOIN_LOCK, NODE_RETENTION, REUSABLE_TOKEN, SettingError};
use crate::{ClusterState, NodeId, NodeRecord};

/// The first cluster version in which every node has recorded its start.
const START_RECORDS_SINCE: u32 = 5;

/// The public ID of a join token.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TokenId(pub String);

impl TokenId {
    /// Returns the ID of a ticket: the one-time token that a member creates for a request with this reusable token. No
    /// request can present such an ID.
    pub fn ticket(&self, request_hash: &str) -> Self {
        Self(format!("{}/{request_hash:.16}", self.0))
    }

    /// Returns the ID of the reusable token, if this is one of its tickets.
    pub fn ticket_of(&self) -> Option<&str> {
        self.0.split_once('/').map(|(reusable, _)| reusable)
    }
}

/// A reusable join token as stored in the cluster state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredReusableToken {
    /// The hex-encoded SHA-256 hash of the secret that a joining node derives from the token.
    pub secret_hash: String,
    /// The key with which members prove that they know the token, encrypted with the cluster key, in Base64.
    pub sealed_proof_key: String,
    pub created_at: jiff::Timestamp,
}

/// A one-time join token as stored in the cluster state. Only the token's bearer knows the secret.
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

/// Lets one machine with a reusable token join at a time, so that its decision about the members stays valid until it
/// is registered. The registration uses up the ticket, and so releases the lock in the same step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinLock {
    pub ticket: TokenId,
    pub node_name: String,
    /// From this time on, another join may revoke the ticket.
    pub until: jiff::Timestamp,
}

impl ClusterState {
    /// Returns the lock of a join that may still register its node.
    ///
    /// # Errors
    /// Fails if the lock cannot be decoded.
    pub fn join_lock(&self) -> Result<Option<JoinLock>, SettingError> {
        let lock = self.setting(&JOIN_LOCK)?;
        Ok(lock.filter(|lock| self.tokens().contains_key(&lock.ticket)))
    }

    /// Returns the reusable join tokens that have not been revoked, by ID.
    ///
    /// # Errors
    /// Fails if one cannot be decoded.
    pub fn reusable_tokens(&self) -> Result<BTreeMap<String, StoredReusableToken>, SettingError> {
        let prefix = REUSABLE_TOKEN.prefix();
        let mut tokens = BTreeMap::new();
        for (key, _) in self.settings().range(prefix.to_owned()..) {
            let Some(id) = key.strip_prefix(prefix) else { break };
            if let Some(stored) = self.setting(&REUSABLE_TOKEN.of(id))? {
                tokens.insert(id.to_owned(), stored);
            }
        }
        Ok(tokens)
    }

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
