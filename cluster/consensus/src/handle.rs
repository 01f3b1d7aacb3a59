//! The handles through which other code proposes commands and reads the replicated state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conclave_cluster_state::{
    ClusterState, Command, Interest, NodeId, Origin, Proposal, Rejection, RequestId, Response,
};
use conclave_net::{JoinSecret, NodeIdentity, PeerConnector};
use conclave_proto::consensus::ReportRequest;
use conclave_proto::consensus::membership_client::MembershipClient;
use conclave_runtime::{Backoff, FailureTimeout, Tasks, clock};
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ReadPolicy, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::ConsensusError;
use crate::encoding::EncodedProposal;
use crate::group_commit::GroupCommit;
use crate::guard::{Guard, Participation, Refusal};
use crate::leader_contact::LastLeaderContact;
use crate::leader_watch::UnreachableLeader;
use crate::lost_entries::KeptLogs;
use crate::peers::{Peer, Peers};
use crate::proposal_stream::ProposalStream;
use crate::rpc::{CALL_TIMEOUT, ProposeOutcome};
use crate::state_machine::Raft;
use crate::subscriptions::Subscriptions;
use crate::timings::Timings;
use crate::types::ServerMetrics;

/// How long a proposal is retried before it fails with an unknown outcome.
pub(crate) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one attempt. It is longer than a slow disk write and shorter than the caller's overall timeout.
const ATTEMPT_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(3);

/// Maximum lag, in entries, of a leadership transfer target. A voter this close catches up before it starts its
/// election.
const MAX_TRANSFER_LAG: u64 = 1000;
/// How long a leadership transfer waits for the target to catch up.
const CATCH_UP_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);
/// How long a leadership transfer waits for the target to be elected. If it is not, the normal election timeout elects
/// a leader.
const TRANSFER_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(1);
/// How long a failed read waits for a new leader before it returns the error.
const NEW_LEADER_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(500);

/// This node's view of the Raft leadership.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// Whether this node is the leader and has applied everything that earlier leaders committed.
    pub is_leader: bool,
    /// Whether this node is in contact with a quorum. A leader needs recent acknowledgements from a majority, and a
    /// follower needs a recent message from the leader.
    pub has_quorum: bool,
}

/// Callback that returns this node's health report from memory.
pub type ReportSource = Arc<dyn Fn() -> serde_json::Value + Send + Sync>;

/// Callback that generates the request ID and timestamp of a proposal.
pub(crate) type StampSource = Arc<dyn Fn() -> (RequestId, jiff::Timestamp) + Send + Sync>;

/// Handle to this node's member of the Raft group. Cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    pub(crate) raft: Raft,
    pub(crate) group_commit: GroupCommit,
    pub(crate) me: NodeId,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) peers: Arc<dyn Peers>,
    pub(crate) guard: Guard,
    pub(crate) kept_logs: KeptLogs,
    pub(crate) unreachable_leader: UnreachableLeader,
    /// The term in which this node last began to transfer its leadership.
    pub(crate) last_transfer: Arc<AtomicU64>,
    pub(crate) stamp_source: StampSource,
    pub(crate) report: ReportSource,
    pub(crate) leader_contact: LastLeaderContact,
    pub(crate) timings: Timings,
}

impl Consensus {
    /// Commits a command from any node. The command is forwarded to the leader and retried with the same request ID for
    /// up to 10 s.
    ///
    /// On the leader, the change is visible in [`Self::state`] when this method returns. On other nodes it becomes
    /// visible within one round trip.
    ///
    /// # Errors
    /// [`ConsensusError::Rejected`] if the command needs a newer cluster version or the state machine rejected it, and
    /// [`ConsensusError::Unavailable`] if there is no leader.
    pub async fn propose(&self, command: Command) -> Result<Response, ConsensusError> {
        self.propose_within(command, PROPOSE_TIMEOUT).await
    }

    /// Commits a command like [`Self::propose`], but with a custom timeout, for callers whose own clients time out
    /// sooner.
    ///
    /// # Errors
    /// The same as [`Self::propose`].
    pub async fn propose_within(&self, command: Command, timeout: Duration) -> Result<Response, ConsensusError> {
        self.propose_stamped(command, None, timeout).await
    }

