//! Measures write outages and records them
//! (docs/development/decisions/0074-measure-outages-with-a-heartbeat-in-the-database.md).
//!
//! The primary's node commits a heartbeat. An outage is the gap between two of them, so it is also measured if another
//! node or a restarted manager commits the second one.

mod evidence;

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_cluster_state::settings::OUTAGES_SINCE;
use conclave_cluster_state::{ClusterState, NodeId};
use conclave_consensus::Consensus;
use conclave_runtime::job::{self, Condition, Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Tasks, clock};
use conclave_status::{DrillLock, Outage, OutageCause};
use conclave_store::{Heartbeat, ProbeSession, Store};
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::Instant;

use evidence::{Evidence, MIN_STALL};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between two attempts during an outage. It limits the error of the outage's end.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const COMMIT_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(10);
const MAINTENANCE_TIMEOUT: Duration = Duration::from_millis(500);
const RECORD_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The tasks that measure and record outages.
pub struct OutageRecorder {
    pub node: String,
    pub consensus: Consensus,
    pub store: Store,
    /// Whether the cluster has no primary of its own. The leader then commits the heartbeat.
    pub is_database_external: bool,
    /// It is set while requests wait for a switchover.
    pub write_pause: watch::Receiver<bool>,
    pub schema: watch::Receiver<bool>,
}

/// The last heartbeat that was acknowledged.
struct LastCommit {
    heartbeat: Heartbeat,
    /// When this manager received the acknowledgement. It is `None` for a heartbeat that was read from the database.
    acknowledged: Option<Instant>,
}

/// The state of the heartbeat while this node has the primary.
#[derive(Default)]
struct Term {
    session: Option<ProbeSession>,
    last: Option<LastCommit>,
}

/// The outages that have been measured, but are not in Raft yet.
type Unrecorded = watch::Sender<VecDeque<Outage>>;

struct HeartbeatJob {
    recorder: OutageRecorder,
    term: Term,
    evidence: watch::Sender<Evidence>,
    unrecorded: Unrecorded,
}

impl Work for HeartbeatJob {
    async fn round(&mut self) -> RoundResult {
        let commit = self.recorder.commit(&mut self.term, &self.evidence, &self.unrecorded);
        let result = tokio::time::timeout(COMMIT_TIMEOUT.get(), commit).await;
        result.context("a heartbeat timed out")??;
        Ok(Round::Done)
    }

    fn suspend(&mut self) {
        self.term = Term::default();
    }
}

fn is_primary(state: &ClusterState, node: NodeId) -> bool {
    let config = state.database().replication_config.as_ref();
    config.is_some_and(|config| config.primary == node)
}

impl OutageRecorder {
    pub fn start(self, tasks: &Tasks) {
        let evidence = watch::Sender::new(Evidence::new(Instant::now()));
        let unrecorded = Unrecorded::default();
        let writer = OutageWriter {
            consensus: self.consensus.clone(),
            changes: unrecorded.subscribe(),
            unrecorded: unrecorded.clone(),
        };
        let record_job = Job::new("outage record").retry_after(RECORD_RETRY_DELAY).quiet();
        tasks.spawn_job(record_job, writer);
        let observing = observe(self.consensus.clone(), evidence.clone());
        tasks.spawn_event_loop("outage causes", tasks.until_shutdown(observing));
        let heartbeat_job = Job::new("heartbeat")
            .every(HEARTBEAT_INTERVAL)
            .retry_after(RETRY_DELAY)
            .needs(&self.schema)
            .only_while(self.heartbeat_role())
            .interruptible()
            .quiet();
        let heartbeat = HeartbeatJob {
            recorder: self,
            term: Term::default(),
            evidence,
            unrecorded,
        };
        tasks.spawn_job(heartbeat_job, heartbeat);
    }

    fn heartbeat_role(&self) -> Condition {
        if self.is_database_external {
            return self.consensus.leader_condition();
        }
        let me = self.consensus.me();
        Condition::watch(self.consensus.state(), move |state| is_primary(state, me))
    }

    async fn commit(&self, term: &mut Term, evidence: &watch::Sender<Evidence>, unrecorded: &Unrecorded) -> Result<()> {
        // A session that fails or times out is dropped, and so is one that would delay a switchover.
        let session = term.session.take();
        anyhow::ensure!(!*self.write_pause.borrow(), "writes are paused for a switchover");
        let session = match session {
            Some(session) => session,
            None => self.connect(term).await?,
        };
        // The stored time advances only while everything before it is recorded. After a crash, the next heartbeat
        // therefore finds the outage again.
        let is_continuous = term
            .last
            .as_ref()
            .is_none_or(|last| last.acknowledged.is_some_and(|at| at.elapsed() < MIN_STALL));
        let is_recorded = is_continuous && unrecorded.borrow().is_empty();
        let sent_at = clock::now();
        session
            .heartbeat_commit(&self.node, is_recorded.then_some(sent_at))
            .await?;

        if term
            .last
            .as_ref()
            .and_then(|last| last.acknowledged)
            .is_some_and(|at| at.elapsed() >= MIN_STALL)
        {
            self.confirm_role().await?;
        }
        let heartbeat = Heartbeat {
            node: self.node.clone(),
            at: clock::now(),
        };
        let previous = term.last.replace(LastCommit {
            heartbeat,
            acknowledged: Some(Instant::now()),
        });
        let seen = *evidence.borrow();
        if let Some(mut outage) = previous.and_then(|previous| self.outage_since(previous, &seen)) {
            // A lock on that table must not lose the outage, which then counts as unplanned.
            let maintenance = tokio::time::timeout(MAINTENANCE_TIMEOUT, session.maintenance_since()).await;
            outage.planned |= matches!(&maintenance, Ok(Ok(Some(since))) if *since <= outage.start);
            unrecorded.send_modify(|outages| outages.push_back(outage));
            maintenance.context("reading the maintenance mode timed out")??;
        }
        term.session = Some(session);
        Ok(())
    }

