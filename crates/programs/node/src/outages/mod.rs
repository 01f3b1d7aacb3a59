//! Measures write outages and records them (docs/decisions/0074-measure-outages-with-a-heartbeat-in-the-database.md).
//!
//! The primary's node commits a heartbeat. An outage is the gap between two of them, so it is also measured if another
//! node or a restarted manager commits the second one.

mod evidence;

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_cluster_state::settings::OUTAGES_SINCE;
use conclave_consensus::Consensus;
use conclave_runtime::{FailureTimeout, Tasks, clock, progress};
use conclave_status::{Outage, OutageCause};
use conclave_store::{Heartbeat, ProbeSession, Store};
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::Instant;

use evidence::{Evidence, MIN_STALL};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// The delay between two attempts during an outage. It limits the error of the outage's end.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const COMMIT_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(10);
const MAINTENANCE_TIMEOUT: Duration = Duration::from_millis(500);
const RECORD_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The tasks that measure and record outages.
pub(crate) struct OutageRecorder {
    pub(crate) node: String,
    pub(crate) consensus: Consensus,
    pub(crate) store: Store,
    /// Whether the cluster has no primary of its own. The leader then commits the heartbeat.
    pub(crate) is_database_external: bool,
    /// It is set while requests wait for a switchover.
    pub(crate) write_pause: watch::Receiver<bool>,
    pub(crate) schema: watch::Receiver<bool>,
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

impl OutageRecorder {
    pub(crate) fn start(self, tasks: &Tasks) {
        let evidence = watch::Sender::new(Evidence::new(Instant::now()));
        let unrecorded = Unrecorded::default();
        let recording = record(self.consensus.clone(), unrecorded.clone());
        tasks.spawn_periodic("outage record", progress::MAX_AGE, tasks.until_shutdown(recording));
        let observing = observe(self.consensus.clone(), evidence.clone());
        tasks.spawn_event_loop("outage causes", tasks.until_shutdown(observing));
        let measuring = self.measure(evidence, unrecorded);
        tasks.spawn_periodic("heartbeat", progress::MAX_AGE, tasks.until_shutdown(measuring));
    }

    fn has_heartbeat_role(&self) -> bool {
        if self.is_database_external {
            return self.consensus.leadership().borrow().is_leader;
        }
        let state = self.consensus.state().borrow().clone();
        let config = state.database().replication_config.as_ref();
        config.is_some_and(|config| config.primary == self.consensus.me())
    }

    /// Resolves when the role is as wanted.
    async fn wait_for_role(&self, is_wanted: bool) {
        let mut states = self.consensus.state();
        let mut leadership = self.consensus.leadership();
        while self.has_heartbeat_role() != is_wanted {
            tokio::select! {
                Ok(()) = states.changed() => {}
                Ok(()) = leadership.changed() => {}
                else => std::future::pending().await,
            }
        }
    }

    async fn measure(self, evidence: watch::Sender<Evidence>, unrecorded: Unrecorded) {
        drop(progress::idle(self.schema.clone().wait_for(|ready| *ready)).await);
        loop {
            progress::record_success();
            progress::idle(self.wait_for_role(true)).await;
            tokio::select! {
                () = self.wait_for_role(false) => {}
                () = self.commit_heartbeats(&evidence, &unrecorded) => {}
            }
        }
    }

    async fn commit_heartbeats(&self, evidence: &watch::Sender<Evidence>, unrecorded: &Unrecorded) {
        let mut term = Term::default();
        loop {
            let attempt = tokio::time::timeout(COMMIT_TIMEOUT.get(), self.commit(&mut term, evidence, unrecorded));
            let result = attempt.await.context("a heartbeat timed out").flatten();
            let delay = if progress::record(result).is_ok() {
                HEARTBEAT_INTERVAL
            } else {
                RETRY_DELAY
            };
            tokio::time::sleep(delay).await;
        }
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
        anyhow::ensure!(self.has_heartbeat_role(), "another node has the primary");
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
        // On average, writes stop halfway between two heartbeats.
        let margin = gap.min(HEARTBEAT_INTERVAL) / 2;
        let start = end - (gap - margin);
        let drill = conclave_drill::is_drill_running(&self.consensus.state().borrow(), start);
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
async fn record(consensus: Consensus, unrecorded: Unrecorded) {
    let mut changes = unrecorded.subscribe();
    loop {
        let next = changes.borrow_and_update().front().cloned();
        let Some(outage) = next else {
            progress::record_success();
            drop(progress::idle(changes.changed()).await);
            continue;
        };
        match progress::record(commit_outage(&consensus, &outage).await) {
            Ok(()) => unrecorded.send_modify(|outages| drop(outages.pop_front())),
            Err(_) => tokio::time::sleep(RECORD_RETRY_DELAY).await,
        }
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
