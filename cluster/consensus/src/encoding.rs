//! The encoding of proposals in the Raft log and on the network. The proposer encodes a proposal once, and each node
//! decodes it once when applying it. In between, the bytes are shared rather than copied.
//!
//! The format is MessagePack with field names. Unknown fields are skipped and missing fields take their defaults, so
//! other versions can read the log.

use std::io;

use bytes::Bytes;
use conclave_cluster_state::{ClusterState, Proposal, Rejection, Response, codec};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A [`Proposal`] encoded as MessagePack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EncodedProposal(pub(crate) Bytes);

// openraft requires these impls. Log entries themselves are encoded by the `wire` module.
impl Serialize for EncodedProposal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for EncodedProposal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BytesVisitor;
        impl serde::de::Visitor<'_> for BytesVisitor {
            type Value = EncodedProposal;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<EncodedProposal, E> {
                Ok(EncodedProposal(Bytes::copy_from_slice(bytes)))
            }
        }
        deserializer.deserialize_bytes(BytesVisitor)
    }
}

impl EncodedProposal {
    pub(crate) fn new(proposal: &Proposal) -> io::Result<Self> {
        Ok(Self(codec::encode_proposal(proposal)?.into()))
    }

    pub(crate) fn decode(&self) -> io::Result<Proposal> {
        codec::decode_proposal(&self.0)
    }

    /// Applies the proposal to `state` as log entry `index` of term `entry_term`, and returns the response. Fails only
    /// if the proposal cannot be decoded.
    pub(crate) fn apply(&self, state: &mut ClusterState, entry_term: u64, index: u64) -> io::Result<Response> {
        let proposal = self.decode()?;
        Ok(match proposal.only_in_term {
            Some(decided) if decided != entry_term => Response::Refused(Rejection::OtherTerm {
                decided,
                now: entry_term,
            }),
            _ => state.apply(index, proposal),
        })
    }
}

/// Shows only the size, because the contents can be large or secret.
impl std::fmt::Display for EncodedProposal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a proposal of {} bytes", self.0.len())
    }
}

pub(crate) fn pack<T: Serialize + ?Sized>(value: &T) -> io::Result<Vec<u8>> {
    rmp_serde::to_vec_named(value).map_err(io::Error::other)
}

pub(crate) fn unpack<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    rmp_serde::from_slice(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::{Command, RequestId};

    use super::*;

    #[test]
    fn proposal_for_another_term_is_rejected() {
        let setting = |n: u128, only_in_term| Proposal {
            only_in_term,
            ..Proposal::new(
                RequestId(uuid::Uuid::from_u128(n)),
                jiff::Timestamp::UNIX_EPOCH,
                Command::PutSetting {
                    key: "key".into(),
                    value: n.to_string().into(),
                },
            )
        };
        let mut state = ClusterState::default();
        let mut apply = |term, index, proposal: &Proposal| {
            let response = EncodedProposal::new(proposal)
                .unwrap()
                .apply(&mut state, term, index)
                .unwrap();
            (response, state.settings().get("key").cloned())
        };
        assert_eq!(apply(3, 1, &setting(1, Some(3))), (Response::Done, Some("1".into())));
        let rejection = Response::Refused(Rejection::OtherTerm { decided: 3, now: 4 });
        assert_eq!(apply(4, 2, &setting(2, Some(3))), (rejection, Some("1".into())));
        assert_eq!(apply(4, 3, &setting(3, None)), (Response::Done, Some("3".into())));
    }
}