    /// A node that was frozen or cut off can commit before it learns that another one has had its role.
    async fn confirm_role(&self) -> Result<()> {
        self.consensus.linearizable().await?;
        anyhow::ensure!(self.heartbeat_role().holds(), "another node has the primary");
        Ok(())
    }

    /// Connects, and reads the heartbeat of the previous primary or manager.
    async fn connect(&self, term: &mut Term) -> Result<ProbeSession> {
        let session = self.store.probe_session().await?;
        let stored = session.heartbeat().await?;
        if term.last.is_none() {
            self.confirm_role().await?;
        }
        let recorded_since = self.consensus.state().borrow().setting(&OUTAGES_SINCE)?;
        if recorded_since.is_none() {
            let since = stored.as_ref().map_or_else(clock::now, |stored| stored.at);
            self.consensus
                .propose(OUTAGES_SINCE.put(&to_milliseconds(since)))
                .await?;
        }
        if term.last.is_none() {
            term.last = stored.map(|heartbeat| LastCommit {
                heartbeat,
                acknowledged: None,
            });
        }
        Ok(session)
    }

    /// Returns the outage between the previous heartbeat and now, if there was one.
    fn outage_since(&self, previous: LastCommit, evidence: &Evidence) -> Option<Outage> {
        let end = clock::now();
        let now = Instant::now();
        let by_wall_clock = Duration::try_from(end.duration_since(previous.heartbeat.at)).unwrap_or_default();
        let gap = match previous.acknowledged {
            Some(at) => at.elapsed(),
            None if previous.heartbeat.node == self.node => by_wall_clock,
            None => evidence.without_skew(by_wall_clock, now),
        };
        // Without a change of the primary or a restart, a short gap is only the interval.
        let is_normal = previous.acknowledged.is_some() && gap < MIN_STALL;
        let cause = evidence.cause(gap, now).filter(|_| !is_normal)?;
        let margin = evidence.time_before_outage(gap, cause, now);
        let start = end - (gap - margin);
        let lock = DrillLock::read(&self.consensus.state().borrow());
        let drill = lock.is_some_and(|lock| lock.explains_outage(&previous.heartbeat.node, &self.node, start, end));
        Some(Outage {
            start: to_milliseconds(start),
            end: to_milliseconds(end),
            seconds: (end.as_millisecond() - start.as_millisecond()) as f64 / 1000.0,
            count: 1,
            cause,
            planned: drill || cause == OutageCause::Switchover,
            drill,
            primary_before: previous.heartbeat.node,
            primary_after: self.node.clone(),
        })
    }
}

fn to_milliseconds(time: Timestamp) -> Timestamp {
    Timestamp::from_millisecond(time.as_millisecond()).unwrap_or(time)
}

async fn observe(consensus: Consensus, evidence: watch::Sender<Evidence>) {
    let mut states = consensus.state();
    let mut leadership = consensus.leadership();
    loop {
        let change = states
            .borrow_and_update()
            .database()
            .change
            .as_ref()
            .map(|change| change.kind.clone());
        let has_quorum = leadership.borrow_and_update().has_quorum;
        let now = Instant::now();
        evidence.send_modify(|evidence| {
            evidence.observe_quorum(has_quorum, now);
            evidence.observe_change(change.as_ref(), now);
        });
        tokio::select! {
            Ok(()) = states.changed() => {}
            Ok(()) = leadership.changed() => {}
            else => return,
        }
    }
}

/// Commits the measured outages to Raft, in order.
struct OutageWriter {
    consensus: Consensus,
    unrecorded: Unrecorded,
    changes: watch::Receiver<VecDeque<Outage>>,
}

impl Work for OutageWriter {
    async fn round(&mut self) -> RoundResult {
        let next = self.changes.borrow_and_update().front().cloned();
        let Some(outage) = next else {
            return Ok(Round::Done);
        };
        commit_outage(&self.consensus, &outage).await?;
        self.unrecorded.send_modify(|outages| drop(outages.pop_front()));
        Ok(Round::More)
    }

    async fn wake(&mut self) {
        job::changed(&mut self.changes).await;
    }
}

async fn commit_outage(consensus: &Consensus, outage: &Outage) -> Result<()> {
    consensus.linearizable().await?;
    let state = consensus.state().borrow().clone();
    for command in outage.record_commands(&state)? {
        consensus.propose(command).await?;
    }
    Ok(())
}
