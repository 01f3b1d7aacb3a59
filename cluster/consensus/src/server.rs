//! The gRPC server on port 8300: the membership service, and the router that combines it with the Raft and operator
//! services.

use std::sync::Arc;

use conclave_cluster_state::{Proposal, Response, codec};
use conclave_net::NodeIdentity;
use conclave_proto::consensus::discovery_server::DiscoveryServer;
use conclave_proto::consensus::membership_server::{Membership, MembershipServer};
use conclave_proto::consensus::propose_response::Outcome;
use conclave_proto::consensus::raft_server::RaftServer;
use conclave_proto::consensus::{
    Frame, JoinRequest, JoinResponse, ProposeRequest, ProposeResponse, ReachRequest, ReachResponse, ReadIndexRequest,
    ReadIndexResponse, ReportRequest,
};
use conclave_proto::operator::operator_server::OperatorServer;
use conclave_runtime::Shutdown;
use futures::StreamExt;
use futures::stream::BoxStream;
use openraft::ReadPolicy;
use serde::Serialize;
use tokio::sync::Semaphore;
use tonic::{Request as Rpc, Response as RpcResponse, Status, Streaming};

use crate::backup::BackupSource;
use crate::encoding::{EncodedProposal, pack};
use crate::handle::ReportSource;
use crate::member::Member;
use crate::network::MESSAGE_BYTES_MAX;
use crate::operator::OperatorService;
use crate::rpc::ProposeOutcome;
use crate::{Consensus, ConsensusError};

/// Maximum number of concurrent proposals per stream. Further proposals wait in the connection's buffers.
const MAX_PROPOSALS_IN_FLIGHT: usize = 1024;
/// Anybody can send a discovery request, and a valid one is far smaller than this.
const DISCOVERY_BYTES_MAX: usize = 1024;

pub(crate) struct Service {
    pub(crate) member: Member,
    pub(crate) identity: NodeIdentity,
    /// Closes long-lived streams at shutdown.
    pub(crate) shutdown: Shutdown,
    pub(crate) report: ReportSource,
    /// Limits concurrent join requests whose token this node does not know.
    pub(crate) unknown_token_permits: Semaphore,
}

/// Builds the router that the manager serves on port 8300, together with the services of other crates.
pub(crate) fn router(service: Service) -> axum::Router {
    let operator = OperatorServer::new(OperatorService {
        consensus: service.member.consensus.clone(),
        backups: BackupSource {
            identity: service.identity.clone(),
            snapshots: service.member.snapshots.clone(),
        },
    });
    let service = Arc::new(service);
    let raft = RaftServer::from_arc(Arc::clone(&service))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let discovery = DiscoveryServer::from_arc(Arc::clone(&service)).max_decoding_message_size(DISCOVERY_BYTES_MAX);
    let membership = MembershipServer::from_arc(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    tonic::service::Routes::new(raft)
        .add_service(membership)
        .add_service(discovery)
        .add_service(operator)
        .into_axum_router()
}

pub(crate) fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

pub(crate) fn frame<T: Serialize>(value: &T) -> Result<RpcResponse<Frame>, Status> {
    Ok(RpcResponse::new(Frame {
        body: pack(value).map_err(internal)?.into(),
    }))
}

#[tonic::async_trait]
impl Membership for Service {
    type ProposeStream = BoxStream<'static, Result<ProposeResponse, Status>>;

    async fn join(&self, request: Rpc<JoinRequest>) -> Result<RpcResponse<JoinResponse>, Status> {
        let request = request.into_inner();
        let name = request.node_name.clone();
        match self.admit(request).await {
            Ok(response) => {
                tracing::info!(node = response.node_id, name, "node admitted");
                Ok(RpcResponse::new(response))
            }
            Err(status) => {
                tracing::warn!(name, reason = status.message(), "join refused");
                Err(status)
            }
        }
    }

    async fn propose(
        &self,
        request: Rpc<Streaming<ProposeRequest>>,
    ) -> Result<RpcResponse<Self::ProposeStream>, Status> {
        let consensus = self.member.consensus.clone();
        let responses = request
            .into_inner()
            // A broken stream ends here. Proposals in flight still complete, but their responses are lost.
            .take_while(|request| std::future::ready(request.is_ok()))
            .filter_map(|request| std::future::ready(request.ok()))
            .map(move |request| handle_proposal(consensus.clone(), request))
            .buffer_unordered(MAX_PROPOSALS_IN_FLIGHT);
        let shutdown = self.shutdown.clone();
        let stopped = async move { shutdown.requested().await };
        Ok(RpcResponse::new(responses.take_until(Box::pin(stopped)).boxed()))
    }

    async fn read_index(&self, _: Rpc<ReadIndexRequest>) -> Result<RpcResponse<ReadIndexResponse>, Status> {
        let linearizer = self
            .member
            .raft
            .get_read_linearizer(ReadPolicy::ReadIndex)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(RpcResponse::new(ReadIndexResponse {
            index: linearizer.read_log_id().index(),
        }))
    }

    async fn report(&self, _: Rpc<ReportRequest>) -> Result<RpcResponse<Frame>, Status> {
        let body = serde_json::to_vec(&(self.report)()).map_err(internal)?;
        Ok(RpcResponse::new(Frame { body: body.into() }))
    }

    async fn reach(&self, request: Rpc<ReachRequest>) -> Result<RpcResponse<ReachResponse>, Status> {
        let node = conclave_cluster_state::NodeId(request.into_inner().node_id);
        let report = self.member.consensus.report_of(node).await;
        report.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(RpcResponse::new(ReachResponse {}))
    }
}

async fn handle_proposal(consensus: Consensus, request: ProposeRequest) -> Result<ProposeResponse, Status> {
    let proposal = EncodedProposal(request.proposal);
    let result = if request.to_leader_only {
        consensus.propose_as_leader(proposal).await
    } else {
        // An external client does not know the applied index, so this node fills it in.
        let decoded = proposal
            .decode()
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let after = decoded.after.or_else(|| consensus.applied());
        match consensus.propose_request(&Proposal { after, ..decoded }).await {
            Ok(response) => ProposeOutcome::Applied(response),
            Err(ConsensusError::Rejected(rejection)) => ProposeOutcome::Applied(Response::Refused(rejection)),
            Err(error) => ProposeOutcome::Failed(error.to_string()),
        }
    };
    let outcome = match result {
        ProposeOutcome::Applied(response) => {
            Outcome::Applied(codec::encode_response(&response).map_err(internal)?.into())
        }
        ProposeOutcome::NotLeader => Outcome::NotLeader(true),
        ProposeOutcome::Failed(reason) => Outcome::Failed(reason),
    };
    Ok(ProposeResponse {
        id: request.id,
        outcome: Some(outcome),
    })
}
