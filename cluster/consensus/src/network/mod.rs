//! Sends Raft messages to the other members.
//!
//! Appends are pipelined over one stream per member ([`append`]), and heartbeats use a second stream ([`heartbeats`]).
//! Snapshots are streamed from their file in frames ([`snapshot`]).

mod append;
mod heartbeats;
mod process_header;
mod snapshot;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use conclave_net::PeerConnector;
use conclave_proto::consensus::Frame;
use conclave_proto::consensus::raft_client::RaftClient;
use futures::Stream;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{BasicNode, OptionalSend};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

pub(crate) use self::process_header::ProcessHeader;
use crate::encoding::{pack, unpack};
use crate::guard::Guard;
use crate::snapshot::{Snapshot, SnapshotFile};
use crate::timings::{DurationStats, Timings};
use crate::types::{Group, Vote};
use crate::vote_message::VoteMessage;
use crate::wire::{append_to_proto, result_from_proto};

/// Maximum gRPC message size. It exceeds the size of an append, which [`crate::log_store`] limits to about 1 MiB or a
/// single entry.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;

type MemberClient = RaftClient<InterceptedService<Channel, ProcessHeader>>;

/// Each traffic class has its own connection, so that a heartbeat never waits behind a large append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum TrafficClass {
    Log,
    Heartbeat,
    Snapshot,
    Rpc,
    Probe,
}

/// Key of the channel cache: member ID, address and traffic class.
type ChannelKey = (u64, String, TrafficClass);

/// Cache of gRPC channels to the other members.
#[derive(Clone)]
pub(crate) struct ChannelCache {
    connector: PeerConnector,
    cache: Arc<Mutex<HashMap<ChannelKey, Channel>>>,
}

impl ChannelCache {
    pub(crate) fn new(connector: PeerConnector) -> Self {
        Self {
            connector,
            cache: Arc::default(),
        }
    }

    /// Returns the cached channel, creating it if necessary. `address` is `host:port`.
    pub(crate) fn get(&self, node: u64, address: &str, class: TrafficClass) -> Result<Channel, conclave_net::NetError> {
        let mut cache = self.cache.lock();
        let key = (node, address.to_owned(), class);
        if let Some(channel) = cache.get(&key) {
            return Ok(channel.clone());
        }
        let malformed = || conclave_net::NetError::Connect {
            peer: address.into(),
            reason: "the address is not of the form host:port".into(),
        };
        let (host, port) = conclave_net::split_host_port(address).ok_or_else(malformed)?;
        let channel = self.connector.channel(node, host, port)?;
        cache.insert(key, channel.clone());
        Ok(channel)
    }
}

/// Creates openraft's network clients for the other members.
pub(crate) struct GrpcNetwork {
    pub(crate) channels: ChannelCache,
    pub(crate) guard: Guard,
    pub(crate) timings: Timings,
}

impl RaftNetworkFactory<Group> for GrpcNetwork {
    type Network = GrpcLink;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> GrpcLink {
        self.link(target, node, TrafficClass::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &BasicNode) -> GrpcLink {
        self.link(target, node, TrafficClass::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &BasicNode) -> GrpcLink {
        self.link(target, node, TrafficClass::Snapshot)
    }
}

impl GrpcNetwork {
    fn link(&self, target: u64, node: &BasicNode, class: TrafficClass) -> GrpcLink {
        let channel = self.channels.get(target, &node.addr, class);
        let client = channel.map(|channel| {
            RaftClient::with_interceptor(channel, ProcessHeader(self.guard.process))
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX)
        });
        let stats = match class {
            TrafficClass::Heartbeat => &self.timings.heartbeat,
            TrafficClass::Log | TrafficClass::Snapshot | TrafficClass::Rpc | TrafficClass::Probe => {
                &self.timings.append
            }
        };
        GrpcLink {
            target,
            client,
            class,
            heartbeats: None,
            guard: self.guard.clone(),
            stats: stats.clone(),
        }
    }
}

/// Client for one traffic class to one member.
pub(crate) struct GrpcLink {
    /// The member's ID.
    target: u64,
    client: Result<MemberClient, conclave_net::NetError>,
    class: TrafficClass,
    /// The heartbeat stream, while it is open.
    heartbeats: Option<heartbeats::HeartbeatStream>,
    guard: Guard,
    /// Latency statistics for this client's appends or heartbeats.
    stats: DurationStats,
}

fn unreachable(reason: impl ToString) -> Unreachable<Group> {
    Unreachable::from_string(reason)
}

impl GrpcLink {
    fn client(&mut self) -> Result<&mut MemberClient, Unreachable<Group>> {
        self.guard.check_receiver(self.target).map_err(unreachable)?;
        self.client.as_mut().map_err(|reason| unreachable(&*reason))
    }

