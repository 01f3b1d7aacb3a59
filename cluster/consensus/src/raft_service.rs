//! The gRPC service that handles Raft messages from other members.

use std::io;
use std::time::Duration;

use conclave_net::PeerIdentity;
use conclave_proto::consensus::raft_server::Raft as RaftService;
use conclave_proto::consensus::{
    AppendRequest, AppendResponse, AttendRequest, ConfirmLossRequest, ConfirmLossResponse, Frame, ProbeRequest,
    ProbeResponse,
};
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tonic::{Request as Rpc, Response as RpcResponse, Status, Streaming};

use crate::encoding::unpack;
use crate::guard::Refusal;
use crate::network::ProcessHeader;
use crate::offload::Offload;
use crate::server::{Service, frame, internal};
use crate::snapshot::{Snapshot, TempSnapshot};
use crate::types::{SnapshotMeta, Vote};
use crate::wire::{append_from_proto, log_id_from_proto, result_to_proto, vote_from_proto};

/// Maximum size of a snapshot that a node accepts.
const SNAPSHOT_BYTES_MAX: u64 = 4 << 30;
/// Number of received snapshot chunks that may be queued for the disk.
const CHUNK_QUEUE_CAPACITY: usize = 4;
/// Timeout for receiving the next snapshot chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        Self::unavailable(refusal.to_string())
    }
}

/// Returns the ID of the node whose certificate authenticated the request.
fn sender<T>(request: &Rpc<T>) -> Result<u64, Status> {
    match request.extensions().get::<PeerIdentity>() {
        Some(peer) => Ok(peer.node_id),
        None => Err(Status::permission_denied("the peer presented no certificate")),
    }
}

#[tonic::async_trait]
impl RaftService for Service {
    type AppendStreamStream = BoxStream<'static, Result<AppendResponse, Status>>;
    type AttendStream = BoxStream<'static, Result<Frame, Status>>;

    async fn append(&self, request: Rpc<AppendRequest>) -> Result<RpcResponse<AppendResponse>, Status> {
        let process = ProcessHeader::read(&request)?;
        let request = append_from_proto(request.into_inner()).map_err(internal)?;
        self.member.consensus.guard.check_append(&request, process)?;
        let result = self.member.raft.append_entries(request).await.map_err(internal)?;
        if result.is_ok() {
            self.member.leader_contact.record();
        }
        Ok(RpcResponse::new(result_to_proto(result)))
    }

    async fn append_stream(
        &self,
        request: Rpc<Streaming<AppendRequest>>,
    ) -> Result<RpcResponse<Self::AppendStreamStream>, Status> {
        let process = ProcessHeader::read(&request)?;
        let guard = self.member.consensus.guard.clone();
        guard.check_leader(sender(&request)?, process)?;
        // A transport or decoding error ends the stream. Requests read before the error still get responses.
        let requests = futures::stream::unfold(request.into_inner(), |mut requests| async {
            let next = requests.message().await.map_err(|status| status.to_string());
            match next.and_then(|next| {
                next.map(append_from_proto)
                    .transpose()
                    .map_err(|error| error.to_string())
            }) {
                Ok(next) => next.map(|next| (next, requests)),
                Err(error) => {
                    tracing::debug!(error, "an append stream was interrupted");
                    None
                }
            }
        });
        // A refused request ends the stream too. The leader receives the reason when it opens the next one.
        let requests = requests.take_while(move |next| std::future::ready(guard.check_append(next, process).is_ok()));
        let leader_contact = self.member.leader_contact.clone();
        let responses = self
            .member
            .raft
            .stream_append(requests)
            .map(move |result| match result {
                Ok(result) => {
                    if result.is_ok() {
                        leader_contact.record();
                    }
                    Ok(result_to_proto(result))
                }
                Err(fatal) => Err(internal(fatal)),
            });
        let shutdown = self.shutdown.clone();
        let stopped = async move { shutdown.requested().await };
        Ok(RpcResponse::new(responses.take_until(Box::pin(stopped)).boxed()))
    }

    async fn vote(&self, request: Rpc<Frame>) -> Result<RpcResponse<Frame>, Status> {
        let process = ProcessHeader::read(&request)?;
        let message = unpack(&request.into_inner().body).map_err(internal)?;
        let request = self.member.consensus.guard.accept_vote(message, process)?;
        frame(&self.member.raft.vote(request).await.map_err(internal)?)
    }

    async fn pre_vote(&self, request: Rpc<Frame>) -> Result<RpcResponse<Frame>, Status> {
        let process = ProcessHeader::read(&request)?;
        let message = unpack(&request.into_inner().body).map_err(internal)?;
        let request = self.member.consensus.guard.accept_vote(message, process)?;
        frame(&self.member.raft.pre_vote(request).await.map_err(internal)?)
    }