    /// Commits a command only if it is applied in `term`. Use it for decisions that this node made from its
    /// observations as the leader of that term.
    ///
    /// # Errors
    /// The same as [`Self::propose`], and [`conclave_cluster_state::Rejection::OtherTerm`] if a new term has started.
    pub async fn propose_in_term(
        &self,
        term: u64,
        command: Command,
        timeout: Duration,
    ) -> Result<Response, ConsensusError> {
        self.propose_stamped(command, Some(term), timeout).await
    }

    async fn propose_stamped(
        &self,
        command: Command,
        only_in_term: Option<u64>,
        timeout: Duration,
    ) -> Result<Response, ConsensusError> {
        let (request, at) = (self.stamp_source)();
        let proposal = Proposal {
            after: self.applied(),
            only_in_term,
            ..Proposal::new(request, at, command)
        };
        self.propose_with_retry(&proposal, timeout).await
    }

    /// Returns the time since this node last received a message from a leader, or `None` if it never has.
    #[must_use]
    pub fn since_leader_contact(&self) -> Option<Duration> {
        self.leader_contact.elapsed()
    }

    /// Returns whether this node's requests to its leader keep failing, even if the leader's heartbeats arrive.
    pub fn is_leader_unreachable(&self) -> bool {
        self.unreachable_leader.get().is_some()
    }

    /// Returns whether this process takes part in Raft. After a start, it first compares itself with the other voters.
    pub fn is_admitted(&self) -> bool {
        self.guard.is_admitted()
    }

    /// Returns whether the other nodes have found another machine with this node's identity at its address.
    pub fn is_duplicate(&self) -> bool {
        self.guard.participation() == Participation::Duplicate
    }

    /// Returns the nodes with which this node cannot exchange full-size packets, although it can with a majority.
    pub fn unreachable_peers(&self) -> BTreeSet<NodeId> {
        self.guard.unreachable_peers().into_iter().map(NodeId).collect()
    }

    /// Returns the running members that do not count, because their release is too old.
    pub fn older_members(&self) -> BTreeSet<NodeId> {
        self.guard.older_members().into_iter().map(NodeId).collect()
    }

    /// Returns the names of the directories in `data_dir` that keep committed entries which the cluster has lost.
    pub fn lost_entry_dirs(&self) -> Vec<String> {
        self.kept_logs.names()
    }

    /// Returns whether this node gave up the leadership of `term` on purpose.
    pub fn has_transferred_leadership(&self, term: u64) -> bool {
        self.last_transfer.load(Ordering::Relaxed) == term
    }

