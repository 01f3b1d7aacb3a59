//! The wire format of heartbeats: encrypted protobuf.

use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_net::{ClusterKey, MemberKeys, NetError};
use conclave_proto::gossip as proto;
use prost::Message;

use crate::GossipError;
use crate::detector::{Echo, HealthSummary, Heartbeat};

/// Maximum message size. A heartbeat of the largest cluster is much smaller, and longer messages are discarded.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1400;

/// Key derivation context for the heartbeat key.
const KEY_PURPOSE: &str = "gossip/v1";

/// Encodes and encrypts heartbeats, and decrypts and decodes them.
#[derive(Clone)]
pub(crate) struct Codec {
    keys: MemberKeys,
}

impl Codec {
    pub(crate) fn new(keys: &MemberKeys) -> Self {
        Self { keys: keys.clone() }
    }

    /// Returns the currently valid keys. During a key rotation, the last one is the key that all members have.
    fn keys(&self) -> Result<Vec<ClusterKey>, NetError> {
        let derived = self.keys.passwords(KEY_PURPOSE).into_iter();
        derived
            .map(|key| ClusterKey::from_bytes(&hex::decode(key).unwrap_or_default()))
            .collect()
    }

    pub(crate) fn encode(&self, heartbeat: &Heartbeat) -> Result<Vec<u8>, GossipError> {
        let message = proto::Beat {
            from: heartbeat.from.0,
            to: heartbeat.to.0,
            incarnation: heartbeat.incarnation,
            sequence: heartbeat.sequence,
            datagram_number: heartbeat.datagram_number,
            is_stopping: heartbeat.is_stopping,
            echo: heartbeat.echo.map(|echo| proto::Echo {
                incarnation: echo.incarnation,
                sequence: echo.sequence,
                held_for: u64::try_from(echo.held_for.as_micros()).unwrap_or(u64::MAX),
            }),
            hears: heartbeat.hears.iter().map(|id| id.0).collect(),
            facts: Some(proto::Facts {
                load: heartbeat.facts.load,
                faults: heartbeat.facts.faults,
            }),
        };
        let keys = self.keys()?;
        let key = keys.last().ok_or(NetError::Decryption)?;
        Ok(key.seal(&message.encode_to_vec())?)
    }

    pub(crate) fn decode(&self, encrypted: &[u8]) -> Result<Heartbeat, GossipError> {
        let keys = self.keys()?;
        let decrypted = keys.iter().find_map(|key| key.open(encrypted).ok());
        let heartbeat = proto::Beat::decode(decrypted.ok_or(NetError::Decryption)?.as_slice())?;
        let facts = heartbeat.facts.unwrap_or_default();
        Ok(Heartbeat {
            from: NodeId(heartbeat.from),
            to: NodeId(heartbeat.to),
            incarnation: heartbeat.incarnation,
            sequence: heartbeat.sequence,
            datagram_number: heartbeat.datagram_number,
            is_stopping: heartbeat.is_stopping,
            echo: heartbeat.echo.map(|echo| Echo {
                incarnation: echo.incarnation,
                sequence: echo.sequence,
                held_for: Duration::from_micros(echo.held_for),
            }),
            hears: heartbeat.hears.into_iter().map(NodeId).collect(),
            facts: HealthSummary {
                load: facts.load,
                faults: facts.faults,
            },
        })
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
    fn heartbeat_decrypts_only_with_member_keys() {
        let ours = keys();
        let theirs = keys();
        let heartbeat = Heartbeat {
            from: NodeId(1),
            to: NodeId(2),
            incarnation: u64::MAX,
            sequence: 7,
            datagram_number: 4,
            is_stopping: true,
            echo: Some(Echo {
                incarnation: 3,
                sequence: 9,
                held_for: Duration::from_micros(250),
            }),
            hears: [NodeId(2), NodeId(3)].into(),
            facts: HealthSummary { load: 130, faults: 1 },
        };
        let codec = Codec::new(&ours);
        let encrypted = codec.encode(&heartbeat).unwrap();
        assert!(encrypted.len() < MESSAGE_BYTES_MAX / 4);
        assert_eq!(codec.decode(&encrypted).unwrap(), heartbeat);
        assert!(Codec::new(&theirs).decode(&encrypted).is_err());
        assert!(codec.decode(&encrypted[..20]).is_err());
        assert!(codec.decode(&[]).is_err());
        // The heartbeat key is derived, so the generation's secret itself does not decrypt a heartbeat.
        let secret = ClusterKey::from_bytes(&ours.generations().current.secret).unwrap();
        assert!(secret.open(&encrypted).is_err());
    }
}
