//! Access control (docs/reference/consul.md#access).
//!
//! A single token grants all access. Without it, information that the cluster status shows anyway is public, lists of
//! keys, sessions and services are empty, and all other requests are rejected. The token is derived from the member
//! keys, so every node knows it, it is not stored, and it changes when the keys are rotated. A connection that is
//! authenticated as a node of this cluster needs no token.

use conclave_cluster_state::settings::CONSUL_ACL;
use conclave_cluster_state::{ClusterState, NodeId};
use conclave_net::{MemberKeys, NodeIdentity, PeerIdentity, sha256_hex};

use super::error::ApiError;

const DISABLED: &str = "disabled";
/// Consul's anonymous token.
const ANONYMOUS: &str = "anonymous";

/// Returns the Consul API token of the cluster that `identity` belongs to.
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
    /// The endpoint returns empty lists without a token.
    Filtered,
    /// The endpoint requires the token.
    Token,
}

impl AccessControl {
    pub(crate) fn new(cluster_id: String, keys: MemberKeys) -> Self {
        Self { cluster_id, keys }
    }

    /// Returns whether token checks are enabled.
    pub(super) fn is_enforced(&self, state: &ClusterState) -> bool {
        state.setting_or_default(&CONSUL_ACL) != DISABLED
    }

    /// Returns whether the caller has full access. Fails if the caller presents an unknown token.
    pub(super) fn authorize(
        &self,
        state: &ClusterState,
        token: Option<&str>,
        peer: Option<&PeerIdentity>,
    ) -> Result<bool, ApiError> {
        if !self.is_enforced(state) {
            return Ok(true);
        }
        match token {
            Some(ANONYMOUS) => Ok(false),
            Some(token) if self.is_valid(token) => Ok(true),
            Some(_) => Err(ApiError::UnknownToken),
            None => Ok(peer.is_some_and(|peer| {
                peer.cluster_id == self.cluster_id && state.nodes().contains_key(&NodeId(peer.node_id))
            })),
        }
    }

    /// Checks a token. It compares hashes so that the timing reveals nothing about the valid token.
    fn is_valid(&self, presented: &str) -> bool {
        let presented = sha256_hex(presented.as_bytes());
        let mut valid = tokens(&self.keys).into_iter();
        valid.any(|token| sha256_hex(token.as_bytes()) == presented)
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
            Ok(true)
        ));
        assert!(matches!(access.authorize(&state, None, None), Ok(false)));
        assert!(matches!(access.authorize(&state, Some("anonymous"), None), Ok(false)));
        let other = access.authorize(&state, Some("6ff1c4f8-1bf4-4b7c-9f3e-6a4d1a0d6d50"), None);
        assert!(matches!(other, Err(ApiError::UnknownToken)));
        let non_member = PeerIdentity {
            cluster_id: "c".into(),
            node_id: 9,
        };
        assert!(matches!(access.authorize(&state, None, Some(&non_member)), Ok(false)));
    }
}
