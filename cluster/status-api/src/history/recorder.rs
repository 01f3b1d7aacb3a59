//! The task that writes the history. It runs on every node, and is active on the leader.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::{ClusterState, NodeId};
use conclave_consensus::{Consensus, ConsensusError, IrreversibleStep};
use conclave_runtime::job::{self, Condition, Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, clock};
use conclave_status::Cause;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::changes::{Changes, LeaderView, Summary};
use super::{HEAD, Head, HistoryEvent, MIN_OUTAGE, archive, slot, stored_events_after};
use crate::StatusCollector;

/// Interval between the samples of the status from which causes are recorded.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);
/// Minimum delay between two passes. Under load, the state changes a thousand times a second.
const MIN_PASS_INTERVAL: Duration = Duration::from_millis(100);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The monotonic time and the wall-clock time at which this node lost its quorum.
type QuorumLoss = Arc<Mutex<Option<(Instant, Timestamp)>>>;

/// Starts the job that records events while this node is the leader.
pub(crate) fn start_recorder(consensus: &Consensus, collector: StatusCollector, tasks: &Tasks) {
    let quorum_loss = QuorumLoss::default();
    let tracking = track_quorum_loss(consensus.clone(), Arc::clone(&quorum_loss));
    tasks.spawn_event_loop("outage watch", tasks.until_shutdown(tracking));
    // The first leader of a new cluster is elected before the state lists any node.
    let is_bootstrapped = Condition::watch(consensus.state(), |state| state.facts().is_some());
    let job = Job::new("history")
        .min_delay(MIN_PASS_INTERVAL)
        .only_while(consensus.leader_condition())
        .only_while(is_bootstrapped)
        .interruptible();
    let recorder = Recorder {
        consensus: consensus.clone(),
        collector,
        state: consensus.state(),
        quorum_loss,
        is_recording: false,
        term: 0,
        outage: None,
        previous_causes: None,
        next_sample: Instant::now(),
    };
    tasks.spawn_job(job, recorder);
}

/// Records the loss of the quorum, and discards it when another node is elected. Returns when Raft has stopped.
async fn track_quorum_loss(consensus: Consensus, quorum_loss: QuorumLoss) {
    let mut leadership = consensus.leadership();
    let mut had_quorum = false;
    loop {
        let view = leadership.borrow_and_update().clone();
        if !view.has_quorum && had_quorum {
            quorum_loss.lock().get_or_insert_with(|| (Instant::now(), clock::now()));
        } else if view.has_quorum && view.leader != Some(consensus.me()) {
            *quorum_loss.lock() = None;
        }
        had_quorum |= view.has_quorum;
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

struct Recorder {
    consensus: Consensus,
    collector: StatusCollector,
    state: watch::Receiver<Arc<ClusterState>>,
    quorum_loss: QuorumLoss,
    /// Whether the following fields belong to the current period as leader.
    is_recording: bool,
    term: u64,
    /// The start of an outage whose end has not been recorded yet.
    outage: Option<Timestamp>,
    previous_causes: Option<Vec<Cause>>,
    next_sample: Instant,
}

impl Work for Recorder {
    async fn round(&mut self) -> RoundResult {
        let view = self.consensus.leadership().borrow().clone();
        // The term fences the writes, so it must not be that of a successor that was elected a moment ago.
        if !view.is_leader {
            return Ok(Round::NotDue);
        }
        if !self.is_recording || view.term != self.term {
            self.begin_term(view.term);
        }
        let quorum_loss = self.quorum_loss.lock().take();
        if let Some((since, lost_at)) = quorum_loss
            && since.elapsed() >= MIN_OUTAGE.get()
        {
            self.outage = Some(lost_at);
        }
        let mut sample = None;
        if Instant::now() >= self.next_sample {
            sample = Some(self.collector.status().await.causes);
            self.next_sample = Instant::now() + SAMPLE_INTERVAL;
        }
        // Only a round with a sample repeats the events of causes that a failed round has not recorded.
        let has_sample = sample.is_some();
        self.record_events(sample).await?;
        if !has_sample {
            return Ok(Round::NotDue);
        }
        self.archive_events().await
    }

    async fn wake(&mut self) {
        job::changed(&mut self.state).await;
    }

    fn next_delay(&self) -> Option<Duration> {
        Some(self.next_sample.saturating_duration_since(Instant::now()))
    }

    fn suspend(&mut self) {
        self.is_recording = false;
    }
}

impl Recorder {
    fn begin_term(&mut self, term: u64) {
        self.is_recording = true;
        self.term = term;
        self.outage = None;
        self.previous_causes = None;
        self.next_sample = Instant::now();
    }

    async fn record_events(&mut self, sample: Option<Vec<Cause>>) -> Result<(), ConsensusError> {
        let state = self.state.borrow_and_update().clone();
        // Starting again from an empty head would overwrite the history.
        let head = Head::read(&state)?;
        let pending: Vec<_> = IrreversibleStep::pending(&state).collect();
        let name = |id: NodeId| state.nodes().get(&id).map(|node| node.name.clone());
        let leader = LeaderView {
            name: name(self.consensus.me()).unwrap_or_default(),
            term: self.term,
            // The recorded voters stay until a change is complete, and no removed node votes any more.
            voters: self
                .consensus
                .voters()
                .and_then(|ids| ids.into_iter().map(name).collect()),
            quorum_lost_at: self.outage,
            samples: self.previous_causes.as_deref().zip(sample.as_deref()),
            steps: unrecorded_steps(&state, pending.iter().flatten()),
        };
        let Changes { summary, events, .. } = Changes::since(&head.recorded, &state, leader, clock::now())?;
        if sample.is_some() {
            self.previous_causes = sample;
        }
        if !events.is_empty() || summary != head.recorded {
            self.append(head.last_id, events, summary).await?;
            self.outage = None;
        }
        for step in pending.iter().flatten() {
            self.consensus
                .propose_in_term(self.term, step.confirmation(), PROPOSE_TIMEOUT)
                .await?;
        }
        // A step that cannot be decoded fails the round only now, so that it does not hold back other events.
        match pending.into_iter().find_map(Result::err) {
            Some(error) => Err(error.into()),
            None => Ok(()),
        }
    }

    async fn archive_events(&self) -> RoundResult {
        let state = self.state.borrow().clone();
        if archive::is_batch_due(&state)? {
            let commands = tokio::task::spawn_blocking(move || archive::batch_commands(&state)).await??;
            for command in commands {
                self.consensus
                    .propose_in_term(self.term, command, PROPOSE_TIMEOUT)
                    .await?;
            }
            // The next batch must see the new days.
            self.consensus.linearizable().await?;
        }
        Ok(Round::Done)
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

/// Returns the steps that the history lacks, oldest first. An earlier leader may have recorded a step without
/// confirming it.
fn unrecorded_steps<'a>(
    state: &ClusterState,
    pending: impl Iterator<Item = &'a IrreversibleStep>,
) -> Vec<IrreversibleStep> {
    let is_recorded = |step: &IrreversibleStep| {
        let mut recorded = stored_events_after(state, 0).flatten();
        recorded.any(|event| event.at == step.at && event.text == step.text)
    };
    let mut steps: Vec<IrreversibleStep> = pending.filter(|step| !is_recorded(step)).cloned().collect();
    steps.sort_by_key(|step| step.at);
    steps
}