    /// Returns the error that stopped Raft on this node, if there was one.
    pub fn fatal_error(&self) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.running_state.as_ref().err().map(ToString::to_string)
    }

    /// Returns the index of the last entry that this node has applied.
    pub(crate) fn applied(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.last_applied.map(|applied| applied.index)
    }

    pub(crate) async fn propose_request(&self, proposal: &Proposal) -> Result<Response, ConsensusError> {
        self.propose_with_retry(proposal, PROPOSE_TIMEOUT).await
    }

    /// Every proposal passes through this method on the node where it starts.
    async fn propose_with_retry(&self, proposal: &Proposal, timeout: Duration) -> Result<Response, ConsensusError> {
        self.latest_state().check_command_version(&proposal.command)?;
        let proposal = &encode_proposal(proposal)?;
        let deadline = Instant::now() + timeout;
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(100));
        // The jitter is a hash of the proposal, so that concurrent proposers do not retry in lockstep.
        let jitter = f64::from(crc32fast::hash(&proposal.0)) / f64::from(u32::MAX);
        let mut last_error = "no leader is known".to_owned();
        let mut server_metrics = self.raft.server_metrics();
        while Instant::now() < deadline {
            let leader = server_metrics.borrow_and_update().current_leader;
            // A leader change triggers an immediate retry, because the old leader may be frozen or may have stepped
            // down with the proposal in its log. A request is applied only once, regardless of how many nodes receive
            // it.
            let attempt = tokio::time::timeout_at(deadline, self.try_propose(leader.map(NodeId), proposal));
            let outcome = tokio::select! {
                biased;
                outcome = attempt => outcome.unwrap_or_else(|_| {
                    ProposeOutcome::Failed(format!("not committed within {} ms", timeout.as_millis()))
                }),
                () = wait_for_new_leader(&mut server_metrics, leader) => continue,
            };
            match outcome {
                ProposeOutcome::Applied(Response::Refused(late @ Rejection::TooLate)) => {
                    return Err(ConsensusError::Unavailable(late.to_string()));
                }
                ProposeOutcome::Applied(Response::Refused(rejection)) => return Err(rejection.into()),
                ProposeOutcome::Applied(response) => return Ok(response),
                ProposeOutcome::NotLeader => {}
                ProposeOutcome::Failed(reason) => last_error = reason,
            }
            let wait = backoff.next_delay_with(jitter);
            let _elected_or_waited = tokio::time::timeout(wait, wait_for_new_leader(&mut server_metrics, leader)).await;
        }
        Err(ConsensusError::Unavailable(last_error))
    }

    /// Makes one attempt to commit a proposal through the given leader.
    pub(crate) async fn try_propose(&self, leader: Option<NodeId>, proposal: &EncodedProposal) -> ProposeOutcome {
        if !self.is_admitted() {
            return ProposeOutcome::Failed(Refusal::NotAdmitted.to_string());
        }
        match leader {
            None => ProposeOutcome::NotLeader,
            Some(leader) if leader == self.me => self.propose_as_leader(proposal.clone()).await,
            Some(leader) => self.forward(leader, proposal).await,
        }
    }

    /// Commits a proposal on this node, which must be the leader.
    pub(crate) async fn propose_as_leader(&self, proposal: EncodedProposal) -> ProposeOutcome {
        tokio::time::timeout(ATTEMPT_TIMEOUT.get(), self.group_commit.propose(proposal))
            .await
            .unwrap_or_else(|_| {
                ProposeOutcome::Failed(format!("not committed within {} ms", ATTEMPT_TIMEOUT.get().as_millis()))
            })
    }

    async fn forward(&self, leader: NodeId, proposal: &EncodedProposal) -> ProposeOutcome {
        let leader = match self.peer(leader) {
            Ok(leader) => leader,
            Err(error) => return ProposeOutcome::Failed(error.to_string()),
        };
        let forwarded = self.peers.forward(&leader, proposal).await;
        forwarded.unwrap_or_else(|error| ProposeOutcome::Failed(error.to_string()))
    }

    /// Returns the latest applied state.
    pub fn latest_state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.subscriptions.get(Interest::Cluster).borrow())
    }

    /// Returns a watch channel with the latest applied state. Changes of files and of the Consul state do not wake it.
    pub fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.subscribe(Interest::Cluster)
    }

    /// Returns a watch channel with the latest applied state, which wakes for the changes of `interest`.
    pub fn subscribe(&self, interest: Interest) -> watch::Receiver<Arc<ClusterState>> {
        self.subscriptions.get(interest).clone()
    }

    /// Returns a watch channel with this node's view of the leadership.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Performs a linearizable read: the returned state includes every proposal acknowledged before the call
    /// (ReadIndex; Raft dissertation, section 6.4).
    ///
    /// # Errors
    /// [`ConsensusError::Unavailable`] if no majority is reachable.
    pub async fn linearizable(&self) -> Result<Arc<ClusterState>, ConsensusError> {
        if !self.is_admitted() {
            let admitted = tokio::time::timeout(NEW_LEADER_TIMEOUT.get(), self.guard.wait_until_admitted()).await;
            admitted.map_err(|_| ConsensusError::Unavailable(Refusal::NotAdmitted.to_string()))?;
        }
        let mut server_metrics = self.raft.server_metrics();
        // `self.leadership` lags slightly behind Raft's own metrics, so the metrics are the fallback. A caller that has
        // just proposed must find the leader.
        let published = self.leadership.borrow().leader;
        let raft_leader = server_metrics.borrow_and_update().current_leader;
        let first_leader = published.or(raft_leader.map(NodeId));
        let failure = match self.read_through_leader(first_leader).await {
            Ok(state) => return Ok(state),
            Err(failure) => failure,
        };
        // A leader that has just transferred its leadership rejects the read, and this node learns of the new leader
        // shortly afterwards.
        let elected = wait_for_new_leader(&mut server_metrics, first_leader.map(|leader| leader.0));
        if tokio::time::timeout(NEW_LEADER_TIMEOUT.get(), elected).await.is_err() {
            return Err(failure);
        }
        let successor = server_metrics.borrow_watched().current_leader;
        self.read_through_leader(successor.map(NodeId)).await
    }

    /// Makes one attempt at a linearizable read through the given leader.
    async fn read_through_leader(&self, leader: Option<NodeId>) -> Result<Arc<ClusterState>, ConsensusError> {
        let unavailable = |reason: String| ConsensusError::Unavailable(reason);
        let leader = leader.ok_or_else(|| unavailable("no leader is known".into()))?;
        let index = if leader == self.me {
            let reading = self.raft.get_read_linearizer(ReadPolicy::ReadIndex);
            let linearizer = tokio::time::timeout(CALL_TIMEOUT.get(), reading)
                .await
                .map_err(|_| unavailable("a majority of the nodes is not responding".into()))?
                .map_err(|error| unavailable(error.to_string()))?;
            linearizer.read_log_id().index()
        } else {
            let response = self.peers.read_index(&self.peer(leader)?).await;
            response.map_err(|error| unavailable(error.to_string()))?
        };
        self.raft
            .wait(Some(CALL_TIMEOUT.get()))
            .applied_index_at_least(Some(index), "linearizable read")
            .await
            .map_err(|error| unavailable(error.to_string()))?;
        Ok(self.latest_state())
    }

    /// Returns the voters known to this node, or `None` during a membership change. In that phase the loss of either an
    /// old or a new member can stall the group (joint consensus; Raft dissertation, section 4.3).
    pub fn voters(&self) -> Option<BTreeSet<NodeId>> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let settled = membership.get_joint_config().len() == 1;
        settled.then(|| membership.voter_ids().map(NodeId).collect())
    }

    /// Returns the latency statistics of Raft operations on this node.
    pub fn timings(&self) -> &Timings {
        &self.timings
    }

    /// Returns this node's ID.
    pub fn me(&self) -> NodeId {
        self.me
    }

    fn peer(&self, node: NodeId) -> Result<Peer, ConsensusError> {
        let state = self.latest_state();
        let record = state.nodes().get(&node).ok_or_else(|| ConsensusError::Peer {
            node,
            reason: "the node is not in the cluster".into(),
        })?;
        Ok(Peer {
            id: node.0,
            address: conclave_net::host_port(&record.address, record.ports.peer),
        })
    }

    /// Returns a cached mutual TLS channel to a peer's port 8300.
    ///
    /// # Errors
    /// [`ConsensusError::Peer`] if the node is unknown.
    pub fn channel(&self, node: NodeId) -> Result<Channel, ConsensusError> {
        let peer = self.peer(node)?;
        self.peers.channel(&peer).map_err(|error| ConsensusError::Peer {
            node,
            reason: error.to_string(),
        })
    }

    /// Fetches a node's health report. This node's own report is returned without an RPC.
    ///
    /// # Errors
    /// [`ConsensusError::Peer`] if the node does not respond.
    pub async fn report_of(&self, node: NodeId) -> Result<serde_json::Value, ConsensusError> {
        if node == self.me {
            return Ok((self.report)());
        }
        let peer = |reason: String| ConsensusError::Peer { node, reason };
        let mut client = MembershipClient::new(self.channel(node)?);
        let result = tokio::time::timeout(CALL_TIMEOUT.get(), client.report(ReportRequest {}))
            .await
            .map_err(|_| peer("timed out waiting for a response".into()))?
            .map_err(|status| peer(status.message().into()))?;
        serde_json::from_slice(&result.into_inner().body).map_err(|error| peer(error.to_string()))
    }

    /// Transfers the leadership from this node to `node` and waits until `node` is the leader. Proposals are delayed
    /// during the transfer but do not fail.
    ///
    /// # Errors
    /// [`ConsensusError::Peer`] if `node` is not a voter or does not catch up. [`ConsensusError::Unavailable`] if this
    /// node is not the leader or `node` is not elected in time.
    pub async fn transfer_leader(&self, node: NodeId) -> Result<(), ConsensusError> {
        let peer = |reason: &str| ConsensusError::Peer {
            node,
            reason: reason.into(),
        };
        if self.raft.metrics().borrow_watched().current_leader == Some(node.0) {
            return Ok(());
        }
        // The target needs the complete log when it starts its election. A target that is far behind would stall all
        // writes.
        let waiting = self.raft.wait(Some(CATCH_UP_TIMEOUT.get()));
        let caught_up = waiting.metrics(
            |metrics| {
                let matched = metrics
                    .replication
                    .as_ref()
                    .and_then(|all| all.get(&node.0).copied().flatten());
                let is_leader = metrics.state == ServerState::Leader;
                !is_leader
                    || matched
                        .is_some_and(|log_id| log_id.index + MAX_TRANSFER_LAG >= metrics.last_log_index.unwrap_or(0))
            },
            "the leadership transfer target catches up",
        );
        let metrics = caught_up
            .await
            .map_err(|_| peer("its Raft log is too far behind to become leader"))?;
        if metrics.state != ServerState::Leader {
            return Err(ConsensusError::Unavailable("this node is not the leader".into()));
        }
        if !metrics
            .membership_config
            .membership()
            .voter_ids()
            .any(|id| id == node.0)
        {
            return Err(peer("the node is not a voter"));
        }
        self.last_transfer.store(metrics.current_term, Ordering::Relaxed);
        self.raft
            .trigger()
            .transfer_leader(node.0)
            .await
            .map_err(|error| ConsensusError::Unavailable(error.to_string()))?;
        self.raft
            .wait(Some(TRANSFER_TIMEOUT.get()))
            .metrics(
                |metrics| metrics.current_leader == Some(node.0),
                "the leadership transfer target becomes leader",
            )
            .await
            .map_err(|error| ConsensusError::Unavailable(error.to_string()))?;
        Ok(())
    }

    /// Stops Raft on this node, after transferring the leadership if this node is the leader. Later proposals fail.
    pub async fn stop(&self) {
        if let Some(successor) = self.best_successor()
            && let Err(error) = self.transfer_leader(successor).await
        {
            tracing::info!(%error, "failed to transfer leadership before shutdown");
        }
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
    }

    /// Returns the voter with the longest log among those that responded recently, or `None` if this node is not the
    /// leader.
    pub(crate) fn best_successor(&self) -> Option<NodeId> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let voters: Vec<u64> = metrics.membership_config.membership().voter_ids().collect();
        let heartbeats = metrics.heartbeat?;
        let is_responsive = |id: &u64| {
            let last_ack = heartbeats.get(id).copied().flatten();
            last_ack.is_some_and(|last_ack| last_ack.elapsed() < CALL_TIMEOUT.get() / 3)
        };
        let mut avoided = crate::avoided_nodes(&self.state().borrow());
        avoided.extend(self.unreachable_peers());
        let candidates = metrics.replication?.into_iter();
        candidates
            .filter(|(id, _)| *id != metrics.id && voters.contains(id) && is_responsive(id))
            .max_by_key(|(id, matched)| (!avoided.contains(&NodeId(*id)), *matched))
            .map(|(id, _)| NodeId(id))
    }
}

