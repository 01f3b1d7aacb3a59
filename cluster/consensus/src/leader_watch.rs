//! Failover when the leader's process exits, or when the leader accepts no connections.
//!
//! Raft's timers wait until an unresponsive leader's lease has expired. An exited process can be detected sooner,
//! because its kernel resets its connections and refuses new ones. Each follower keeps an idle stream open to its
//! leader. If that stream closes and a new connection is *refused*, the process has exited. The follower then asks the
//! other voters to probe the leader themselves and to confirm that the follower's log is up to date. If a majority
//! confirms, the follower starts an election immediately. It presents this to openraft as a leadership transfer, which
//! bypasses the lease; the lease only exists to protect a running leader.
//!
//! Safety does not depend on this detection. An unnecessary election costs a term but never data, and it requires a
//! majority to be wrong. A frozen or partitioned leader refuses no connections, so the normal timers handle those
//! cases.
//!
//! A firewall can also block the connections *to* a leader whose own heartbeats still arrive. No timer expires then,
//! but the followers cannot forward their writes. The same protocol replaces such a leader once a majority has failed
//! to reach it for [`UNREACHABLE_TIMEOUT`]. It also replaces a leader whose heartbeats arrive but whose entries do not,
//! which the probes of [`crate::guard`] detect.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::Quorum;
use conclave_runtime::{FailureTimeout, Shutdown};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::guard::Guard;
use crate::log_store::LogStore;
use crate::peers::{Peer, Peers};
use crate::role_changes::RoleChanges;
use crate::state_machine::Raft;
use crate::types::{LogId, Vote};

/// Delay between the election attempts of successive voters. It is long enough for the first voter to be elected.
const ELECTION_STAGGER: Duration = Duration::from_millis(25);
/// Delay before watching the leader again when its stream closed but its process is still running.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// Delay before the other voters are asked again whether the leader fails for them too.
const CONFIRMATION_RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long all requests to the leader must fail before it counts as unreachable.
const UNREACHABLE_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(2500);

/// The vote of the leader to which this node's requests keep failing, if there is one.
#[derive(Clone, Default)]
pub(crate) struct UnreachableLeader(Arc<Mutex<Option<Vote>>>);

impl UnreachableLeader {
    fn set(&self, leader: Option<Vote>) {
        *self.0.lock() = leader;
    }

    pub(crate) fn get(&self) -> Option<Vote> {
        *self.0.lock()
    }
}

/// A follower's view of its leader and of the voters that could replace it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FollowerView {
    /// The leader's vote.
    vote: Vote,
    leader: Peer,
    /// All voters except the leader, including this node.
    others: Vec<Peer>,
    voters: usize,
}

#[derive(Clone)]
pub(crate) struct LeaderWatch {
    raft: Raft,
    log: LogStore,
    peers: Arc<dyn Peers>,
    guard: Guard,
    unreachable: UnreachableLeader,
}

impl LeaderWatch {
    pub(crate) fn new(raft: Raft, log: LogStore, peers: Arc<dyn Peers>, guard: Guard) -> Self {
        Self {
            raft,
            log,
            peers,
            guard,
            unreachable: UnreachableLeader::default(),
        }
    }

    pub(crate) fn unreachable_leader(&self) -> UnreachableLeader {
        self.unreachable.clone()
    }

    pub(crate) async fn run(self, shutdown: Shutdown) {
        let mut role = RoleChanges::new(&self.raft);
        while !shutdown.is_requested() {
            self.unreachable.set(None);
            let watching = async {
                let Some(view) = self.view() else {
                    return std::future::pending().await;
                };
                self.peers.wait_for_disconnect(&view.leader).await;
                self.probe_until_reachable(&view).await;
                tokio::time::sleep(RECONNECT_DELAY).await;
            };
            tokio::select! {
                biased;
                () = shutdown.requested() => return,
                changed = role.changed() => if changed.is_err() { return },
                () = watching => {}
                () = self.replace_failing_leader() => {}
            }
        }
    }

