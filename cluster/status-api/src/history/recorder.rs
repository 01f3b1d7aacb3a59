//! The task that writes the history. It runs on every node, and is active on the leader.

use std::time::Duration;

use conclave_cluster_state::{ClusterState, NodeId};
use conclave_consensus::{Consensus, ConsensusError};
use conclave_runtime::{clock, progress};
use conclave_status::{Cause, DrillReport};
use jiff::Timestamp;
use tokio::time::Instant;

use super::changes::Summary;
use super::{EventKind, HEAD, Head, HistoryEvent, MIN_OUTAGE, slot};
use crate::StatusCollector;

/// Interval between the samples of the status from which causes are recorded.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);
/// Minimum delay between two passes. Under load, the state changes a thousand times a second.
const MIN_PASS_INTERVAL: Duration = Duration::from_millis(100);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Records events whenever this node is the leader. Returns when Raft has stopped.
pub(crate) async fn record_while_leader(consensus: Consensus, collector: StatusCollector) {
    let mut leadership = consensus.leadership();
    let mut quorum_lost: Option<(Instant, Timestamp)> = None;
    let mut had_quorum = false;
    loop {
        let view = leadership.borrow_and_update().clone();
        if view.is_leader {
            let outage = quorum_lost
                .take()
                .filter(|(since, _)| since.elapsed() >= MIN_OUTAGE.get());
            let recorder = Recorder {
                consensus: &consensus,
                collector: &collector,
                term: view.term,
            };
            let deposed = async {
                leadership
                    .wait_for(|now| !now.is_leader || now.term != view.term)
                    .await
                    .map(drop)
            };
            tokio::select! {
                () = recorder.run(outage.map(|(_, at)| at)) => return,
                changed = deposed => if changed.is_err() { return },
            }
            had_quorum = true;
            continue;
        }
        if !view.has_quorum && had_quorum {
            quorum_lost.get_or_insert_with(|| (Instant::now(), clock::now()));
        } else if view.has_quorum && view.leader != Some(consensus.me()) {
            quorum_lost = None;
        }
        had_quorum |= view.has_quorum;
        progress::record_success();
        if progress::idle(leadership.changed()).await.is_err() {
            return;
        }
    }
}

/// Records events during one term as leader.
struct Recorder<'a> {
    consensus: &'a Consensus,
    collector: &'a StatusCollector,
    term: u64,
}

impl Recorder<'_> {
    /// `outage` is the time at which this node lost its quorum, if it was elected after an outage.
    async fn run(&self, mut outage: Option<Timestamp>) {
        let mut states = self.consensus.state();
        // The first leader of a new cluster is elected before the state lists any node.
        if states
            .wait_for(|state| state.facts().is_some())
            .await
            .map(drop)
            .is_err()
        {
            return;
        }
        let mut previous: Option<Vec<Cause>> = None;
        let mut next_sample = Instant::now();
        loop {
            let mut sample = None;
            if Instant::now() >= next_sample {
                sample = Some(self.collector.status().await.causes);
                next_sample = Instant::now() + SAMPLE_INTERVAL;
            }
            let state = states.borrow_and_update().clone();
            // Starting again from an empty head would overwrite the history.
            let head = match Head::read(&state) {
                Ok(head) => head,
                Err(error) => {
                    progress::record_failure(&error);
                    tokio::time::sleep_until(next_sample).await;
                    continue;
                }
            };
            let now = clock::now();
            let mut summary = self.summarize(&state, &head);
            if let Some(current) = sample {
                if let Some(previous) = &previous {
                    summary.update_causes(previous, &current, now);
                }
                previous = Some(current);
            }
            let restored = outage.map(|since| {
                let text = format!(
                    "the cluster has a quorum again; {} had none since {since:.0}",
                    summary.leader
                );
                HistoryEvent::new(EventKind::QuorumRestored, now, "cluster", text)
            });
            let events: Vec<_> = restored
                .into_iter()
                .chain(head.recorded.events_until(&summary, now))
                .collect();
            if events.is_empty() {
                progress::record_success();
            } else {
                match progress::record(self.append(head.last_id, events, summary).await) {
                    Ok(()) => outage = None,
                    Err(error) => tracing::warn!(%error, "failed to record cluster events; retrying"),
                }
            }
            tokio::time::sleep(MIN_PASS_INTERVAL).await;
            if let Ok(Err(_raft_stopped)) = tokio::time::timeout_at(next_sample, states.changed()).await {
                return;
            }
        }
    }

    fn summarize(&self, state: &ClusterState, head: &Head) -> Summary {
        let name = |id: NodeId| state.nodes().get(&id).map(|node| node.name.clone());
        let config = state.database().replication_config.as_ref();
        Summary {
            term: self.term,
            leader: name(self.consensus.me()).unwrap_or_default(),
            primary: config.and_then(|config| name(config.primary)),
            timeline: config.map_or(0, |config| config.timeline),
            nodes: state
                .nodes()
                .values()
                .map(|node| (node.name.clone(), node.alive))
                .collect(),
            causes: head.recorded.causes.clone(),
            drill: DrillReport::latest_result(state),
        }
    }

    /// Writes the events and then the head. The writes are fenced by the term, so a deposed leader cannot overwrite
    /// its successor's events.
    async fn append(
        &self,
        mut last_id: u64,
        events: Vec<HistoryEvent>,
        recorded: Summary,
    ) -> Result<(), ConsensusError> {
        let propose = |command| self.consensus.propose_in_term(self.term, command, PROPOSE_TIMEOUT);
        for event in events {
            last_id += 1;
            propose(slot(last_id).put(&HistoryEvent { id: last_id, ..event })).await?;
        }
        propose(HEAD.put(&Head { last_id, recorded })).await?;
        // The next pass must see the new head.
        self.consensus.linearizable().await.map(drop)
    }
}
