//! The simulated network. It delays, drops, duplicates, partitions and holds back both openraft's messages and the
//! members' own RPCs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conclave_proto::consensus::{ProbeRequest, ProbeResponse};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{BasicNode, EntryPayload, OptionalSend};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::world::{CLONE_OFFSET, Origin, World, chance, count, random_below, random_millis, trace};
use crate::encoding::EncodedProposal;
use crate::guard::Guard;
use crate::member::Member;
use crate::peers::{Peer, Peers};
use crate::rpc::{PeerError, ProposeOutcome};
use crate::snapshot::{Snapshot, SnapshotFile};
use crate::types::{Group, LogId, Vote};
use crate::vote_message::VoteMessage;

/// RPC timeouts, with the same values as in production.
const CALL_TIMEOUT: Duration = Duration::from_millis(1500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const CHUNK_BYTES: usize = 2048;

fn unreachable(reason: impl ToString) -> Unreachable<Group> {
    Unreachable::from_string(reason)
}

/// The description of a simulated failure.
type SimError = String;

fn peer_error(error: SimError) -> PeerError {
    PeerError::Status(tonic::Status::unavailable(error))
}

fn payload_bytes(request: &AppendEntriesRequest<Group>) -> usize {
    let sizes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    sizes.sum()
}

impl World {
    /// Returns whether a message of this size passes between two nodes.
    fn passes(&self, from: Origin, to: u64, bytes: usize) -> bool {
        let limit = |node: u64| self.conditions(|conditions| conditions.max_message_bytes.get(&node).copied());
        let fits = [from.node, to]
            .into_iter()
            .filter_map(limit)
            .all(|limit| bytes <= limit);
        if !fits {
            count("large message lost");
        }
        fits
    }

    /// Simulates the delivery of one message. If the link is partitioned, the future never completes, so the sender
    /// gets no error.
    pub(super) async fn deliver(&self, from: Origin, to: u64, kind: &'static str) -> Result<(), SimError> {
        let (loss, max_delay_ms) = self.conditions(|conditions| (conditions.loss_permille, conditions.delay_ms_max));
        let delay_limit_ms = if chance(20) { max_delay_ms * 5 } else { max_delay_ms };
        let latency = self.conditions(|conditions| conditions.latency);
        tokio::time::sleep(latency + Duration::from_millis(random_below(delay_limit_ms + 1))).await;
        while self.conditions(|conditions| conditions.held.contains(&from.node) || conditions.held.contains(&to)) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        if self.is_cut(from.node, to) || !self.is_current(from) {
            return std::future::pending().await;
        }
        if chance(loss) {
            return Err("lost".into());
        }
        trace(&(self.elapsed().as_millis(), from, to, kind));
        Ok(())
    }

    /// Like [`Self::deliver`], for a message to the port on which a node listens.
    async fn deliver_request(&self, from: Origin, to: u64, kind: &'static str) -> Result<(), SimError> {
        if self.is_port_blocked(to) {
            return std::future::pending().await;
        }
        self.deliver(from, to, kind).await
    }

    /// Simulates a request and its response.
    async fn call<T, F, Fut>(&self, from: Origin, to: u64, kind: &'static str, work: F) -> Result<T, SimError>
    where
        T: Send + 'static,
        F: Fn(Member) -> Fut,
        Fut: Future<Output = Result<T, SimError>> + Send + 'static,
    {
        let to = self.machine_at(to);
        self.deliver_request(from, to, kind).await?;
        let Some((member, receiver)) = self.target(to) else {
            return Err("refused".into());
        };
        if chance(self.conditions(|conditions| conditions.duplicate_permille)) {
            let duplicate = work(member.clone());
            tokio::spawn(async move {
                tokio::time::sleep(random_millis(0, 300)).await;
                // The response to the duplicate is discarded.
                let _receiver_dropped = duplicate.await;
            });
        }
        let response = work(member).await?;
        if !self.is_current(receiver) {
            return Err("reset".into());
        }
        self.deliver(receiver, from.node, kind).await?;
        Ok(response)
    }
}

#[derive(Clone)]
pub(super) struct SimNetwork {
    pub(super) world: World,
    pub(super) me: Origin,
    pub(super) guard: Guard,
}

impl RaftNetworkFactory<Group> for SimNetwork {
    type Network = SimLink;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> SimLink {
        SimLink {
            network: self.clone(),
            target,
        }
    }
}

pub(super) struct SimLink {
    network: SimNetwork,
    target: u64,
}

impl SimLink {
    async fn call<T, F, Fut>(&self, kind: &'static str, option: &RPCOption, work: F) -> Result<T, RPCError<Group>>
    where
        T: Send + 'static,
        F: Fn(Member) -> Fut,
        Fut: Future<Output = Result<T, SimError>> + Send + 'static,
    {
        let SimNetwork { world, me, .. } = &self.network;
        let response = tokio::time::timeout(option.hard_ttl(), world.call(*me, self.target, kind, work)).await;
        Ok(response
            .map_err(|_| unreachable("no answer in time"))?
            .map_err(unreachable)?)
    }
}

impl RaftNetworkV2<Group> for SimLink {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Group>,
        option: RPCOption,
    ) -> Result<AppendResult<Group>, RPCError<Group>> {
        let process = self.network.guard.process;
        self.call("append", &option, |member| {
            let rpc = rpc.clone();
            async move {
                member
                    .consensus
                    .guard
                    .check_append(&rpc, process)
                    .map_err(|refusal| refusal.to_string())?;
                let response = member
                    .raft
                    .append_entries(rpc)
                    .await
                    .map_err(|error| error.to_string())?;
                if response.is_ok() {
                    member.leader_contact.record();
                }
                Ok(response)
            }
        })
        .await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Group>, RPCError<Group>>>, RPCError<Group>>>
    where
        S: Stream<Item = AppendEntriesRequest<Group>> + OptionalSend + Unpin + 'static,
    {
        let world = self.network.world.clone();
        let me = self.network.me;
        let to = world.machine_at(self.target);
        let process = self.network.guard.process;
        Box::pin(async move {
            let opening = tokio::time::timeout(CALL_TIMEOUT, world.deliver_request(me, to, "open")).await;
            opening.map_err(|_| unreachable("not opened"))?.map_err(unreachable)?;
            let (member, receiver) = world.target(to).ok_or_else(|| unreachable("refused"))?;
            let guard = member.consensus.guard.clone();
            let checked = guard.check_leader(me.node % CLONE_OFFSET, process);
            checked.map_err(unreachable)?;
            let (requests, arriving) = mpsc::channel(64);
            let sent = Arc::new(AtomicU64::new(0));
            let counter = Arc::clone(&sent);
            let sender_world = world.clone();
            let (open, closed) = oneshot::channel::<()>();
            let mut input = input.take_until(closed);
            // Requests are delivered in order, as on a real connection. A lost request breaks the connection.
            tokio::spawn(async move {
                while let Some(request) = input.next().await {
                    counter.fetch_add(1, Ordering::SeqCst);
                    if !sender_world.passes(me, to, payload_bytes(&request)) {
                        return tokio::time::sleep(RESPONSE_TIMEOUT * 2).await;
                    }
                    if sender_world.deliver_request(me, to, "stream").await.is_err()
                        || !sender_world.is_current(receiver)
                    {
                        return;
                    }
                    if guard.check_append(&request, process).is_err() || requests.send(request).await.is_err() {
                        return;
                    }
                }
            });
            let responses = member.raft.stream_append(ReceiverStream::new(arriving)).boxed();
            let state = Some((responses, 0_u64, open));
            let leader_contact = member.leader_contact.clone();
            let stream = futures::stream::unfold(state, move |state| {
                let world = world.clone();
                let sent = Arc::clone(&sent);
                let leader_contact = leader_contact.clone();
                async move {
                    let (mut responses, response_count, open) = state?;
                    let response = loop {
                        let waiting = sent.load(Ordering::SeqCst) > response_count;
                        match tokio::time::timeout(RESPONSE_TIMEOUT, responses.next()).await {
                            Ok(_) if !world.is_current(receiver) => break Err("reset".to_owned()),
                            // If a response or the end of the stream never arrives, the connection fails, because its
                            // keepalive probes would fail too.
                            Ok(response) => {
                                let deliver = tokio::time::timeout(
                                    RESPONSE_TIMEOUT,
                                    world.deliver(receiver, me.node, "streamed"),
                                );
                                break deliver
                                    .await
                                    .unwrap_or_else(|_| Err("lost".to_owned()))
                                    .map(|()| response);
                            }
                            Err(_) if waiting => break Err("no answer in time".to_owned()),
                            Err(_) if !world.is_current(receiver) => break Err("reset".to_owned()),
                            // No request is in flight, so the timeout is not an error.
                            Err(_) => {}
                        }
                    };
                    match response {
                        Ok(Some(Ok(result))) => {
                            let is_success = result.is_ok();
                            if is_success {
                                leader_contact.record();
                            }
                            Some((Ok(result), is_success.then_some((responses, response_count + 1, open))))
                        }
                        Ok(Some(Err(fatal))) => Some((Err(unreachable(fatal).into()), None)),
                        Ok(None) => None,
                        Err(reason) => Some((Err(unreachable(reason).into()), None)),
                    }
                }
            });
            Ok(stream.boxed())
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Group>,
        option: RPCOption,
    ) -> Result<VoteResponse<Group>, RPCError<Group>> {
        let message = VoteMessage::from(rpc);
        self.network
            .guard
            .check_vote(&message, self.network.guard.process)
            .map_err(unreachable)?;
        let process = self.network.guard.process;
        self.call("vote", &option, |member| async move {
            let accepted = member.consensus.guard.accept_vote(message, process);
            let request = accepted.map_err(|refusal| refusal.to_string())?;
            member.raft.vote(request).await.map_err(|error| error.to_string())
        })
        .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Group>,
        option: RPCOption,
    ) -> Result<VoteResponse<Group>, RPCError<Group>> {
        let message = VoteMessage::from(rpc);
        self.network
            .guard
            .check_vote(&message, self.network.guard.process)
            .map_err(unreachable)?;
        let process = self.network.guard.process;
        self.call("pre-vote", &option, |member| async move {
            let accepted = member.consensus.guard.accept_vote(message, process);
            let request = accepted.map_err(|refusal| refusal.to_string())?;
            member.raft.pre_vote(request).await.map_err(|error| error.to_string())
        })
        .await
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Group>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Group>, RPCError<Group>> {
        let process = self.network.guard.process;
        self.call("transfer", &option, |member| {
            let req = req.clone();
            async move {
                let leader = req.from_leader().leader_id.voted_for;
                member
                    .consensus
                    .guard
                    .check_leader(leader, process)
                    .map_err(|refusal| refusal.to_string())?;
                let handled = member.raft.handle_transfer_leader(req).await;
                handled.map_err(|error| error.to_string())
            }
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
        let SimNetwork { world, me, .. } = self.network.clone();
        let to = world.machine_at(self.target);
        let process = self.network.guard.process;
        let sending = async move {
            world.deliver_request(me, to, "snapshot").await?;
            let (member, receiver) = world.target(to).ok_or("refused")?;
            let checked = member.consensus.check_snapshot(vote, &snapshot.meta, process).await;
            checked.map_err(|refusal| refusal.to_string())?;
            let mut temp_file = member
                .snapshots
                .new_temp_snapshot()
                .map_err(|error| error.to_string())?;
            let mut offset = 0;
            loop {
                let chunk = snapshot.snapshot.chunk(offset, CHUNK_BYTES);
                let chunk = chunk.map_err(|error| error.to_string())?;
                if chunk.is_empty() {
                    break;
                }
                if !world.passes(me, to, chunk.len()) {
                    return std::future::pending().await;
                }
                world.deliver_request(me, to, "piece").await?;
                if !world.is_current(receiver) {
                    return Err("reset".to_owned());
                }
                temp_file.write(&chunk).map_err(|error| error.to_string())?;
                offset += chunk.len() as u64;
            }
            let (meta, file) = temp_file.finish().map_err(|error| error.to_string())?;
            let snapshot = Snapshot { meta, snapshot: file };
            let installed = member.raft.install_full_snapshot(vote, snapshot).await;
            let response = installed.map_err(|error| error.to_string())?;
            count("snapshot installed");
            world.deliver(receiver, me.node, "snapshot").await?;
            Ok(response)
        };
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            response = tokio::time::timeout(Duration::from_secs(10), sending) => {
                Ok(response.map_err(|_| unreachable("the snapshot is not taken"))?.map_err(unreachable)?)
            }
        }
    }
}

#[async_trait::async_trait]
impl Peers for SimNetwork {
    fn channel(&self, _: &Peer) -> Result<Channel, PeerError> {
        Err(peer_error("there are no channels in a simulation".into()))
    }

    async fn forward(&self, leader: &Peer, proposal: &EncodedProposal) -> Result<ProposeOutcome, PeerError> {
        if !self.world.passes(self.me, leader.id, proposal.0.len()) {
            tokio::time::sleep(CALL_TIMEOUT * 2).await;
            return Err(PeerError::ResponseTimeout);
        }
        let work = |member: Member| {
            let proposal = proposal.clone();
            async move { Ok(member.consensus.propose_as_leader(proposal).await) }
        };
        let response =
            tokio::time::timeout(CALL_TIMEOUT * 2, self.world.call(self.me, leader.id, "forward", work)).await;
        response.map_err(|_| PeerError::ResponseTimeout)?.map_err(peer_error)
    }

    async fn read_index(&self, leader: &Peer) -> Result<u64, PeerError> {
        let work = |member: Member| async move {
            let reading = member.raft.get_read_linearizer(openraft::ReadPolicy::ReadIndex).await;
            Ok(reading.map_err(|error| error.to_string())?.read_log_id().index())
        };
        let response =
            tokio::time::timeout(CALL_TIMEOUT, self.world.call(self.me, leader.id, "read index", work)).await;
        response.map_err(|_| PeerError::ResponseTimeout)?.map_err(peer_error)
    }

    async fn probe(&self, peer: &Peer, request: ProbeRequest) -> Result<ProbeResponse, PeerError> {
        if !self.world.passes(self.me, peer.id, request.padding.len()) {
            tokio::time::sleep(CALL_TIMEOUT).await;
            return Err(PeerError::ResponseTimeout);
        }
        let sender = self.me.node % CLONE_OFFSET;
        let work = |member: Member| {
            let request = request.clone();
            async move {
                let response = member.consensus.handle_probe(sender, request).await;
                response.map_err(|refusal| refusal.to_string())
            }
        };
        let response = tokio::time::timeout(CALL_TIMEOUT, self.world.call(self.me, peer.id, "position", work)).await;
        response.map_err(|_| PeerError::ResponseTimeout)?.map_err(peer_error)
    }

    async fn wait_for_disconnect(&self, peer: &Peer) {
        let Some((_, receiver)) = self.world.target(peer.id) else {
            return;
        };
        if self.world.deliver(self.me, peer.id, "attend").await.is_err() {
            return;
        }
        while self.world.is_current(receiver) || self.world.is_cut(peer.id, self.me.node) {
            if self.world.is_port_blocked(peer.id) {
                // The connection's keepalive probes time out.
                return tokio::time::sleep(RESPONSE_TIMEOUT).await;
            }
            tokio::time::sleep(Duration::from_millis(7)).await;
        }
    }

    async fn has_exited(&self, peer: &Peer) -> bool {
        let exchange = async {
            self.world.deliver_request(self.me, peer.id, "probe").await.ok()?;
            // The peer's machine responds even if the process has exited, unless the return link is partitioned.
            if self.world.is_cut(peer.id, self.me.node) {
                return None;
            }
            Some(self.world.target(peer.id).is_none())
        };
        let response = tokio::time::timeout(Duration::from_millis(100), exchange).await;
        response.ok().flatten().unwrap_or(false)
    }

    async fn confirm_leader_exit(&self, peer: &Peer, leader: Vote, last: Option<LogId>) -> Result<(), PeerError> {
        let work = |member: Member| async move {
            member
                .watch
                .confirm_leader_exit(leader, last)
                .await
                .map_err(str::to_owned)
        };
        let response =
            tokio::time::timeout(CALL_TIMEOUT, self.world.call(self.me, peer.id, "confirm loss", work)).await;
        response.map_err(|_| PeerError::ResponseTimeout)?.map_err(peer_error)
    }
}
