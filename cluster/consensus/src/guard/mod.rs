//! Protects Raft from members whose disk went back in time, from clones, from older releases, and from links that lose
//! large packets.
//!
//! Raft assumes that a member has one process, and that it remembers its votes and entries. Every Raft request passes
//! the [`Guard`], which refuses it unless those assumptions are established. The evidence comes from the probes that
//! members send to each other ([`prober`]). The decisions are in modules without I/O:
//! - [`survey`] decides when a node that has started may take part.
//! - [`processes`] decides which process speaks for a member.
//! - [`releases`] decides which members count while an upgrade skips a release.
//! - [`links`] decides which peers are unreachable, and whether the leader fails to replicate.
//! - [`divergence`] recognizes that the cluster continued without entries that this node knows to be committed.

pub(crate) mod divergence;
mod links;
pub(crate) mod probe;
pub(crate) mod prober;
mod processes;
mod releases;
pub(crate) mod survey;
pub(crate) mod term_skips;
mod uncertain_entries;

use std::collections::BTreeSet;
use std::sync::Arc;

use openraft::raft::{AppendEntriesRequest, VoteRequest};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use self::divergence::LostEntries;
use self::links::Links;
pub(crate) use self::processes::ProcessId;
use self::processes::Processes;
use self::releases::Releases;
use crate::log_store::LogStore;
use crate::types::{Group, LogId, StoredMembership, Vote};
use crate::vote_message::VoteMessage;

/// Whether this node takes part in Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Participation {
    /// The node has started, and waits for the positions of the other voters.
    Waiting,
    /// Another process with this node's identity responds at this node's address.
    Duplicate,
    Admitted,
    /// Another process has spoken for this node, so this one must restart and compare itself with the peers again.
    Superseded,
    /// The node must restart with an empty Raft log.
    Diverged(LostEntries),
}

/// The reason why a Raft request is neither sent nor handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the node has not been admitted by the other voters since its start")]
    NotAdmitted,
    #[error("another process speaks for the sender")]
    OtherProcess,
    #[error("the cluster is being upgraded from an older release, and only upgraded nodes take part")]
    OlderRelease,
    #[error("the candidate may lack entries that the voter has lost")]
    CandidateBehind,
    #[error("full-size packets do not reach the candidate")]
    CandidateUnreachable,
    #[error("the leader's log contradicts committed entries")]
    Contradiction,
    #[error("failed to compare the leader's history with this node's")]
    HistoryUnknown,
    #[error("the node is saving the entries that the leader will replace")]
    SavingEntries,
}

/// A protection that the simulation turns off, to show that it notices the absence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protection {
    StartupWait,
    LogFloor,
    TermFloor,
    TermSkip,
    SkipRecords,
    ProcessCheck,
    FullSizeProbes,
    StallCheck,
    ReportedMembership,
}

impl Protection {
    #[cfg(not(test))]
    fn is_enabled(self) -> bool {
        true
    }

    #[cfg(test)]
    fn is_enabled(self) -> bool {
        !crate::simulation::is_disabled(self)
    }
}

#[derive(Default)]
struct Evidence {
    processes: Processes,
    releases: Releases,
    links: Links,
    /// The latest entry that any peer has reported as committed. Every legitimate leader has it.
    committed_floor: Option<LogId>,
    /// The end of the longest log at this node's start, and the time until which a candidate must have it. The limit is
    /// needed because the entry may be uncommitted, and its only holder may fail.
    log_floor: Option<(LogId, Instant)>,
    /// The leader whose log has contradicted this node's committed entries since the last round of probes.
    contradicting_leader: Option<Vote>,
    /// The end of this node's log, if a leader is about to replace entries that may have been committed.
    uncertain_end: Option<LogId>,
    /// The end of the log when its uncommitted entries were last saved.
    saved_end: Option<LogId>,
    /// The latest membership that a peer without a leader has reported.
    reported_membership: Option<StoredMembership>,
}

/// Checks the Raft requests that this node sends and receives. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Guard {
    pub(crate) process: ProcessId,
    log: LogStore,
    participation: watch::Sender<Participation>,
    /// The leader that this node's probes show to be unable to commit, while this node reaches a majority.
    failing_leader: watch::Sender<Option<Vote>>,
    evidence: Arc<Mutex<Evidence>>,
}

impl Guard {
    pub(crate) fn new(process: ProcessId, log: LogStore) -> Self {
        Self {
            process,
            log,
            participation: watch::Sender::new(Participation::Waiting),
            failing_leader: watch::Sender::new(None),
            evidence: Arc::default(),
        }
    }

    pub(crate) fn participation(&self) -> Participation {
        *self.participation.borrow()
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.participation() == Participation::Admitted
    }

