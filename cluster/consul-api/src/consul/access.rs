//! Access control (docs/reference/consul.md#access).
//!
//! The management token grants all access. It is derived from the member keys, so every node knows it, it is not
//! stored, and it changes when the keys are rotated. A connection that is authenticated as a node of this cluster needs
//! no token. A named token is stored as a hash, and is limited to its scope. Without a token, information that the
//! cluster status shows anyway is public, lists of keys, sessions and services are empty, and all other requests are
//! rejected.

use std::sync::Arc;

use conclave_cluster_state::consul::{NamedToken, TokenScope};
use conclave_cluster_state::settings::{CONSUL_ACL, CONSUL_TOKEN};
use conclave_cluster_state::{ClusterState, NodeId};
use conclave_net::{MemberKeys, NodeIdentity, PeerIdentity, sha256_hex};
use sha2::{Digest, Sha256};

use super::error::ApiError;

const DISABLED: &str = "disabled";
/// Consul's anonymous token.
const ANONYMOUS: &str = "anonymous";

/// Creates the secret of a named token, and the record to store. The secret begins with the name.
pub fn new_named_token(name: &str, scope: TokenScope) -> (String, NamedToken) {
    let secret = format!("{name}.{}", uuid::Uuid::new_v4().simple());
    let token = NamedToken {
        hash: sha256_hex(secret.as_bytes()),
        created_at: conclave_runtime::clock::now(),
        scope,
    };
    (secret, token)
}

/// Returns the management token of the cluster that `identity` belongs to.
pub fn token(identity: &NodeIdentity) -> String {
    tokens(&identity.member_keys).remove(0)
}

/// Returns the valid tokens. The first is the one to hand out. A second one is valid while the member keys are being
/// rotated.
fn tokens(keys: &MemberKeys) -> Vec<String> {
    keys.passwords("consul-api/management")
        .iter()
        .map(|secret| token_from(secret))
        .collect()
}

fn token_from(secret: &str) -> String {
    // The token has the form of a UUID, like Consul's tokens. 122 of its bits are secret.
    let bytes: Vec<u8> = (0..16)
        .filter_map(|position| u8::from_str_radix(secret.get(2 * position..2 * position + 2)?, 16).ok())
        .collect();
    let bytes: [u8; 16] = bytes.try_into().unwrap_or_default();
    uuid::Builder::from_random_bytes(bytes).into_uuid().to_string()
}

/// The sender of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Caller {
    Anonymous,
    Named(Arc<NamedCaller>),
    /// The caller has the management token, is a node, or needs no token because the checks are disabled.
    Management,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct NamedCaller {
    pub(super) name: String,
    pub(super) token: NamedToken,
}

impl Caller {
    /// Returns whether the caller may use an endpoint. The scope of a named token is checked later.
    pub(super) fn has(&self, required: RequiredAccess) -> bool {
        match (required, self) {
            (RequiredAccess::Public | RequiredAccess::Filtered, _) | (_, Self::Management) => true,
            (RequiredAccess::Scoped, Self::Named(_)) => true,
            (RequiredAccess::Scoped, Self::Anonymous) | (RequiredAccess::Management, _) => false,
        }
    }

    /// Returns whether the caller's token was revoked after its request arrived.
    pub(super) fn is_revoked(&self, state: &ClusterState) -> bool {
        matches!(self, Self::Named(named) if stored_token(state, &named.name).as_ref() != Some(&named.token))
    }
}

/// Returns a named token. One that cannot be decoded grants nothing, and the status reports it.
fn stored_token(state: &ClusterState, name: &str) -> Option<NamedToken> {
    state.setting(&CONSUL_TOKEN.of(name)).ok().flatten()
}

pub(super) fn find_named_token(state: &ClusterState, secret: &str) -> Option<Caller> {
    let (name, _) = secret.split_once('.')?;
    let token = stored_token(state, name).filter(|token| token.hash == sha256_hex(secret.as_bytes()))?;
    let name = name.to_owned();
    Some(Caller::Named(Arc::new(NamedCaller { name, token })))
}

