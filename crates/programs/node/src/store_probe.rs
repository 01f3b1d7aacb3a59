//! Checks continuously whether this node can connect and commit to the database, and reads what else the status needs
//! from it.

use std::time::Duration;

use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Live, Tasks, WaitTimer, clock};
use conclave_status::details::StoreDetails;
use conclave_store::{ProbeSession, Store, StoreError};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::stuck_executions::StuckExecutions;

/// The name of the periodic task.
pub(crate) const TASK: &str = "store probe";
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Every fourth probe checks that commits work. The others are only a round trip.
const PROBES_PER_COMMIT_CHECK: u32 = 4;
const PROBES_PER_DETAILS: u32 = 12;
const PROBES_PER_EXECUTION_CHECK: u32 = 24;
const PROBES_PER_CONNECTION: u32 = 72;
/// A probe that takes longer is abandoned together with its connection.
const PROBE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(10);
const DETAILS_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);
/// A probe that takes longer may mark the start of an outage.
const HUNG_AFTER: Duration = Duration::from_secs(1);
/// How long probes may fail or wait before the node stops being ready. Requests wait through a normal failover.
const READY_GRACE_PERIOD: FailureTimeout = FailureTimeout::from_secs(3);
/// How long probes may fail before other nodes take over this node's executions.
pub(crate) const UNREACHABLE_AFTER: FailureTimeout = FailureTimeout::from_secs(10);

/// The results of the probes so far.
#[derive(Debug, Clone, Default)]
struct Results {
    has_succeeded: bool,
    has_last_failed: bool,
    details: StoreDetails,
}

impl Results {
    fn has_last_succeeded(&self) -> bool {
        self.has_succeeded && !self.has_last_failed
    }
}

/// The running probe. Cheap to clone.
#[derive(Clone)]
pub(crate) struct StoreProbe {
    results: watch::Receiver<Results>,
    /// It runs from the start of a probe until one succeeds.
    wait: WaitTimer,
}

impl StoreProbe {
    /// Starts probing. `write_pause` is set during a switchover, during which the node stays ready.
    pub(crate) fn start(
        store: Store,
        write_pause: watch::Receiver<bool>,
        stuck_after: Live<Duration>,
        tasks: &Tasks,
    ) -> Self {
        let (publish, results) = watch::channel(Results::default());
        let wait = WaitTimer::default();
        let task = ProbeTask {
            store,
            write_pause,
            results: publish,
            wait: wait.clone(),
            session: None,
            probes: 0,
            details_error: None,
            stuck: StuckExecutions::new(stuck_after),
        };
        tasks.spawn_job(Job::new(TASK).every(PROBE_INTERVAL).quiet(), task);
        Self { results, wait }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.results.borrow().has_succeeded && self.wait.current() < READY_GRACE_PERIOD.get()
    }

    /// Returns whether the last probe succeeded, and the current one is not late.
    pub(crate) fn responds(&self) -> bool {
        self.is_ready() && !self.results.borrow().has_last_failed
    }

    /// Returns whether the probes have been failing for much longer than a failover takes.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.wait.current() >= UNREACHABLE_AFTER.get()
    }

    pub(crate) fn details(&self) -> StoreDetails {
        let results = self.results.borrow();
        let wait = self.wait.current();
        let is_failing = results.has_last_failed || wait >= HUNG_AFTER;
        StoreDetails {
            failing_since: is_failing.then(|| clock::now() - wait),
            has_committed: results.has_succeeded,
            commits_failing: results.has_succeeded && self.is_unreachable(),
            ..results.details.clone()
        }
    }
}

struct ProbeTask {
    store: Store,
    write_pause: watch::Receiver<bool>,
    results: watch::Sender<Results>,
    wait: WaitTimer,
    session: Option<ProbeSession>,
    /// The number of probes on the current connection.
    probes: u32,
    stuck: StuckExecutions,
    /// Why the current probe could not read the details. That stalls the task, but leaves the node ready.
    details_error: Option<StoreError>,
}

