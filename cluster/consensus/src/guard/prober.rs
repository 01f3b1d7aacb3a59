//! The job that probes the other members, and acts on their responses.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use conclave_cluster_state::Quorum;
use conclave_proto::consensus::{ProbeRequest, ProbeSender, ProcessVerdict};
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundError, RoundResult, Work};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;
use tokio::time::Instant;

use super::divergence::{LostEntries, replaces};
use super::links::StallDetector;
use super::probe::Position;
use super::survey::{Admission, CLUSTER_START_WAIT, Survey};
use super::{Guard, Participation, Protection, term_skips, uncertain_entries};
use crate::encoding::pack;
use crate::member::MAX_TASK_AGE;
use crate::offload::Offload;
use crate::older_release::has_reached_previous_release;
use crate::peers::Peer;
use crate::types::Vote;
use crate::{Consensus, ConsensusError, lost_entries};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while this node waits for its admission.
const SURVEY_INTERVAL: Duration = Duration::from_millis(100);
/// A probe of this size fills an Ethernet packet in each direction.
const PADDING_BYTES: usize = 2048;
/// The size while the leader's entries do not arrive. It fills a jumbo frame.
const LARGE_PADDING_BYTES: usize = 16_384;

type Positions = BTreeMap<u64, Position>;

struct Prober {
    consensus: Consensus,
    guard: Guard,
    /// The node's data directory. A simulated node has none.
    data_dir: Option<PathBuf>,
    survey: Survey,
    stalls: StallDetector,
    sequence: u64,
}

/// Starts the job. A node that knows no other member is admitted before this function returns.
pub(crate) async fn start(
    consensus: Consensus,
    data_dir: Option<PathBuf>,
    tasks: &Tasks,
) -> Result<(), ConsensusError> {
    // Raft publishes its stored membership before it handles the first request.
    let started = consensus.raft.is_initialized().await;
    started.map_err(|error| ConsensusError::Setup(format!("failed to start Raft: {error}")))?;
    let skips_a_release = consensus.latest_state().skips_a_release();
    consensus.guard.evidence.lock().releases.record_state(skips_a_release);
    let prober = Prober {
        guard: consensus.guard.clone(),
        survey: Survey::new(consensus.me.0, voter_sets(&consensus)),
        consensus,
        data_dir,
        stalls: StallDetector::default(),
        sequence: 0,
    };
    if prober.consensus.raft_peers().is_empty() {
        prober.set_participation(Participation::Admitted);
    }
    tasks.spawn_job(Job::new("raft probes").max_age(MAX_TASK_AGE), prober);
    Ok(())
}

fn voter_sets(consensus: &Consensus) -> Vec<BTreeSet<u64>> {
    let metrics = consensus.raft.server_metrics().borrow_watched().clone();
    metrics.membership_config.membership().get_joint_config().clone()
}

async fn probe(consensus: Consensus, peer: Peer, request: ProbeRequest) -> (u64, Option<Position>) {
    let response = consensus.peers.probe(&peer, request).await;
    if let Err(error) = &response {
        tracing::debug!(peer = peer.id, %error, "a Raft probe failed");
    }
    let version = match &response {
        Ok(response) => Some(response.max_cluster_version),
        Err(error) => error.is_unimplemented().then_some(0),
    };
    if consensus.check_release(peer.id, version).is_err() {
        if response.is_err() || !is_ahead(&consensus, &peer).await {
            return (peer.id, None);
        }
        consensus.guard.evidence.lock().releases.record_behind();
    }
    (peer.id, response.ok().map(Position::from))
}

/// Returns whether a peer confirms a finalization that this node has not applied yet.
async fn is_ahead(consensus: &Consensus, peer: &Peer) -> bool {
    let asking = async { has_reached_previous_release(consensus.peers.channel(peer)?).await };
    asking.await.unwrap_or_else(|error| {
        tracing::debug!(peer = peer.id, %error, "failed to ask an older node for its cluster version");
        false
    })
}

