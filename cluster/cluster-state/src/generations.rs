//! Rotation of the keys with which members authenticate each other. Keys are rotated after a node is removed and when a
//! certificate rotation is requested.
//!
//! Keys are issued in generations. A new generation starts only when every member has the current one, so at most two
//! exist at a time. The previous generation is trusted until every member has the latest. All of this is stored in
//! settings, which every version of the program applies in the same way.

use serde::{Deserialize, Serialize};

use crate::settings::{CLIENT_FACING_CA, CLIENT_FACING_CA_REQUEST, MEMBER_GENERATION, NODE_GENERATION, SettingError};
use crate::{ClusterState, Command, NodeId};

/// A generation of member keys. Until the first one is stored, members use the keys that were created at bootstrap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberGeneration {
    /// Unique ID of the generation.
    pub id: String,
    /// The last node that had joined when the generation started. Later nodes received the generation when they joined.
    last_node: u64,
    /// The number of node removals when the generation started.
    removals: u64,
    /// The number of requested certificate rotations when the generation started.
    orders: u64,
    /// The encrypted keys.
    pub sealed: String,
}

/// The CA that signs client-facing certificates after the original one has been replaced or renewed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientFacingCa {
    /// The ID of the generation that the CA comes from.
    pub id: String,
    /// The CA certificate in PEM format.
    pub certificate: String,
    /// The CA's encrypted private key.
    pub sealed_key: String,
    /// The expiry of the certificate before the last renewal, until an operator confirms that no client relies on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_until: Option<jiff::Timestamp>,
}

impl ClientFacingCa {
    /// Returns the command that makes this CA sign client-facing certificates from now on.
    pub fn activate_command(&self) -> Command {
        CLIENT_FACING_CA.put(self)
    }
}

/// Each of these methods fails if a setting that it reads cannot be decoded.
impl ClusterState {
    /// Returns the client-facing CA, or `None` if the original CA is still in use.
    pub fn client_facing_ca(&self) -> Result<Option<ClientFacingCa>, SettingError> {
        self.setting(&CLIENT_FACING_CA)
    }

    /// Returns whether the latest generation's CA should now become the client-facing CA: it was requested, it is not
    /// active yet, and every member has it.
    pub fn is_client_facing_ca_due(&self) -> Result<bool, SettingError> {
        let requested = self.setting(&CLIENT_FACING_CA_REQUEST)?;
        let latest = self.generation()?.map(|generation| generation.id);
        let active = self.client_facing_ca()?.map(|ca| ca.id);
        Ok(requested.is_some() && requested == latest && requested != active && self.is_generation_complete()?)
    }

    /// Returns the latest generation, or `None` if the keys from bootstrap are still the latest.
    pub fn generation(&self) -> Result<Option<MemberGeneration>, SettingError> {
        self.setting(&MEMBER_GENERATION)
    }

    /// Returns whether `node` has the keys of the latest generation.
    pub fn has_generation(&self, node: NodeId) -> Result<bool, SettingError> {
        let Some(latest) = self.generation()? else {
            return Ok(true);
        };
        Ok(node.0 > latest.last_node || self.setting(&NODE_GENERATION.of(node))? == Some(latest.id))
    }