fn encode_proposal(proposal: &Proposal) -> Result<EncodedProposal, ConsensusError> {
    EncodedProposal::new(proposal).map_err(|error| ConsensusError::Setup(error.to_string()))
}

/// Waits until a leader other than `leader` is known.
async fn wait_for_new_leader(server_metrics: &mut ServerMetrics, leader: Option<u64>) {
    loop {
        let now = server_metrics.borrow_and_update().current_leader;
        if now.is_some() && now != leader {
            return;
        }
        if server_metrics.changed().await.is_err() {
            // Raft has stopped, so this node will never see another leader.
            return std::future::pending().await;
        }
    }
}

/// Administrative client for a running node. It authenticates with that node's own identity, and the CLI on the node's
/// machine uses it.
#[derive(Clone)]
pub struct AdminClient {
    pub(crate) channel: Channel,
    proposals: ProposalStream,
    pub(crate) identity: NodeIdentity,
    /// The origin that the history shows for this client's changes.
    pub(crate) origin: Option<Origin>,
}

impl AdminClient {
    /// Creates a client for the node that `identity` belongs to. The client connects on first use. This function must
    /// be called inside a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the identity is unusable.
    pub fn new(identity: NodeIdentity, address: &str, port: u16) -> Result<Self, ConsensusError> {
        let own_id = NodeId(identity.node_id);
        Self::for_member(identity, own_id, address, port)
    }