    async fn transfer_leader(&self, request: Rpc<Frame>) -> Result<RpcResponse<Frame>, Status> {
        let process = ProcessHeader::read(&request)?;
        self.member.consensus.guard.check_leader(sender(&request)?, process)?;
        let body = unpack(&request.into_inner().body).map_err(internal)?;
        frame(&self.member.raft.handle_transfer_leader(body).await.map_err(internal)?)
    }

    #[tracing::instrument(
        name = "receive_snapshot",
        skip_all,
        fields(vote = tracing::field::Empty, last_index = tracing::field::Empty)
    )]
    async fn install_snapshot(&self, request: Rpc<Streaming<Frame>>) -> Result<RpcResponse<Frame>, Status> {
        let process = ProcessHeader::read(&request)?;
        let mut frames = request.into_inner();
        let head = frames
            .message()
            .await?
            .ok_or_else(|| Status::invalid_argument("an empty snapshot stream"))?;
        let (vote, meta): (Vote, SnapshotMeta) = unpack(&head.body).map_err(internal)?;
        self.member.consensus.check_snapshot(vote, &meta, process).await?;
        let span = tracing::Span::current();
        span.record("vote", tracing::field::display(&vote));
        span.record("last_index", meta.last_log_id.map(|log_id| log_id.index));
        let snapshots = self.member.snapshots.clone();
        let temp_file = Offload::Threads
            .run("raft-receive", move || snapshots.new_temp_snapshot())
            .await
            .map_err(internal)?;
        let (chunks, queue) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
        let writing = Offload::Threads.run("raft-receive", move || write_chunks(temp_file, queue));
        let feeding = async move {
            loop {
                let next = tokio::time::timeout(CHUNK_TIMEOUT, frames.message())
                    .await
                    .map_err(|_| Status::deadline_exceeded("the snapshot stream has stalled"))??;
                let Some(chunk) = next else { return Ok::<(), Status>(()) };
                if chunks.send(chunk.body).await.is_err() {
                    // The writer has failed, and its result carries the error.
                    return Ok(());
                }
            }
        };
        let (fed, written) = futures::join!(feeding, writing);
        fed?;
        let (received_meta, snapshot) = written.map_err(internal)?;
        if received_meta != meta {
            return Err(Status::invalid_argument("the snapshot does not match its announcement"));
        }
        tracing::info!(bytes = snapshot.bytes(), "snapshot received");
        let installing = self
            .member
            .raft
            .install_full_snapshot(vote, Snapshot { meta, snapshot });
        frame(&installing.await.map_err(internal)?)
    }

    async fn probe(&self, request: Rpc<ProbeRequest>) -> Result<RpcResponse<ProbeResponse>, Status> {
        let node = sender(&request)?;
        let response = self.member.consensus.handle_probe(node, request.into_inner()).await?;
        Ok(RpcResponse::new(response))
    }

    async fn attend(&self, _: Rpc<AttendRequest>) -> Result<RpcResponse<Self::AttendStream>, Status> {
        let shutdown = self.shutdown.clone();
        let stopped = async move { shutdown.requested().await };
        Ok(RpcResponse::new(
            futures::stream::pending().take_until(Box::pin(stopped)).boxed(),
        ))
    }

    async fn confirm_loss(&self, request: Rpc<ConfirmLossRequest>) -> Result<RpcResponse<ConfirmLossResponse>, Status> {
        let request = request.into_inner();
        let leader = request
            .leader
            .ok_or_else(|| Status::invalid_argument("the request names no leader"))?;
        let outcome = self
            .member
            .watch
            .confirm_leader_exit(vote_from_proto(&leader), request.last.map(log_id_from_proto))
            .await;
        Ok(RpcResponse::new(ConfirmLossResponse {
            confirmed: outcome.is_ok(),
            reason: outcome.err().unwrap_or_default().to_owned(),
        }))
    }
}

/// Writes chunks until the channel closes, then verifies the file. An interrupted stream leaves an incomplete file,
/// which fails verification.
fn write_chunks(
    mut temp_file: TempSnapshot,
    mut chunks: mpsc::Receiver<bytes::Bytes>,
) -> io::Result<(SnapshotMeta, crate::snapshot::SnapshotFile)> {
    while let Some(chunk) = chunks.blocking_recv() {
        if temp_file.bytes() + chunk.len() as u64 > SNAPSHOT_BYTES_MAX {
            return Err(io::Error::other("the snapshot is larger than this node accepts"));
        }
        temp_file.write(&chunk)?;
    }
    temp_file.finish()
}