    /// Returns whether every node has the latest generation, so that the previous one is no longer needed.
    pub fn is_generation_complete(&self) -> Result<bool, SettingError> {
        for node in self.nodes().keys() {
            if !self.has_generation(*node)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether a new generation should start.
    pub fn is_generation_due(&self) -> Result<bool, SettingError> {
        let latest = self.generation()?;
        let covered_counts = latest.map_or((0, 0), |latest| (latest.removals, latest.orders));
        Ok(covered_counts != (self.removals(), self.certificate_generation()) && self.is_generation_complete()?)
    }

    /// Returns the command that starts a new generation.
    pub fn begin_generation(&self, id: String, sealed: String) -> Command {
        let generation = MemberGeneration {
            id,
            last_node: self.last_node_id().0,
            removals: self.removals(),
            orders: self.certificate_generation(),
            sealed,
        };
        MEMBER_GENERATION.put(&generation)
    }
}

/// Returns the command that requests the CA of `generation` as the client-facing CA.
pub fn request_client_facing_ca(generation: &str) -> Command {
    CLIENT_FACING_CA_REQUEST.put(&generation.to_owned())
}

/// Returns the command with which a node reports that it has the keys of a generation.
pub fn report_generation(node: NodeId, id: &str) -> Command {
    NODE_GENERATION.of(node).put(&id.to_owned())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{JoinToken, NodePorts, Proposal, RequestId, TokenId};

    struct Cluster(ClusterState, u64);

    impl Cluster {
        fn with_three_nodes() -> Self {
            let mut cluster = Self(ClusterState::default(), 0);
            cluster.apply(Command::Bootstrap {
                cluster_id: "c".into(),
                ca_certificate: String::new(),
                sealed_ca_key: Vec::new(),
                node_name: "node1".into(),
                address: String::new(),
                ports: NodePorts::default(),
                settings: BTreeMap::new(),
            });
            cluster.join(2);
            cluster.join(3);
            cluster
        }

        fn apply(&mut self, command: Command) {
            self.1 += 1;
            let request = RequestId(uuid::Uuid::from_u128(self.1.into()));
            self.0
                .apply(self.1, Proposal::new(request, jiff::Timestamp::UNIX_EPOCH, command));
        }

        fn join(&mut self, number: u64) {
            let id = TokenId(number.to_string());
            self.apply(Command::CreateToken(JoinToken {
                id: id.clone(),
                secret_hash: String::new(),
                expires_at: jiff::Timestamp::MAX,
            }));
            self.apply(Command::RegisterNode {
                token: id,
                secret_hash: String::new(),
                node_name: format!("node{number}"),
                address: String::new(),
                ports: NodePorts::default(),
            });
            assert!(self.0.nodes().contains_key(&NodeId(number)));
        }

        fn begin(&mut self, id: &str) {
            assert!(self.0.is_generation_due().unwrap());
            self.apply(self.0.begin_generation(id.into(), String::new()));
            assert!(!self.0.is_generation_due().unwrap(), "only one rotation runs at a time");
        }

        fn report(&mut self, node: u64, id: &str) {
            self.apply(report_generation(NodeId(node), id));
        }
    }

    #[test]
    fn node_removal_starts_generation_that_completes_when_all_nodes_have_it() {
        let mut cluster = Cluster::with_three_nodes();
        assert!(!cluster.0.is_generation_due().unwrap() && cluster.0.is_generation_complete().unwrap());
        cluster.apply(Command::RemoveNode(NodeId(2)));
        cluster.begin("a");
        assert!(!cluster.0.has_generation(NodeId(1)).unwrap());
        cluster.report(1, "a");
        assert!(cluster.0.has_generation(NodeId(1)).unwrap());
        assert!(
            !cluster.0.is_generation_complete().unwrap(),
            "node 3 can still return with the previous generation"
        );
        cluster.join(4);
        assert!(
            cluster.0.has_generation(NodeId(4)).unwrap(),
            "a new node receives the latest generation"
        );
        cluster.report(3, "a");
        assert!(cluster.0.is_generation_complete().unwrap() && !cluster.0.is_generation_due().unwrap());
    }

    #[test]
    fn requested_client_facing_ca_is_due_once_all_members_have_it() {
        let mut cluster = Cluster::with_three_nodes();
        cluster.apply(request_client_facing_ca("a"));
        cluster.apply(Command::RotateCertificates);
        cluster.begin("a");
        cluster.report(1, "a");
        cluster.report(2, "a");
        assert!(!cluster.0.is_client_facing_ca_due().unwrap());
        cluster.report(3, "a");
        assert!(cluster.0.is_client_facing_ca_due().unwrap());
        let ca = ClientFacingCa {
            previous_until: None,
            id: "a".into(),
            certificate: String::new(),
            sealed_key: String::new(),
        };
        cluster.apply(ca.activate_command());
        assert_eq!(cluster.0.client_facing_ca().unwrap(), Some(ca));
        assert!(!cluster.0.is_client_facing_ca_due().unwrap());
        cluster.apply(request_client_facing_ca("b"));
        assert!(
            !cluster.0.is_client_facing_ca_due().unwrap(),
            "there is no such generation"
        );
    }

    #[test]
    fn removal_during_rotation_starts_next_generation_afterwards() {
        let mut cluster = Cluster::with_three_nodes();
        cluster.apply(Command::RotateCertificates);
        cluster.begin("a");
        cluster.report(1, "a");
        cluster.apply(Command::RemoveNode(NodeId(3)));
        assert!(
            !cluster.0.is_generation_due().unwrap(),
            "node 2 has only the original keys"
        );
        cluster.report(2, "a");
        cluster.begin("b");
        cluster.report(1, "b");
        // The operator removes a node that will never get the keys.
        cluster.apply(Command::RemoveNode(NodeId(2)));
        assert!(cluster.0.is_generation_complete().unwrap());
        cluster.begin("c");
    }

    #[test]
    fn only_one_of_two_concurrent_removals_succeeds() {
        let mut state = Cluster::with_three_nodes().0;
        let members: Vec<NodeId> = state.nodes().keys().copied().collect();
        for id in [2, 3] {
            let command = Command::RemoveNodeAmong {
                node: NodeId(id),
                members: members.clone(),
            };
            let request = crate::RequestId(uuid::Uuid::from_u128(u128::from(100 + id)));
            state.apply(
                100 + id,
                crate::Proposal::new(request, jiff::Timestamp::UNIX_EPOCH, command),
            );
        }
        assert!(state.nodes().keys().eq(&[NodeId(1), NodeId(3)]));
    }
}