    /// Sends `body` with `call` and decodes the response, within `timeout`. Every failure is reported as `Unreachable`,
    /// so that openraft backs off before it retries.
    async fn exchange<B, A, F, Fut>(&mut self, body: &B, timeout: Duration, call: F) -> Result<A, RPCError<Group>>
    where
        B: Serialize,
        A: DeserializeOwned,
        F: FnOnce(MemberClient, Frame) -> Fut,
        Fut: Future<Output = Result<tonic::Response<Frame>, tonic::Status>>,
    {
        let frame = Frame {
            body: pack(body).map_err(unreachable)?.into(),
        };
        let client = self.client()?.clone();
        let response = call_with_timeout(timeout, call(client, frame)).await?;
        Ok(unpack(&response.body).map_err(unreachable)?)
    }
}

/// Awaits the response to an RPC, with a timeout.
async fn call_with_timeout<A>(
    timeout: Duration,
    call: impl Future<Output = Result<tonic::Response<A>, tonic::Status>>,
) -> Result<A, Unreachable<Group>> {
    let response = tokio::time::timeout(timeout, call)
        .await
        .map_err(|_| unreachable(format!("timed out after {} ms", timeout.as_millis())))?
        .map_err(|status| unreachable(status.message()))?;
    Ok(response.into_inner())
}

impl RaftNetworkV2<Group> for GrpcLink {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Group>,
        option: RPCOption,
    ) -> Result<AppendResult<Group>, RPCError<Group>> {
        let request = append_to_proto(rpc).map_err(unreachable)?;
        let mut client = self.client()?.clone();
        let response = call_with_timeout(option.hard_ttl(), client.append(request)).await?;
        Ok(result_from_proto(response).map_err(unreachable)?)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Group>, RPCError<Group>>>, RPCError<Group>>>
    where
        S: Stream<Item = AppendEntriesRequest<Group>> + OptionalSend + Unpin + 'static,
    {
        let client = self.client().cloned();
        let stats = self.stats.clone();
        if self.class == TrafficClass::Heartbeat {
            let heartbeat_stream = &mut self.heartbeats;
            return Box::pin(async move { Ok(heartbeats::stream(heartbeat_stream, client?, input, stats)) });
        }
        Box::pin(async move { append::stream(client?, input, stats).await })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Group>,
        option: RPCOption,
    ) -> Result<VoteResponse<Group>, RPCError<Group>> {
        let message = VoteMessage::from(rpc);
        self.guard
            .check_vote(&message, self.guard.process)
            .map_err(unreachable)?;
        self.exchange(&message, option.hard_ttl(), |mut client, frame| async move {
            client.vote(frame).await
        })
        .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Group>,
        option: RPCOption,
    ) -> Result<VoteResponse<Group>, RPCError<Group>> {
        let message = VoteMessage::from(rpc);
        self.guard
            .check_vote(&message, self.guard.process)
            .map_err(unreachable)?;
        self.exchange(&message, option.hard_ttl(), |mut client, frame| async move {
            client.pre_vote(frame).await
        })
        .await
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Group>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Group>, RPCError<Group>> {
        self.exchange(&req, option.hard_ttl(), |mut client, frame| async move {
            client.transfer_leader(frame).await
        })
        .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Group>, StreamingError<Group>> {
        let client = self.client()?.clone();
        snapshot::send(self.target, client, vote, snapshot, cancel).await
    }
}