impl Work for ProbeTask {
    async fn round(&mut self) -> RoundResult {
        let mut pause = self.write_pause.clone();
        let switchover = async {
            if pause.wait_for(|is_paused| *is_paused).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let has_succeeded = self.results.borrow().has_succeeded;
        tokio::select! {
            biased;
            // A switchover closes the connection. The probes then continue on the new primary.
            () = switchover, if has_succeeded => {
                self.session = None;
                self.wait.set_waiting(false);
                Err("writes are paused for a switchover".into())
            }
            result = self.probe_and_record() => result,
        }
    }
}

impl ProbeTask {
    async fn probe_and_record(&mut self) -> RoundResult {
        self.wait.set_waiting(true);
        let result = tokio::time::timeout(PROBE_TIMEOUT.get(), self.probe()).await;
        let result = result.unwrap_or_else(|_| Err(StoreError::Unavailable("a probe timed out".into())));
        let has_failed = result.is_err();
        self.wait.set_waiting(has_failed);
        self.results.send_modify(|results| {
            results.has_succeeded |= !has_failed;
            results.has_last_failed = has_failed;
        });
        match result.err().or(self.details_error.take()) {
            Some(error) => Err(error.into()),
            None => Ok(Round::Done),
        }
    }

    async fn probe(&mut self) -> Result<(), StoreError> {
        // A connection that was closed since the last probe is no failure, if a new one works.
        let kept = match self.session.take().filter(|_| self.probes < PROBES_PER_CONNECTION) {
            Some(session) => session.ping().await.is_ok().then_some(session),
            None => None,
        };
        let session = match kept {
            Some(session) => session,
            None => {
                self.probes = 0;
                self.store.probe_session_after_requests().await?
            }
        };
        if self.probes.is_multiple_of(PROBES_PER_COMMIT_CHECK) {
            // The heartbeat usually shows that commits work, but only this node's own commit ends a failure.
            let sees_commit = session.sees_recent_commit(conclave_net::FULL_SIZE_PROBE_BYTES).await?;
            if !sees_commit || !self.results.borrow().has_last_succeeded() {
                session.commit().await?;
            }
        }
        if self.probes.is_multiple_of(PROBES_PER_DETAILS) {
            self.wait.set_waiting(false);
            // A lock on a user's table must not make the node unready.
            let reading = tokio::time::timeout(DETAILS_TIMEOUT.get(), self.read_details(&session)).await;
            let timed_out = || StoreError::Unavailable("reading the database's state timed out".into());
            self.details_error = reading.unwrap_or_else(|_| Err(timed_out())).err();
            if self.details_error.is_some() {
                return Ok(());
            }
        }
        self.probes += 1;
        self.session = Some(session);
        Ok(())
    }

    async fn read_details(&mut self, session: &ProbeSession) -> Result<(), StoreError> {
        let facts = session.facts().await?;
        self.results.send_modify(|Results { details, .. }| {
            details.sessions = facts.sessions.unsigned_abs();
            details.max_sessions = facts.max_sessions.unsigned_abs();
            details.blocked_sessions = facts.blocked_sessions.unsigned_abs();
            details.blocking_pids = facts.blocking_pids;
        });
        let maintenance_since = session.maintenance_since().await?;
        self.results
            .send_modify(|results| results.details.maintenance_since = maintenance_since);
        let has_stuck = !self.results.borrow().details.stuck_executions.is_empty();
        if has_stuck || self.probes.is_multiple_of(PROBES_PER_EXECUTION_CHECK) {
            let stuck = self.stuck.update(&session.active_executions().await?, Instant::now());
            let pending = stuck.iter().filter(|execution| execution.is_pending);
            self.results.send_modify(|results| {
                results.details.stuck_executions = stuck.iter().map(|execution| execution.id).collect();
                results.details.unstarted_executions = pending.map(|execution| execution.id).collect();
            });
        }
        Ok(())
    }
}