/// Authorizes requests.
#[derive(Clone)]
pub(crate) struct AccessControl {
    cluster_id: String,
    keys: MemberKeys,
}

/// The access that an endpoint requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequiredAccess {
    /// The endpoint needs no token.
    Public,
    /// The endpoint returns only what the caller may see.
    Filtered,
    /// The endpoint requires a token whose scope includes the data.
    Scoped,
    /// The endpoint requires the management token.
    Management,
}

impl AccessControl {
    pub(crate) fn new(cluster_id: String, keys: MemberKeys) -> Self {
        Self { cluster_id, keys }
    }

    /// Returns whether token checks are enabled.
    pub(super) fn is_enforced(&self, state: &ClusterState) -> bool {
        state.setting_or_default(&CONSUL_ACL) != DISABLED
    }

    /// Identifies the caller. Fails if the caller presents an unknown token.
    pub(super) fn authorize(
        &self,
        state: &ClusterState,
        token: Option<&str>,
        peer: Option<&PeerIdentity>,
    ) -> Result<Caller, ApiError> {
        if !self.is_enforced(state) {
            return Ok(Caller::Management);
        }
        let is_member = |peer: &PeerIdentity| {
            peer.cluster_id == self.cluster_id && state.nodes().contains_key(&NodeId(peer.node_id))
        };
        match token {
            None if peer.is_some_and(is_member) => Ok(Caller::Management),
            None | Some(ANONYMOUS) => Ok(Caller::Anonymous),
            Some(token) => match find_named_token(state, token) {
                Some(named) => Ok(named),
                None if self.is_valid(token) => Ok(Caller::Management),
                None => Err(ApiError::UnknownToken),
            },
        }
    }

    /// Checks a token. It compares hashes so that the timing reveals nothing about the valid token.
    fn is_valid(&self, presented: &str) -> bool {
        let presented = Sha256::digest(presented);
        let mut valid = tokens(&self.keys).into_iter();
        valid.any(|token| Sha256::digest(token) == presented)
    }

    /// Returns the current token, for a caller that is already authorized.
    pub(super) fn token(&self) -> String {
        tokens(&self.keys).remove(0)
    }
}

#[cfg(test)]
mod tests {
    use conclave_net::{CertificateAuthority, ClusterKey, Generations, new_key_and_request};

    use super::*;

    fn keys() -> MemberKeys {
        let ca = CertificateAuthority::create("c").unwrap();
        let (key, request) = new_key_and_request("node1").unwrap();
        let certificate = ca.sign(&request, "c", 1, "node1", "127.0.0.1").unwrap();
        let generations = Generations::first(ca.certificate_pem(), &ClusterKey::generate().unwrap());
        MemberKeys::new(generations, certificate, key).unwrap()
    }

    #[test]
    fn only_cluster_token_grants_access() {
        let access = AccessControl::new("c".into(), keys());
        let state = ClusterState::default();
        assert!(access.is_enforced(&state));
        assert!(access.token().parse::<uuid::Uuid>().is_ok());
        assert!(matches!(
            access.authorize(&state, Some(&access.token()), None),
            Ok(Caller::Management)
        ));
        assert!(matches!(access.authorize(&state, None, None), Ok(Caller::Anonymous)));
        assert!(matches!(
            access.authorize(&state, Some("anonymous"), None),
            Ok(Caller::Anonymous)
        ));
        let other = access.authorize(&state, Some("6ff1c4f8-1bf4-4b7c-9f3e-6a4d1a0d6d50"), None);
        assert!(matches!(other, Err(ApiError::UnknownToken)));
        let non_member = PeerIdentity {
            cluster_id: "c".into(),
            node_id: 9,
        };
        assert!(matches!(
            access.authorize(&state, None, Some(&non_member)),
            Ok(Caller::Anonymous)
        ));
    }
}
