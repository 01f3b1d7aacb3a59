//! What other nodes may ask of this one, on port 8300: the membership service, and what goes beside it.

use std::sync::Arc;

use conclave_catalog::{Proposal, Response};
use conclave_net::NodeIdentity;
use conclave_proto::consensus::membership_server::{Membership, MembershipServer};
use conclave_proto::consensus::propose_response::Outcome;
use conclave_proto::consensus::raft_server::RaftServer;
use conclave_proto::consensus::{
    Frame, JoinRequest, JoinResponse, ProposeRequest, ProposeResponse, ReadIndexRequest, ReadIndexResponse,
    ReportRequest,
};
use conclave_proto::operator::operator_server::OperatorServer;
use conclave_runtime::Shutdown;
use futures::StreamExt;
use futures::stream::BoxStream;
use openraft::ReadPolicy;
use serde::Serialize;
use tokio::sync::Semaphore;
use tonic::{Request as Rpc, Response as Answer, Status, Streaming};

use crate::backup::BackupSource;
use crate::calls::Forwarded;
use crate::handle::ReportSource;
use crate::member::Member;
use crate::network::MESSAGE_BYTES_MAX;
use crate::operator::OperatorService;
use crate::packed::{Packed, pack};
use crate::{Consensus, ConsensusError};

/// Proposals of one stream that are under way at once; further ones wait in the connection.
const PROPOSALS_IN_FLIGHT: usize = 1024;

pub(crate) struct Service {
    pub(crate) member: Member,
    pub(crate) identity: NodeIdentity,
    /// Ends the streams that have no end of their own.
    pub(crate) shutdown: Shutdown,
    pub(crate) report: ReportSource,
    /// Turns for joins with tokens that this node doesn't know.
    pub(crate) strangers: Semaphore,
}

/// The services as a router that the manager serves on port 8300, together with the services of other crates.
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
    let membership = MembershipServer::from_arc(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    tonic::service::Routes::new(raft)
        .add_service(membership)
        .add_service(operator)
        .into_axum_router()
}

pub(crate) fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

pub(crate) fn frame<T: Serialize>(value: &T) -> Result<Answer<Frame>, Status> {
    Ok(Answer::new(Frame {
        body: pack(value).map_err(internal)?.into(),
    }))
}

#[tonic::async_trait]
impl Membership for Service {
    type ProposeStream = BoxStream<'static, Result<ProposeResponse, Status>>;

    async fn join(&self, request: Rpc<JoinRequest>) -> Result<Answer<JoinResponse>, Status> {
        let request = request.into_inner();
        let name = request.node_name.clone();
        match self.admit(request).await {
            Ok(answer) => {
                tracing::info!(node = answer.node_id, name, "node admitted");
                Ok(Answer::new(answer))
            }
            Err(status) => {
                tracing::warn!(name, reason = status.message(), "join refused");
                Err(status)
            }
        }
    }

    async fn propose(&self, request: Rpc<Streaming<ProposeRequest>>) -> Result<Answer<Self::ProposeStream>, Status> {
        let consensus = self.member.consensus.clone();
        let answers = request
            .into_inner()
            // A broken stream ends here; its proposals in flight are finished, and nobody hears of it.
            .take_while(|request| std::future::ready(request.is_ok()))
            .filter_map(|request| std::future::ready(request.ok()))
            .map(move |request| answer_proposal(consensus.clone(), request))
            .buffer_unordered(PROPOSALS_IN_FLIGHT);
        let shutdown = self.shutdown.clone();
        let end = async move { shutdown.requested().await };
        Ok(Answer::new(answers.take_until(Box::pin(end)).boxed()))
    }

    async fn read_index(&self, _: Rpc<ReadIndexRequest>) -> Result<Answer<ReadIndexResponse>, Status> {
        let linearizer = self
            .member
            .raft
            .get_read_linearizer(ReadPolicy::ReadIndex)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Answer::new(ReadIndexResponse {
            index: linearizer.read_log_id().index(),
        }))
    }

    async fn report(&self, _: Rpc<ReportRequest>) -> Result<Answer<Frame>, Status> {
        let body = serde_json::to_vec(&(self.report)()).map_err(internal)?;
        Ok(Answer::new(Frame { body: body.into() }))
    }
}

async fn answer_proposal(consensus: Consensus, request: ProposeRequest) -> Result<ProposeResponse, Status> {
    let mut proposal = Packed(request.proposal);
    let forwarded = if request.to_leader_only {
        consensus.propose_here(proposal).await
    } else {
        // Whoever comes from outside does not know how far the log is.
        let opened = proposal
            .open()
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        if opened.after.is_none() {
            let after = consensus.applied();
            proposal = Packed::new(&Proposal { after, ..opened }).map_err(internal)?;
        }
        match consensus.propose_packed(&proposal).await {
            Ok(response) => Forwarded::Applied(response),
            Err(ConsensusError::Refused(refusal)) => Forwarded::Applied(Response::Refused(refusal)),
            Err(error) => Forwarded::Failed(error.to_string()),
        }
    };
    let outcome = match forwarded {
        Forwarded::Applied(response) => Outcome::Applied(pack(&response).map_err(internal)?.into()),
        Forwarded::NotLeader => Outcome::NotLeader(true),
        Forwarded::Failed(why) => Outcome::Failed(why),
    };
    Ok(ProposeResponse {
        id: request.id,
        outcome: Some(outcome),
    })
}
