//! Responds to the probes of other members.

use conclave_proto::consensus::{ProbeRequest, ProbeResponse, ProbeSender, ProcessVerdict};
use conclave_runtime::FailureTimeout;
use openraft::async_runtime::WatchReceiver;

use super::{ProcessId, Protection, Refusal, term_skips};
use crate::Consensus;
use crate::encoding::unpack;
use crate::peers::Peer;
use crate::types::{LogId, SnapshotMeta, StoredMembership, Vote};
use crate::wire::{log_id_from_proto, log_id_to_proto};

/// Timeout for finding out which process has a member's address. It is shorter than the timeout of the probe that waits
/// for the result.
const CALLBACK_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(750);

/// A peer's response to a probe. `consensus.proto` describes the fields.
#[derive(Debug, Clone, Default)]
pub(super) struct Position {
    pub(super) verdict: ProcessVerdict,
    pub(super) term: u64,
    pub(super) last: Option<LogId>,
    pub(super) committed: Option<LogId>,
    pub(super) term_skips: Vec<LogId>,
    pub(super) is_admitted: bool,
    pub(super) is_leader: bool,
    pub(super) is_sole_voter: bool,
}

impl From<ProbeResponse> for Position {
    fn from(response: ProbeResponse) -> Self {
        Self {
            verdict: response.verdict(),
            term: response.term,
            last: response.last.map(log_id_from_proto),
            committed: response.committed.map(log_id_from_proto),
            term_skips: response.term_skips.into_iter().map(log_id_from_proto).collect(),
            is_admitted: response.is_admitted,
            is_leader: response.is_leader,
            is_sole_voter: response.is_sole_voter,
        }
    }
}

impl Consensus {
    /// Returns the other members in this node's Raft log.
    pub(super) fn raft_peers(&self) -> Vec<Peer> {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        self.peers_in(&metrics.membership_config)
    }

    pub(super) fn peers_in(&self, membership: &StoredMembership) -> Vec<Peer> {
        let others = membership.nodes().filter(|(id, _)| **id != self.me.0);
        let peers = others.map(|(id, node)| Peer {
            id: *id,
            address: node.addr.clone(),
        });
        peers.collect()
    }

    pub(super) fn raft_peer(&self, node: u64) -> Option<Peer> {
        self.raft_peers().into_iter().find(|peer| peer.id == node)
    }

    /// Handles a probe from the member `node`.
    pub(crate) async fn handle_probe(&self, node: u64, request: ProbeRequest) -> Result<ProbeResponse, Refusal> {
        self.check_release(node, Some(request.max_cluster_version))?;
        // The sender's previous process is fenced first, so that it cannot add to the log after the position is read.
        let verdict = match request.sender {
            Some(sender) => self.judge_sender(node, sender).await,
            None => ProcessVerdict::Unverified,
        };
        self.record_membership(&request.membership);
        let log = &self.guard.log;
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let saved_term = log.vote().map_or(0, |vote| vote.leader_id.term);
        let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
        Ok(ProbeResponse {
            process: Some(self.guard.process),
            verdict: verdict.into(),
            term: saved_term.max(metrics.vote.leader_id.term),
            last: log.last_log_id().map(log_id_to_proto),
            committed: log.committed().map(log_id_to_proto),
            term_skips: term_skips::recorded(&self.latest_state()),
            is_admitted: self.guard.is_admitted(),
            is_leader: self.leadership.borrow().is_leader,
            is_sole_voter: voters == [self.me.0],
            padding: request.padding,
            max_cluster_version: conclave_types::CLUSTER_VERSION,
        })
    }

    /// Records the version that a member has shown, if any, and checks that the member counts.
    pub(super) fn check_release(&self, node: u64, version: Option<u32>) -> Result<(), Refusal> {
        let skips_a_release = self.latest_state().skips_a_release();
        let releases = &mut self.guard.evidence.lock().releases;
        releases.record_state(skips_a_release);
        releases.record_member(node, version);
        releases.check(node)
    }

    /// Remembers the members that a peer knows. A node that has missed their joins could not find them otherwise.
    fn record_membership(&self, encoded: &[u8]) {
        if encoded.is_empty() || !Protection::ReportedMembership.is_enabled() {
            return;
        }
        match unpack::<StoredMembership>(encoded) {
            Ok(reported) => {
                let known = &mut self.guard.evidence.lock().reported_membership;
                if known.as_ref().is_none_or(|known| known.log_id() < reported.log_id()) {
                    *known = Some(reported);
                }
            }
            Err(error) => tracing::warn!(%error, "failed to decode the membership in a probe"),
        }
    }

    /// Returns a membership that a peer has reported, if it is later than this node's own.
    pub(super) fn later_membership(&self) -> Option<StoredMembership> {
        let own = *self.raft.server_metrics().borrow_watched().membership_config.log_id();
        let reported = self.guard.evidence.lock().reported_membership.clone();
        reported.filter(|reported| *reported.log_id() > own)
    }

    async fn judge_sender(&self, node: u64, sender: ProbeSender) -> ProcessVerdict {
        let evidence = &self.guard.evidence;
        let known = evidence
            .lock()
            .processes
            .record_probe(node, sender.process, sender.sequence);
        if let Some(verdict) = known {
            return verdict;
        }
        let at_address = self.process_at_address(node).await;
        let mut evidence = evidence.lock();
        let previous = evidence.processes.accepted(node);
        let verdict = evidence.processes.verify(node, sender.process, at_address);
        if evidence.processes.accepted(node) != previous {
            evidence.links.record_restart(node);
        }
        verdict
    }

    async fn process_at_address(&self, node: u64) -> Option<ProcessId> {
        let peer = self.raft_peer(node)?;
        let callback = self.peers.probe(&peer, ProbeRequest::default());
        match tokio::time::timeout(CALLBACK_TIMEOUT.get(), callback).await {
            Ok(Ok(response)) => response.process,
            Ok(Err(_)) | Err(_) => None,
        }
    }

    /// Checks that a snapshot may replace this node's state. Its last entry does not show whether it includes this
    /// node's entries, so the leader is asked where its log has skipped terms.
    pub(crate) async fn check_snapshot(
        &self,
        leader: Vote,
        meta: &SnapshotMeta,
        process: ProcessId,
    ) -> Result<(), Refusal> {
        let node = leader.leader_id.voted_for;
        self.guard.check_leader(node, process)?;
        let mut log_ids = Vec::from_iter(meta.last_log_id);
        if let Some(committed) = self.guard.log.committed()
            && leader.leader_id.term >= committed.leader_id.term + term_skips::MIN_SKIP
            && let Some(peer) = self.raft_peer(node)
        {
            let response = self.peers.probe(&peer, ProbeRequest::default()).await;
            let response = response.map_err(|_| Refusal::HistoryUnknown)?;
            log_ids.extend(Position::from(response).term_skips);
        }
        self.guard.check_history(leader, log_ids.into_iter())
    }
}
