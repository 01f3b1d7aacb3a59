//! Raft status of this node, for status pages and metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_cluster_state::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};

use crate::Consensus;

/// A node's Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Leader,
    /// A voter that follows a leader.
    Follower,
    /// A voter that is running an election.
    Candidate,
    /// A non-voting member that replicates the log.
    Learner,
    /// Raft has stopped on this node.
    Stopped,
}

impl Role {
    /// Returns the role's name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
            Self::Stopped => "stopped",
        }
    }
}

/// Status of one member, as seen by this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftMemberStatus {
    pub voter: bool,
    /// Index of the last entry known to be replicated to the member. Only the leader knows it.
    pub matched: Option<u64>,
    /// Time since the member's last acknowledgement. Only the leader knows it.
    pub since_last_ack: Option<Duration>,
}

/// Point-in-time Raft status, as seen by this node. Log indexes start at 0, and [`None`] means that there is no such
/// entry yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    pub role: Role,
    pub term: u64,
    /// The leader, if one is known. Unlike [`Consensus::leadership`], it does not lag behind Raft.
    pub leader: Option<NodeId>,
    /// Index of the last entry in this node's Raft log.
    pub last_log_index: Option<u64>,
    /// Index of the last entry that this node knows to be committed.
    pub committed: Option<u64>,
    /// Index of the last entry applied to this node's state.
    pub applied: Option<u64>,
    /// Index and term of the last entry in this node's snapshot.
    pub snapshot: Option<(u64, u64)>,
    /// Time since the last message from the leader. On the leader, it is zero while a majority responds.
    pub last_contact: Option<Duration>,
    pub members: BTreeMap<NodeId, RaftMemberStatus>,
    /// Index of the entry that set the current membership.
    pub membership_index: u64,
}

impl Consensus {
    /// Returns the current Raft status.
    pub fn raft_status(&self) -> RaftStatus {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let stopped = metrics.running_state.is_err();
        let role = match metrics.state {
            _ if stopped => Role::Stopped,
            ServerState::Leader => Role::Leader,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Learner => Role::Learner,
            ServerState::Shutdown => Role::Stopped,
        };
        let replication = metrics.replication.unwrap_or_default();
        let heartbeat = metrics.heartbeat.unwrap_or_default();
        let membership = metrics.membership_config.membership();
        let voters = membership.voter_ids().map(|id| (id, true));
        let learners = membership.non_write_voter_ids().map(|id| (id, false));
        let members = voters.chain(learners).map(|(id, voter)| {
            let raft_status = RaftMemberStatus {
                voter,
                matched: replication
                    .get(&id)
                    .and_then(|matched| matched.as_ref().map(|log_id| log_id.index)),
                since_last_ack: heartbeat
                    .get(&id)
                    .and_then(|acked| acked.as_ref().map(|acked| acked.elapsed())),
            };
            (NodeId(id), raft_status)
        });
        let last_contact = match role {
            Role::Leader if self.leadership.borrow().has_quorum => Some(Duration::ZERO),
            Role::Leader => metrics.last_quorum_acked.map(|acked| acked.elapsed()),
            _ => self.leader_contact.elapsed(),
        };
        RaftStatus {
            role,
            term: metrics.current_term,
            leader: metrics.current_leader.map(NodeId),
            last_log_index: metrics.last_log_index,
            committed: metrics.cluster_committed.map(|log_id| log_id.index),
            applied: metrics.last_applied.map(|log_id| log_id.index),
            snapshot: metrics.snapshot.map(|log_id| (log_id.index, log_id.leader_id.term)),
            last_contact,
            members: members.collect(),
            membership_index: metrics.membership_config.log_id().map_or(0, |log_id| log_id.index),
        }
    }
}