impl Work for Prober {
    async fn round(&mut self) -> RoundResult {
        if let Participation::Diverged(lost) = self.guard.participation() {
            return self.restart_without_log(lost).await;
        }
        let started = Instant::now();
        let contradicting_leader = self.guard.evidence.lock().contradicting_leader.take();
        let (positions, failed) = self.probe_peers().await;
        let has_verdict = |verdict: ProcessVerdict| positions.values().any(|position| position.verdict == verdict);
        let is_duplicate = has_verdict(ProcessVerdict::Duplicate);
        if has_verdict(ProcessVerdict::Superseded) || (is_duplicate && self.guard.is_admitted()) {
            tracing::error!("this machine was cloned, or reverted while it was running; restarting the manager");
            self.set_participation(Participation::Superseded);
            return self.stop_raft().await;
        }
        let was_duplicate = self.guard.participation() == Participation::Duplicate;
        if is_duplicate || (was_duplicate && !has_verdict(ProcessVerdict::Verified)) {
            self.set_participation(Participation::Duplicate);
            self.survey = Survey::new(self.consensus.me.0, voter_sets(&self.consensus));
            return Err("another machine has this node's identity and address; stop this clone".into());
        }
        if let Some(lost) = self.find_lost_entries(&positions, contradicting_leader) {
            self.set_participation(Participation::Diverged(lost));
            return self.restart_without_log(lost).await;
        }
        self.save_uncertain_entries().await?;
        self.assess_links(&positions, &failed, started);
        if !self.guard.is_admitted() {
            let has_heard_leader = self.guard.evidence.lock().links.has_heard_leader;
            match self.survey.decide(Instant::now(), has_heard_leader) {
                Some(admission) => self.admit(admission).await?,
                None => self.set_participation(Participation::Waiting),
            }
        }
        Ok(Round::Done)
    }

    fn next_delay(&self) -> Option<Duration> {
        match self.guard.participation() {
            Participation::Waiting => Some(SURVEY_INTERVAL),
            _ => Some(PROBE_INTERVAL),
        }
    }
}

impl Prober {
    fn set_participation(&self, participation: Participation) {
        self.guard.participation.send_replace(participation);
        self.consensus.raft.runtime_config().elect(self.guard.is_admitted());
    }

    fn next_request(&mut self) -> ProbeRequest {
        self.sequence += 1;
        let padding = if !self.guard.is_admitted() || !Protection::FullSizeProbes.is_enabled() {
            0
        } else if self.stalls.is_suspicious() {
            LARGE_PADDING_BYTES
        } else {
            PADDING_BYTES
        };
        ProbeRequest {
            sender: Some(ProbeSender {
                process: self.guard.process,
                sequence: self.sequence,
            }),
            padding: Bytes::from(vec![0; padding]),
            membership: self.membership_to_report(),
            ..ProbeRequest::default()
        }
    }