    /// Creates a client like [`Self::new`], but for any member.
    ///
    /// # Errors
    /// Fails if the identity is unusable.
    pub fn for_member(identity: NodeIdentity, node: NodeId, address: &str, port: u16) -> Result<Self, ConsensusError> {
        let channel = PeerConnector::new(&identity)?.channel(node.0, address, port)?;
        let proposals = ProposalStream::new(channel.clone(), &Tasks::new("admin client"));
        Ok(Self {
            channel,
            proposals,
            identity,
            origin: crate::process_origin(),
        })
    }

    /// Commits a command through the node.
    ///
    /// # Errors
    /// The same as [`Consensus::propose`].
    pub async fn propose(&self, command: Command) -> Result<Response, ConsensusError> {
        let Some(announcement) = self.announcement_of(&command).await? else {
            return self.propose_fenced(None, command).await;
        };
        let is_exclusive = crate::attribution::claims_epoch(&command);
        self.propose_fenced(None, announcement.clone()).await?;
        let response = self.propose_fenced(None, command).await?;
        // A simultaneous request, which the cluster refuses, may have replaced the announcement.
        if is_exclusive && let Err(error) = self.propose_fenced(None, announcement).await {
            tracing::warn!(%error, "failed to confirm who has requested the switchover");
        }
        Ok(response)
    }

