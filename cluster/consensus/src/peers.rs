//! RPCs to other members, apart from Raft's own messages. They go over gRPC, or over the simulated network in tests.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use conclave_proto::consensus::membership_client::MembershipClient;
use conclave_proto::consensus::raft_client::RaftClient;
use conclave_proto::consensus::{AttendRequest, ConfirmLossRequest, ProbeRequest, ProbeResponse, ReadIndexRequest};
use conclave_runtime::{FailureTimeout, Tasks};
use parking_lot::Mutex;
use tonic::transport::Channel;

use crate::encoding::EncodedProposal;
use crate::network::{ChannelCache, TrafficClass};
use crate::proposal_stream::ProposalStream;
use crate::rpc::{CALL_TIMEOUT, PeerError, ProposeOutcome};
use crate::types::{LogId, Vote};
use crate::wire::{log_id_to_proto, vote_to_proto};

/// A member's ID and its `host:port` address.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Peer {
    pub(crate) id: u64,
    pub(crate) address: String,
}

#[async_trait::async_trait]
pub(crate) trait Peers: Send + Sync + 'static {
    /// Returns a channel for calling the peer's other services.
    fn channel(&self, peer: &Peer) -> Result<Channel, PeerError>;
    /// Forwards a proposal to the leader.
    async fn forward(&self, leader: &Peer, proposal: &EncodedProposal) -> Result<ProposeOutcome, PeerError>;
    /// Fetches from the leader the log index that a linearizable read must wait for.
    async fn read_index(&self, leader: &Peer) -> Result<u64, PeerError>;
    /// Fetches the peer's position, over a connection that carries only probes.
    async fn probe(&self, peer: &Peer, request: ProbeRequest) -> Result<ProbeResponse, PeerError>;
    /// Opens an idle stream to the peer. Returns when the stream closes or cannot be opened.
    async fn wait_for_disconnect(&self, peer: &Peer);
    /// Returns whether the peer's machine refuses connections to the peer's port. A timeout returns `false`.
    async fn has_exited(&self, peer: &Peer) -> bool;
    /// Requests confirmation from `peer` that the leader with vote `leader` has exited, and that `peer` would vote for
    /// a log that ends at `last`.
    async fn confirm_leader_exit(&self, peer: &Peer, leader: Vote, last: Option<LogId>) -> Result<(), PeerError>;
}

/// Timeout for a connection probe. A reachable machine refuses a connection sooner than this.
const PROBE_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(100);
/// Timeout for one attempt to forward a proposal. It is longer than a slow disk write and shorter than the caller's
/// overall timeout.
const FORWARD_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(3);

/// The gRPC implementation of [`Peers`].
pub(crate) struct GrpcPeers {
    channels: ChannelCache,
    proposal_streams: Mutex<HashMap<Peer, ProposalStream>>,
    tasks: Tasks,
}

impl GrpcPeers {
    pub(crate) fn new(channels: ChannelCache, tasks: &Tasks) -> Self {
        Self {
            channels,
            proposal_streams: Mutex::default(),
            tasks: tasks.clone(),
        }
    }

    fn proposal_stream(&self, peer: &Peer) -> Result<ProposalStream, PeerError> {
        let mut proposal_streams = self.proposal_streams.lock();
        if let Some(proposal_stream) = proposal_streams.get(peer) {
            return Ok(proposal_stream.clone());
        }
        let proposal_stream = ProposalStream::new(self.channel(peer)?, &self.tasks);
        proposal_streams.insert(peer.clone(), proposal_stream.clone());
        Ok(proposal_stream)
    }
}

/// Sends a probe with this build's version.
pub(crate) async fn send_probe(channel: Channel, request: ProbeRequest) -> Result<ProbeResponse, PeerError> {
    let request = ProbeRequest {
        max_cluster_version: conclave_types::CLUSTER_VERSION,
        ..request
    };
    let mut client = RaftClient::new(channel);
    let response = tokio::time::timeout(CALL_TIMEOUT.get(), client.probe(request)).await;
    Ok(response.map_err(|_| PeerError::ResponseTimeout)??.into_inner())
}

#[async_trait::async_trait]
impl Peers for GrpcPeers {
    fn channel(&self, peer: &Peer) -> Result<Channel, PeerError> {
        let channel = self.channels.get(peer.id, &peer.address, TrafficClass::Rpc);
        channel.map_err(|error| PeerError::Channel(Arc::new(error)))
    }

    async fn forward(&self, leader: &Peer, proposal: &EncodedProposal) -> Result<ProposeOutcome, PeerError> {
        self.proposal_stream(leader)?
            .propose(proposal, true, FORWARD_TIMEOUT.get())
            .await
    }

    async fn read_index(&self, leader: &Peer) -> Result<u64, PeerError> {
        let mut client = MembershipClient::new(self.channel(leader)?);
        let response = tokio::time::timeout(CALL_TIMEOUT.get(), client.read_index(ReadIndexRequest {}))
            .await
            .map_err(|_| PeerError::ReadIndexTimeout)??;
        Ok(response.into_inner().index)
    }

    async fn probe(&self, peer: &Peer, request: ProbeRequest) -> Result<ProbeResponse, PeerError> {
        let channel = self.channels.get(peer.id, &peer.address, TrafficClass::Probe);
        send_probe(channel.map_err(|error| PeerError::Channel(Arc::new(error)))?, request).await
    }

    async fn wait_for_disconnect(&self, peer: &Peer) {
        let Ok(channel) = self.channel(peer) else { return };
        let mut client = RaftClient::new(channel);
        let opened = tokio::time::timeout(CALL_TIMEOUT.get(), client.attend(AttendRequest {})).await;
        if let Ok(Ok(stream)) = opened {
            let mut stream = stream.into_inner();
            // HTTP/2 keepalive pings close the stream if the peer disappears without closing it.
            while let Ok(Some(_)) = stream.message().await {}
        }
    }

    async fn has_exited(&self, peer: &Peer) -> bool {
        let Some((host, port)) = conclave_net::split_host_port(&peer.address) else {
            return false;
        };
        let probe = tokio::time::timeout(PROBE_TIMEOUT.get(), conclave_net::dial(host, port)).await;
        matches!(probe, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
    }

    async fn confirm_leader_exit(&self, peer: &Peer, leader: Vote, last: Option<LogId>) -> Result<(), PeerError> {
        let mut client = RaftClient::new(self.channel(peer)?);
        let request = ConfirmLossRequest {
            leader: Some(vote_to_proto(&leader)),
            last: last.map(log_id_to_proto),
        };
        let response = tokio::time::timeout(CALL_TIMEOUT.get(), client.confirm_loss(request))
            .await
            .map_err(|_| PeerError::ResponseTimeout)??
            .into_inner();
        if response.confirmed {
            Ok(())
        } else {
            Err(PeerError::NotConfirmed(response.reason))
        }
    }
}
