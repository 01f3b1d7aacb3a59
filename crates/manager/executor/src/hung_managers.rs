//! Releases the database locks of managers that have stopped responding.
//!
//! The kernel keeps the connections of a hung process alive, so PostgreSQL would hold its row locks forever.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use conclave_runtime::Tasks;
use conclave_runtime::job::{self, Condition, Job, Round, RoundError, RoundResult, Work};
use tokio::sync::watch;

use crate::handle::Executor;
use crate::owners::TAKEOVER_GRACE_PERIOD;

/// A statement of a hung manager may still be running, so the check is repeated, at last with this interval.
const MAX_INTERVAL: Duration = Duration::from_secs(60);

struct HungManagers {
    executor: Executor,
    live: watch::Receiver<Vec<String>>,
    known: Vec<String>,
    absent_since: HashMap<String, Instant>,
    delay: Option<Duration>,
}

impl Work for HungManagers {
    async fn round(&mut self) -> RoundResult {
        self.delay = None;
        let names = self.live.borrow_and_update().clone();
        // The leader may have been lost since the driver checked the condition.
        if names.is_empty() {
            return Ok(Round::NotDue);
        }
        self.absent_since
            .extend(self.known.drain(..).map(|name| (name, Instant::now())));
        self.absent_since.retain(|name, _| !names.contains(name));
        self.known = names;
        self.executor.terminate_sessions(&self.absent_since).await?;
        if let Some(latest) = self.absent_since.values().max() {
            let interval = MAX_INTERVAL.min(latest.elapsed() / 2);
            self.delay = Some(interval.max(TAKEOVER_GRACE_PERIOD.get()));
        }
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        job::changed(&mut self.live).await;
    }

    fn next_delay(&self) -> Option<Duration> {
        self.delay
    }
}

impl Executor {
    pub(crate) fn start_hung_manager_job(&self, tasks: &Tasks) {
        let live = self.inner.options.live.clone();
        // A manager without a leader does not know which others are alive.
        let has_leader = Condition::watch(live.clone(), |names| !names.is_empty());
        let job = Job::new("transactions of hung managers")
            .retry_after(TAKEOVER_GRACE_PERIOD.get())
            .only_while(has_leader)
            .quiet();
        let work = HungManagers {
            executor: self.clone(),
            live,
            known: Vec::new(),
            absent_since: HashMap::new(),
            delay: None,
        };
        tasks.spawn_job(job, work);
    }

    async fn terminate_sessions(&self, absent_since: &HashMap<String, Instant>) -> Result<(), RoundError> {
        let overdue = absent_since
            .iter()
            .filter(|(_, since)| since.elapsed() >= TAKEOVER_GRACE_PERIOD.get());
        let managers: Vec<String> = overdue.map(|(name, _)| name.clone()).collect();
        if managers.is_empty() {
            return Ok(());
        }
        let store = self.store();
        let sessions = tokio::time::timeout(store.timeout(), store.sessions_terminate(&managers)).await??;
        if sessions > 0 {
            tracing::warn!(?managers, sessions, "ended the transactions of unresponsive managers");
        }
        Ok(())
    }
}