    /// Commits a command only if it is applied in `term`.
    ///
    /// # Errors
    /// The same as [`Consensus::propose_in_term`].
    pub async fn propose_in_term(&self, term: u64, command: Command) -> Result<Response, ConsensusError> {
        self.propose_fenced(Some(term), command).await
    }

    async fn propose_fenced(&self, only_in_term: Option<u64>, command: Command) -> Result<Response, ConsensusError> {
        let proposal = Proposal {
            only_in_term,
            ..Proposal::new(RequestId(uuid::Uuid::now_v7()), clock::now(), command)
        };
        let encoded = EncodedProposal::new(&proposal).map_err(|error| ConsensusError::Setup(error.to_string()))?;
        let result = self.proposals.propose(&encoded, false, PROPOSE_TIMEOUT).await;
        match result.map_err(|error| ConsensusError::Unavailable(error.to_string()))? {
            ProposeOutcome::Applied(Response::Refused(rejection)) => Err(rejection.into()),
            ProposeOutcome::Applied(response) => Ok(response),
            ProposeOutcome::NotLeader => Err(ConsensusError::Unavailable("the node found no leader".into())),
            ProposeOutcome::Failed(reason) => Err(ConsensusError::Unavailable(reason)),
        }
    }

    /// Creates a one-time join token that expires after `lifetime`.
    ///
    /// # Errors
    /// The same as [`Consensus::propose`].
    pub async fn create_join_token(&self, lifetime: Duration) -> Result<String, ConsensusError> {
        let secret = JoinSecret::for_ca(&self.identity.ca_bundle.pem())?;
        let expires_at = clock::now()
            .checked_add(jiff::SignedDuration::try_from(lifetime).unwrap_or(jiff::SignedDuration::MAX))
            .map_err(|_| ConsensusError::Setup("the lifetime of the token is too long".into()))?;
        let token = conclave_cluster_state::JoinToken {
            id: conclave_cluster_state::TokenId(secret.id.clone()),
            secret_hash: secret.secret_hash(),
            expires_at,
        };
        self.propose(Command::CreateToken(token)).await?;
        Ok(secret.text())
    }
}