    /// Returns `None` unless this node is a voter that follows a leader and no membership change is in progress. During
    /// a membership change, only the election timers handle a leader failure.
    fn view(&self) -> Option<FollowerView> {
        // These are the metrics that wake `run`. Raft publishes its full metrics after them, so those may still be
        // stale.
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let leader = metrics.current_leader.filter(|leader| *leader != metrics.id)?;
        let membership = metrics.membership_config.membership();
        if membership.get_joint_config().len() != 1 || !metrics.vote.committed {
            return None;
        }
        let peer = |id: u64| {
            let node = membership.get_node(&id)?;
            Some(Peer {
                id,
                address: node.addr.clone(),
            })
        };
        let voters: Vec<u64> = membership.voter_ids().collect();
        voters.contains(&metrics.id).then_some(())?;
        Some(FollowerView {
            vote: metrics.vote,
            leader: peer(leader)?,
            others: voters
                .iter()
                .filter(|id| **id != leader)
                .filter_map(|id| peer(*id))
                .collect(),
            voters: voters.len(),
        })
    }

    /// Tries to replace the leader whenever the probes show that it cannot commit. This function never returns.
    async fn replace_failing_leader(&self) {
        let Some(view) = self.view() else {
            return std::future::pending().await;
        };
        loop {
            self.guard.wait_until_failing(view.vote).await;
            self.start_election(&view, "the leader cannot replicate its entries")
                .await;
            tokio::time::sleep(CONFIRMATION_RETRY_DELAY).await;
        }
    }

    /// Probes the leader until it responds, and tries to replace it while it has exited or is unreachable.
    async fn probe_until_reachable(&self, view: &FollowerView) {
        let since = Instant::now();
        loop {
            if self.peers.has_exited(&view.leader).await {
                self.start_election(view, "the leader's process has exited").await;
            } else if self.peers.read_index(&view.leader).await.is_ok() {
                return;
            } else if since.elapsed() >= UNREACHABLE_TIMEOUT.get() {
                self.unreachable.set(Some(view.vote));
                self.start_election(view, "the leader accepts no requests").await;
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Starts an election if a majority confirms that the leader has failed.
    async fn start_election(&self, view: &FollowerView, reason: &'static str) {
        let me = self.raft.node_id();
        let rank = view.others.iter().position(|peer| peer.id == *me).unwrap_or(0);
        tokio::time::sleep(ELECTION_STAGGER * u32::try_from(rank).unwrap_or(u32::MAX)).await;
        if self.view().as_ref() != Some(view) || !self.guard.is_admitted() {
            return;
        }
        let last = self.log.last_log_id();
        let others = view.others.iter().filter(|peer| peer.id != *me);
        let confirmations = others.map(|peer| async {
            let result = self.peers.confirm_leader_exit(peer, view.vote, last).await;
            if let Err(why) = &result {
                tracing::debug!(peer = peer.id, %why, "the leader's failure was not confirmed");
            }
            result.is_ok()
        });
        let confirmed = futures::future::join_all(confirmations)
            .await
            .into_iter()
            .filter(|yes| *yes)
            .count()
            + 1;
        if confirmed < Quorum::of(view.voters).majority() {
            return;
        }
        tracing::info!(leader = view.leader.id, confirmed, "{reason}; starting an election");
        let request = TransferLeaderRequest::new(view.vote, *me, None);
        match self.raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => {
                #[cfg(test)]
                crate::simulation::count("started an election because the leader's process exited");
            }
            Ok(Err(rejected)) => tracing::info!(%rejected, "no election was started"),
            Err(error) => tracing::warn!(%error, "raft has stopped"),
        }
    }

    /// Handles another voter's request to confirm that the leader has failed. The error is a reason for that voter to
    /// log.
    pub(crate) async fn confirm_leader_exit(&self, leader: Vote, last: Option<LogId>) -> Result<(), &'static str> {
        let view = self.view().ok_or("it has no leader, or is the leader itself")?;
        if view.vote != leader {
            return Err("it follows another leader");
        }
        if self.log.last_log_id() > last {
            return Err("its Raft log is longer");
        }
        if !self.guard.is_admitted() {
            return Err("it has just started, and cannot vote yet");
        }
        let has_failed = self.unreachable.get() == Some(leader) || self.guard.is_failing(leader);
        if !has_failed && !self.peers.has_exited(&view.leader).await {
            return Err("the leader's process is still running");
        }
        Ok(())
    }
}
