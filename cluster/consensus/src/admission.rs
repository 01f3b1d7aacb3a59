//! Letting a node in. Anybody may ask, so all that can be refused is refused before anything is written.

use std::sync::Arc;
use std::time::Duration;

use conclave_catalog::{ClusterState, Command, NodeId, NodePorts, NodeRecord, Refusal, Response, TokenId};
use conclave_net::{JoinSecret, sha256_hex};
use conclave_proto::consensus::{JoinRequest, JoinResponse};
use conclave_runtime::{Backoff, clock};
use tonic::Status;

use crate::ConsensusError;
use crate::generations::Signed;
use crate::server::{Service, internal};

/// How long a join may wait for the leader's word on the present state. A member that has just come does not know yet who leads.
const LOOK_LIMIT: Duration = Duration::from_secs(5);

impl Service {
    /// Looks at the request, gives the node its number and signs its certificates. On a follower the command is forwarded, and
    /// they are signed here all the same: every member can open the authorities' keys.
    pub(crate) async fn admit(&self, request: JoinRequest) -> Result<JoinResponse, Status> {
        let token = JoinSecret::parse(&request.token).map_err(|error| Status::unauthenticated(error.to_string()))?;
        let ports: NodePorts =
            serde_json::from_slice(&request.ports).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let (id, secret_hash) = (TokenId(token.id), sha256_hex(token.secret.as_bytes()));
        let looking = self.look_at_token(&id, &secret_hash);
        let state = tokio::time::timeout(LOOK_LIMIT, looking)
            .await
            .map_err(|_| Status::unavailable("timed out waiting for the leader to validate the token; try again"))??;
        let peer_port = ports.peer;
        if let Some(conflict) = conflict(state.nodes().values(), &request.node_name, &request.address, peer_port) {
            return Err(Status::already_exists(conflict));
        }
        let command = Command::RegisterNode {
            token: id,
            secret_hash,
            node_name: request.node_name.clone(),
            address: request.address.clone(),
            ports,
        };
        let node_id = match self.member.consensus.propose(command).await {
            Ok(Response::Registered(id)) => id,
            Ok(other) => return Err(internal(format!("unexpected response: {other:?}"))),
            Err(ConsensusError::Refused(refusal)) => return Err(unauthenticated(&refusal)),
            Err(error) => return Err(Status::unavailable(error.to_string())),
        };
        let state = self.state_with(node_id).await?;
        // Two that come at the same moment see nothing of each other before: the later one goes.
        let earlier = state.nodes().values().filter(|node| node.id < node_id);
        if let Some(conflict) = conflict(earlier, &request.node_name, &request.address, peer_port) {
            let removed = self.member.consensus.propose(Command::RemoveNode(node_id)).await;
            removed.map_err(|error| Status::unavailable(error.to_string()))?;
            return Err(Status::already_exists(format!(
                "{conflict}. The token has been used: create a new one"
            )));
        }
        let signed = Signed::new(&self.identity.cluster_key, &state, node_id, &request.csr)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let generations = serde_json::to_vec(&signed.generations).map_err(internal)?;
        Ok(JoinResponse {
            node_id: node_id.0,
            cluster_id: self.identity.cluster_id.clone(),
            certificate_pem: signed.served,
            ca_certificate_pem: signed.authorities,
            cluster_key: self.identity.cluster_key.as_bytes().to_vec().into(),
            member_certificate_pem: signed.member,
            generations: generations.into(),
        })
    }

    /// A state that has the node in it: its keys are the latest from before it came.
    async fn state_with(&self, node: NodeId) -> Result<Arc<ClusterState>, Status> {
        let mut state = self.member.consensus.state();
        let registered = state.wait_for(|state| state.nodes().contains_key(&node));
        let heard = tokio::time::timeout(LOOK_LIMIT, registered).await;
        let heard =
            heard.map_err(|_| Status::unavailable("timed out waiting for this member to learn about the new node"))?;
        heard.map(|state| Arc::clone(&state)).map_err(internal)
    }

    /// The present state, in which the token holds.
    async fn look_at_token(&self, id: &TokenId, secret_hash: &str) -> Result<Arc<ClusterState>, Status> {
        let here = self.member.consensus.state().borrow().clone();
        // A new token may not have come to this node yet. Who invents some makes it ask the leader for one at a time.
        let _turn = match here.check_token(id, secret_hash, clock::now()) {
            Ok(()) => None,
            Err(Refusal::UnknownToken(_)) => Some(self.strangers.acquire().await.map_err(internal)?),
            Err(refusal) => return Err(unauthenticated(&refusal)),
        };
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));
        let now = loop {
            match self.member.consensus.linearizable().await {
                Ok(state) => break state,
                Err(error) => tracing::debug!(%error, "a join request is waiting for a leader"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        };
        now.check_token(id, secret_hash, clock::now())
            .map_err(|refusal| unauthenticated(&refusal))?;
        Ok(now)
    }
}

fn unauthenticated(refusal: &Refusal) -> Status {
    Status::unauthenticated(refusal.to_string())
}

/// Which node has the name or the address already, and what to do about it. Nodes on one machine differ in their ports.
fn conflict<'a>(
    mut nodes: impl Iterator<Item = &'a NodeRecord>,
    name: &str,
    address: &str,
    peer_port: u16,
) -> Option<String> {
    let remove =
        |name: &str| format!("if that node is permanently gone, remove it first: `conclave cluster remove {name}`");
    nodes.find_map(|node| {
        if node.name == name {
            return Some(format!(
                "node {} at {} is named {name:?} already: choose another `node.name`, or, {}",
                node.id,
                node.address,
                remove(name)
            ));
        }
        (node.address == address && node.ports.peer == peer_port).then(|| {
            format!(
                "node {} ({}) is at {address}:{peer_port} already: choose another `node.address`, or, {}",
                node.id,
                node.name,
                remove(&node.name)
            )
        })
    })
}
