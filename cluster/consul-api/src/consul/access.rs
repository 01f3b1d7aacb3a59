//! Who may do what (docs/reference/consul.md#access).
//!
//! One token opens everything; without it what the cluster's status shows anyway is open, lists of keys, sessions and
//! services are empty, and the rest is refused. The token derives from the members' keys, so every node knows it, nothing stores
//! it, and it changes with them. A connection that proved to be a node of this cluster needs none.

use conclave_catalog::{ClusterState, NodeId};
use conclave_net::{MemberKeys, NodeIdentity, PeerIdentity, sha256_hex};
use serde_json::Value;

use super::error::ApiError;

/// The cluster setting that switches tokens off when it says `disabled`.
pub const ACL_SETTING: &str = "consul_acl";
const DISABLED: &str = "disabled";
/// Consul's name for nobody.
const ANONYMOUS: &str = "anonymous";

/// The token that opens the Consul API of the identity's cluster.
pub fn token(identity: &NodeIdentity) -> String {
    tokens(&identity.member_keys).remove(0)
}

/// The tokens that hold. The first is the one to give out; there is another while members change their keys.
fn tokens(keys: &MemberKeys) -> Vec<String> {
    keys.passwords("consul-api/management")
        .iter()
        .map(|secret| token_from(secret))
        .collect()
}

fn token_from(secret: &str) -> String {
    // In the form of a UUID, as Consul's own tokens are; 122 bits of it are secret.
    let bytes: Vec<u8> = (0..16)
        .filter_map(|place| u8::from_str_radix(secret.get(2 * place..2 * place + 2)?, 16).ok())
        .collect();
    let bytes: [u8; 16] = bytes.try_into().unwrap_or_default();
    uuid::Builder::from_random_bytes(bytes).into_uuid().to_string()
}

/// Judges callers.
#[derive(Clone)]
pub(crate) struct Access {
    cluster_id: String,
    keys: MemberKeys,
}

/// What a call needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// Nothing.
    Nothing,
    /// Without a token its lists are empty.
    Filtered,
    /// The token.
    Token,
}

impl Access {
    pub(crate) fn new(cluster_id: String, keys: MemberKeys) -> Self {
        Self { cluster_id, keys }
    }

    /// Whether tokens are asked for.
    pub(super) fn is_enforced(&self, state: &ClusterState) -> bool {
        state.settings().get(ACL_SETTING).and_then(Value::as_str) != Some(DISABLED)
    }

    /// Whether the caller is trusted with everything.
    pub(super) fn judge(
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

    /// Hashes are compared, so that the time it takes tells nothing of the token.
    fn is_valid(&self, shown: &str) -> bool {
        let shown = sha256_hex(shown.as_bytes());
        let mut valid = tokens(&self.keys).into_iter();
        valid.any(|token| sha256_hex(token.as_bytes()) == shown)
    }

    /// The token itself, for whoever has shown it.
    pub(super) fn token(&self) -> String {
        tokens(&self.keys).remove(0)
    }
}

#[cfg(test)]
mod tests {
    use conclave_net::{CertificateAuthority, ClusterKey, Generations, new_key_and_request};

    use super::*;

    fn keys() -> MemberKeys {
        let authority = CertificateAuthority::create("c").unwrap();
        let (key, request) = new_key_and_request("node1").unwrap();
        let certificate = authority.sign(&request, "c", 1, "node1", "127.0.0.1").unwrap();
        let generations = Generations::first(authority.certificate_pem(), &ClusterKey::generate().unwrap());
        MemberKeys::new(generations, certificate, key).unwrap()
    }

    #[test]
    fn the_token_opens_and_no_other() {
        let (access, state) = (Access::new("c".into(), keys()), ClusterState::default());
        assert!(access.is_enforced(&state));
        assert!(access.token().parse::<uuid::Uuid>().is_ok());
        assert!(matches!(access.judge(&state, Some(&access.token()), None), Ok(true)));
        assert!(matches!(access.judge(&state, None, None), Ok(false)));
        assert!(matches!(access.judge(&state, Some("anonymous"), None), Ok(false)));
        let other = access.judge(&state, Some("6ff1c4f8-1bf4-4b7c-9f3e-6a4d1a0d6d50"), None);
        assert!(matches!(other, Err(ApiError::UnknownToken)));
        let stranger = PeerIdentity {
            cluster_id: "c".into(),
            node_id: 9,
        };
        assert!(matches!(access.judge(&state, None, Some(&stranger)), Ok(false)));
    }
}