    pub(crate) async fn wait_until_admitted(&self) {
        let mut changes = self.participation.subscribe();
        let _sender_is_kept = changes.wait_for(|now| *now == Participation::Admitted).await;
    }

    pub(crate) fn is_failing(&self, leader: Vote) -> bool {
        *self.failing_leader.borrow() == Some(leader)
    }

    pub(crate) async fn wait_until_failing(&self, leader: Vote) {
        let mut changes = self.failing_leader.subscribe();
        let _sender_is_kept = changes.wait_for(|failing| *failing == Some(leader)).await;
    }

    pub(crate) fn unreachable_peers(&self) -> BTreeSet<u64> {
        self.evidence.lock().links.unreachable()
    }

    pub(crate) fn older_members(&self) -> BTreeSet<u64> {
        self.evidence.lock().releases.older()
    }

    /// Checks that this node may send Raft requests to a member.
    pub(crate) fn check_receiver(&self, node: u64) -> Result<(), Refusal> {
        self.evidence.lock().releases.check(node)
    }

    /// Checks that this node may handle requests from a leader.
    pub(crate) fn check_leader(&self, leader: u64, process: ProcessId) -> Result<(), Refusal> {
        let mut evidence = self.evidence.lock();
        evidence.releases.check(leader)?;
        evidence.links.has_heard_leader = true;
        if !self.is_admitted() {
            return Err(Refusal::NotAdmitted);
        }
        evidence.processes.check(leader, process)?;
        match evidence.contradicting_leader {
            Some(vote) if vote.leader_id.voted_for == leader => Err(Refusal::Contradiction),
            _ => Ok(()),
        }
    }

    pub(crate) fn check_append(
        &self,
        request: &AppendEntriesRequest<Group>,
        process: ProcessId,
    ) -> Result<(), Refusal> {
        self.check_leader(request.vote.leader_id.voted_for, process)?;
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let log_ids = entries.chain(request.prev_log_id).chain(request.leader_commit);
        self.check_history(request.vote, log_ids)?;
        let mut evidence = self.evidence.lock();
        evidence.committed_floor = evidence.committed_floor.max(request.leader_commit);
        Ok(())
    }

    /// Checks entries of a leader's log against this node's last committed entry. openraft does not do this: it takes
    /// every entry below its committed index to be equal to its own.
    fn check_history(&self, leader: Vote, mut log_ids: impl Iterator<Item = LogId> + Clone) -> Result<(), Refusal> {
        // The vote is read last, so that it is at least as new as the term in which the entry was committed.
        let Some(committed) = self.log.committed() else {
            return Ok(());
        };
        if divergence::leader_contradicts(self.log.vote(), committed, leader, log_ids.clone()) {
            self.evidence.lock().contradicting_leader = Some(leader);
            return Err(Refusal::Contradiction);
        }
        if let Some(last) = self.log.last_log_id()
            && log_ids.any(|other| divergence::replaces_uncertain(other, last))
            && self.saved_end() != Some(last)
        {
            self.evidence.lock().uncertain_end = Some(last);
            return Err(Refusal::SavingEntries);
        }
        Ok(())
    }

    pub(crate) fn saved_end(&self) -> Option<LogId> {
        self.evidence.lock().saved_end
    }

    /// Checks a received request for a vote or a pre-vote, and returns it in openraft's form.
    pub(crate) fn accept_vote(&self, message: VoteMessage, process: ProcessId) -> Result<VoteRequest<Group>, Refusal> {
        self.evidence.lock().releases.check(message.vote.leader_id.voted_for)?;
        self.check_vote(&message, process)?;
        Ok(message.into_request(self.log.vote()))
    }

    /// Checks a request for a vote or a pre-vote. A candidate checks its own requests too, because it votes for itself.
    pub(crate) fn check_vote(&self, request: &VoteMessage, process: ProcessId) -> Result<(), Refusal> {
        if !self.is_admitted() {
            return Err(Refusal::NotAdmitted);
        }
        // A node becomes a voter only after it has caught up, so a voter without a log has lost it.
        let has_lost_log = self.log.last_log_id().is_none();
        let candidate = request.vote.leader_id.voted_for;
        let evidence = self.evidence.lock();
        evidence.processes.check(candidate, process)?;
        let log_floor = evidence.log_floor.filter(|(_, until)| Instant::now() < *until);
        let floor = evidence.committed_floor.max(log_floor.map(|(log_id, _)| log_id));
        if (has_lost_log || request.last_log_id < floor) && Protection::LogFloor.is_enabled() {
            return Err(Refusal::CandidateBehind);
        }
        if !request.leadership_transfer && evidence.links.unreachable().contains(&candidate) {
            return Err(Refusal::CandidateUnreachable);
        }
        Ok(())
    }
}