    fn membership_to_report(&self) -> Bytes {
        if self.consensus.leadership.borrow().has_quorum {
            return Bytes::new();
        }
        let metrics = self.consensus.raft.server_metrics().borrow_watched().clone();
        pack(metrics.membership_config.as_ref())
            .map(Bytes::from)
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to encode the membership for a probe");
                Bytes::new()
            })
    }

    /// Returns the peers to probe. A survey also asks those whose joins this node has missed.
    fn peers_to_probe(&mut self) -> Vec<Peer> {
        let mut peers = self.consensus.raft_peers();
        if let Some(later) = self.consensus.later_membership().filter(|_| !self.guard.is_admitted()) {
            self.survey
                .record_later_voters(later.membership().get_joint_config().clone());
            let mut missed = self.consensus.peers_in(&later);
            missed.retain(|new| peers.iter().all(|known| known.id != new.id));
            peers.extend(missed);
        }
        peers
    }

    /// Returns the responses, and the peers whose probe failed. A survey that is complete waits for no further peer.
    async fn probe_peers(&mut self) -> (Positions, BTreeSet<u64>) {
        self.guard.evidence.lock().links.begin_round();
        let request = self.next_request();
        let is_surveying = !self.guard.is_admitted();
        let mut probes = FuturesUnordered::new();
        for peer in self.peers_to_probe() {
            probes.push(probe(self.consensus.clone(), peer, request.clone()));
        }
        let mut positions = Positions::new();
        let mut failed = BTreeSet::new();
        while let Some((node, response)) = probes.next().await {
            let Some(position) = response else {
                failed.insert(node);
                continue;
            };
            positions.insert(node, position.clone());
            if is_surveying {
                self.survey.record(node, position);
                if self.survey.is_complete() {
                    break;
                }
            }
        }
        (positions, failed)
    }

    fn own_term(&self) -> u64 {
        self.guard.log.vote().map_or(0, |vote| vote.leader_id.term)
    }

    async fn admit(&self, admission: Admission) -> Result<(), RoundError> {
        let own_last = self.guard.log.last_log_id();
        let mut term = admission.term.max(self.own_term());
        if admission.is_uncertain && Protection::TermSkip.is_enabled() {
            term += term_skips::skip_length(self.guard.process);
            tracing::warn!(
                term,
                "continuing without a comparison with every member; skipping terms"
            );
        }
        if term > self.own_term() && Protection::TermFloor.is_enabled() {
            // A vote for itself makes this node reject earlier leaders, and every candidate of that term.
            let request = VoteRequest {
                vote: Vote::new(term, self.consensus.me.0),
                last_log_id: own_last,
                // This overrides the lease that Raft gives the last known leader at startup.
                leadership_transfer_from: self.guard.log.vote(),
            };
            let response = self.consensus.raft.vote(request).await?;
            if response.vote.leader_id.term < term {
                return Err(format!("failed to raise this node's Raft term to {term}").into());
            }
        }
        if own_last < admission.committed {
            tracing::info!("this node lacks committed entries; it will vote only for a node that has them");
        }
        let mut evidence = self.guard.evidence.lock();
        evidence.committed_floor = admission.committed;
        evidence.log_floor = admission.last.zip(Some(Instant::now() + CLUSTER_START_WAIT.get()));
        drop(evidence);
        self.set_participation(Participation::Admitted);
        Ok(())
    }

    fn assess_links(&mut self, positions: &Positions, failed: &BTreeSet<u64>, started: Instant) {
        let me = self.consensus.me.0;
        let now = Instant::now();
        let has_majority = voter_sets(&self.consensus).iter().all(|voters| {
            let reached = voters.iter().filter(|id| **id == me || positions.contains_key(*id));
            reached.count() >= Quorum::of(voters.len()).majority()
        });
        self.guard
            .evidence
            .lock()
            .links
            .end_round(failed, has_majority, started, now);
        let vote = self.consensus.raft.server_metrics().borrow_watched().vote;
        let leader = vote.leader_id.voted_for;
        let position = positions.get(&leader).filter(|_| Protection::StallCheck.is_enabled());
        let has_stalled = self.stalls.update(vote, position, self.guard.log.last_log_id(), now);
        let is_failing = has_stalled || self.guard.unreachable_peers().contains(&leader);
        self.guard.failing_leader.send_replace(is_failing.then_some(vote));
    }

    /// Returns the loss if the running cluster confirms that it has replaced this node's last committed entry.
    fn find_lost_entries(&self, positions: &Positions, contradicting_leader: Option<Vote>) -> Option<LostEntries> {
        let committed = self.guard.log.committed()?;
        let lost = |term: u64| LostEntries {
            last_index: committed.index,
            last_term: committed.leader_id.term,
            cluster_term: term.max(self.own_term()),
        };
        if let Some(leader) = contradicting_leader
            && self.consensus.raft_peer(leader.leader_id.voted_for).is_none()
        {
            // The leader joined the cluster in the history that this node does not share.
            return Some(lost(leader.leader_id.term));
        }
        let is_voter = voter_sets(&self.consensus)
            .iter()
            .any(|voters| voters.contains(&self.consensus.me.0));
        for (node, position) in positions {
            // A node that was reverted to the time before the others joined commits alone. It must yield to them.
            if position.is_sole_voter && is_voter {
                continue;
            }
            let mut log_ids = position.term_skips.iter().chain(&position.committed);
            let is_replaced = log_ids.any(|other| replaces(*other, committed));
            if is_replaced || contradicting_leader == Some(Vote::new_committed(position.term, *node)) {
                return Some(lost(position.term));
            }
        }
        None
    }

    async fn save_uncertain_entries(&self) -> Result<(), ConsensusError> {
        let Some(last) = self.guard.evidence.lock().uncertain_end.take() else {
            return Ok(());
        };
        if let Some(data_dir) = self.data_dir.clone() {
            let me = self.consensus.me;
            let state = self.consensus.latest_state();
            let name = state
                .nodes()
                .get(&me)
                .map_or_else(|| me.to_string(), |node| node.name.clone());
            let entries = self.guard.log.uncommitted_entries();
            let save = move || uncertain_entries::save(&data_dir, &name, last, &entries);
            let saved = Offload::Threads.run("raft-loss", save).await;
            saved.map_err(ConsensusError::storage("save uncertain Raft entries"))?;
        }
        let mut evidence = self.guard.evidence.lock();
        evidence.saved_end = Some(last);
        evidence.uncertain_end = None;
        Ok(())
    }

    async fn restart_without_log(&self, lost: LostEntries) -> RoundResult {
        if let Some(data_dir) = self.data_dir.clone() {
            let marking = Offload::Threads.run("raft-loss", move || lost_entries::mark(&data_dir, lost));
            marking
                .await
                .map_err(ConsensusError::storage("record the loss of Raft entries"))?;
        }
        tracing::error!(
            ?lost,
            "the cluster has lost committed entries that this node has; restarting to rejoin it"
        );
        self.stop_raft().await
    }

    async fn stop_raft(&self) -> RoundResult {
        if let Err(error) = self.consensus.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
        Ok(Round::Stopped)
    }
}
