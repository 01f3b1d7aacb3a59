//! A member's responses to machines that are not members.

use conclave_cluster_state::settings::REUSABLE_TOKEN;
use conclave_cluster_state::{NodeId, StoredReusableToken};
use conclave_net::{JoinSecret, host_port};
use conclave_proto::consensus::discovery_server::Discovery;
use conclave_proto::consensus::statement::Role;
use conclave_proto::consensus::{HasLeftRequest, HasLeftResponse, IdentifyRequest, IdentifyResponse, MemberStatement};
use tonic::{Request, Response, Status};

use crate::admission::STATE_READ_TIMEOUT;
use crate::reusable_tokens::open_proof_key;
use crate::server::{Service, internal};

impl Service {
    fn down_members(&self) -> Vec<String> {
        let state = self.member.consensus.state().borrow().clone();
        let down = state.nodes().values().filter(|node| !node.alive);
        down.map(|node| host_port(&node.address, node.ports.peer)).collect()
    }

    /// Asks the leader only about a token that this member does not know. A member without a quorum therefore still
    /// shows that it is running.
    async fn find_reusable_token(&self, id: &str) -> Result<StoredReusableToken, Status> {
        let setting = REUSABLE_TOKEN.of(id);
        let local_state = self.member.consensus.state().borrow().clone();
        if let Some(stored) = local_state.setting(&setting).map_err(internal)? {
            return Ok(stored);
        }
        let read = tokio::time::timeout(STATE_READ_TIMEOUT, self.read_state_for_unknown_token()).await;
        let state = read.map_err(|_| Status::unavailable("it has no leader that could look up the join token"))??;
        if state.facts().is_none() {
            return Err(Status::unavailable("its cluster is starting"));
        }
        let stored = state.setting(&setting).map_err(internal)?;
        stored.ok_or_else(|| Status::not_found("the join token is unknown"))
    }
}

#[tonic::async_trait]
impl Discovery for Service {
    async fn identify(&self, request: Request<IdentifyRequest>) -> Result<Response<IdentifyResponse>, Status> {
        let request = request.into_inner();
        let stored = self.find_reusable_token(&request.token_id).await?;
        let key = open_proof_key(&stored, &self.identity.cluster_key).map_err(internal)?;
        let own_ca = JoinSecret::for_ca(&self.identity.ca_bundle.pem()).map_err(internal)?;
        let member = MemberStatement {
            node_id: self.identity.node_id,
            ca_fingerprint: own_ca.ca_fingerprint,
            down_members: self.down_members(),
        };
        super::sign(&request, &key, Role::Member(member)).map(Response::new)
    }

    async fn has_left(&self, request: Request<HasLeftRequest>) -> Result<Response<HasLeftResponse>, Status> {
        let node = NodeId(request.into_inner().node_id);
        let has_left = self.member.consensus.state().borrow().has_left(node);
        Ok(Response::new(HasLeftResponse { has_left }))
    }
}
