//! Stores reusable join tokens, and exchanges one for the one-time token that registers a node.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_cluster_state::{JoinToken, StoredReusableToken, TokenId};
use conclave_net::{ClusterKey, ProofKey, ReusableToken};
use conclave_runtime::clock;
use jiff::{SignedDuration, Timestamp};

use crate::ConsensusError;

/// This is longer than the removal of a predecessor may take.
const TICKET_LIFETIME: SignedDuration = SignedDuration::from_hours(1);

/// Returns the form in which the cluster stores a token. The token cannot be derived from it.
///
/// # Errors
/// Fails if the random number generator fails.
pub fn seal_reusable_token(
    token: &ReusableToken,
    cluster_key: &ClusterKey,
) -> Result<StoredReusableToken, ConsensusError> {
    let sealed = cluster_key.seal(token.proof_key().as_bytes())?;
    Ok(StoredReusableToken {
        secret_hash: token.secret_hash(),
        sealed_proof_key: STANDARD.encode(sealed),
        created_at: clock::now(),
    })
}

pub(crate) fn open_proof_key(
    stored: &StoredReusableToken,
    cluster_key: &ClusterKey,
) -> Result<ProofKey, ConsensusError> {
    let sealed = STANDARD.decode(&stored.sealed_proof_key);
    let sealed = sealed.map_err(|error| ConsensusError::Setup(format!("failed to decode a join token: {error}")))?;
    Ok(ProofKey::from_bytes(cluster_key.open(&sealed)?))
}

/// Returns the one-time token for one machine's request. Every retry of the request gets the same ID.
pub(crate) fn ticket(id: &TokenId, stored: &StoredReusableToken, request_hash: &str) -> JoinToken {
    JoinToken {
        id: id.ticket(request_hash),
        secret_hash: stored.secret_hash.clone(),
        expires_at: clock::now().checked_add(TICKET_LIFETIME).unwrap_or(Timestamp::MAX),
    }
}
