//! Tells background jobs whether they have anything to poll for.
//!
//! One statement checks all kinds of work, and the jobs of a node share its result. Triggers announce new work in
//! between. A lost notification delays work only until the next check.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Store, StoreError};

/// The payload of a notification is the name of a [`WorkKind`].
pub(crate) const WORK_CHANNEL: &str = "conclave_work";
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// One locked table must not block the jobs that use other tables.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// A job starts polling this long before scheduled work is due.
const LOOKAHEAD: Duration = Duration::from_secs(15);
// Work would otherwise become due while the result of the previous check still hides it.
const _: () = assert!(LOOKAHEAD.as_millis() > CHECK_INTERVAL.as_millis() + CHECK_TIMEOUT.as_millis());

/// A kind of work that a background job polls for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WorkKind {
    Executions,
    SystemExecutions,
    Schedules,
    PluginUpdates,
    PluginInstallations,
    Policies,
    Webhooks,
    LogBundles,
    ClockRepair,
    RequestCleanup,
}

/// Each kind has a name, and a query that returns a row if its job may have work before the next check. `$1` is
/// the lookahead in seconds.
const KINDS: [(WorkKind, &str, &str); 10] = [
    (
        WorkKind::Executions,
        "executions",
        concat!(
            "SELECT FROM executions WHERE status NOT IN ",
            ended!(),
            " AND (status <> 'scheduled' OR scheduled_for <= now() + $1::float8 * interval '1 s')"
        ),
    ),
    (
        WorkKind::SystemExecutions,
        "system_executions",
        concat!(
            "SELECT FROM executions WHERE is_system_workflow AND status NOT IN ",
            ended!()
        ),
    ),
    (
        WorkKind::Schedules,
        "schedules",
        "SELECT FROM execution_schedules WHERE enabled AND next_occurrence <= now() + $1::float8 * interval '1 s'",
    ),
    (
        WorkKind::PluginUpdates,
        "plugin_updates",
        "SELECT FROM plugins_updates WHERE state = 'executing_workflow'",
    ),
    (
        WorkKind::PluginInstallations,
        "plugin_installations",
        "SELECT FROM plugin_states WHERE NOT is_agent AND state = 'pending-install'",
    ),
    (
        WorkKind::Policies,
        "policies",
        "SELECT WHERE (SELECT min(row_id) FROM deployments WHERE groups @? '$.*.policies.*') IS NOT NULL",
    ),
    (
        WorkKind::Webhooks,
        "webhooks",
        "SELECT FROM health.webhook_deliveries WHERE state = 'pending'",
    ),
    (
        WorkKind::LogBundles,
        "log_bundles",
        "SELECT FROM log_bundles WHERE status = 'creating'",
    ),
    (
        WorkKind::ClockRepair,
        "clock_repair",
        "SELECT FROM health.clock WHERE greatest(horizon, latest) > now() + interval '1 minute'",
    ),
    (
        WorkKind::RequestCleanup,
        "request_cleanup",
        "SELECT FROM requests.file_cleanups WHERE due_at <= now() + $1::float8 * interval '1 s'
        UNION ALL SELECT WHERE (SELECT min(expires_at) FROM requests.idempotency_keys) <= now()",
    ),
];

#[derive(Default)]
pub(crate) struct PendingWork(Mutex<State>);

#[derive(Default)]
struct State {
    /// The start of the latest check, which may still be running.
    checked_at: Option<Instant>,
    /// The kinds without work. It is empty while nothing is known.
    idle: HashSet<WorkKind>,
    announced_at: HashMap<WorkKind, Instant>,
}

impl State {
    /// Returns whether the caller must run a check. Other callers use the previous result meanwhile.
    fn begin_check(&mut self, now: Instant) -> bool {
        let is_due = self.checked_at.is_none_or(|at| now >= at + CHECK_INTERVAL);
        if is_due {
            self.checked_at = Some(now);
        }
        is_due
    }

    fn finish_check(&mut self, started: Instant, mut idle: HashSet<WorkKind>) {
        // The check may have missed work that was announced while it ran.
        idle.retain(|kind| self.announced_at.get(kind).is_none_or(|at| *at < started));
        self.idle = idle;
    }

    fn announce(&mut self, kind: WorkKind, now: Instant) {
        self.idle.remove(&kind);
        self.announced_at.insert(kind, now);
    }
}

impl PendingWork {
    /// Handles a notification on [`WORK_CHANNEL`]. A newer release may send unknown names.
    pub(crate) fn announce(&self, payload: &str) {
        if let Some((kind, ..)) = KINDS.iter().find(|(_, name, _)| *name == payload) {
            self.0.lock().announce(*kind, Instant::now());
        }
    }
}

impl Store {
    /// Returns `false` if a job can skip its poll. If the check fails, all jobs poll and report their own errors.
    pub async fn may_have_work(&self, kind: WorkKind) -> bool {
        let state = &self.pending_work.0;
        let started = Instant::now();
        let is_due = state.lock().begin_check(started);
        if is_due {
            let idle = match tokio::time::timeout(CHECK_TIMEOUT, Box::pin(self.kinds_without_work())).await {
                Ok(Ok(idle)) => idle,
                failure => {
                    tracing::debug!(?failure, "failed to check for pending work; each job polls separately");
                    HashSet::new()
                }
            };
            state.lock().finish_check(started, idle);
        }
        !state.lock().idle.contains(&kind)
    }

    /// Makes [`Self::may_have_work`] return `true` until its next check. The work must have been committed.
    pub fn expect_work(&self, kind: WorkKind) {
        self.pending_work.0.lock().announce(kind, Instant::now());
    }

    async fn kinds_without_work(&self) -> Result<HashSet<WorkKind>, StoreError> {
        let columns = KINDS.map(|(_, name, query)| format!("EXISTS ({query}) AS {name}"));
        let sql = format!("SELECT {}", columns.join(", "));
        let row = self.client().await?.read_one(&sql, &[&LOOKAHEAD.as_secs_f64()]).await?;
        let idle = KINDS.iter().filter(|(_, name, _)| !row.get::<_, bool>(*name));
        Ok(idle.map(|(kind, ..)| *kind).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_announced_during_a_check_stays_pending_until_the_next_check() {
        let both = HashSet::from([WorkKind::Schedules, WorkKind::Webhooks]);
        let mut state = State::default();
        let first = Instant::now();
        assert!(state.begin_check(first));
        assert!(!state.begin_check(first + CHECK_INTERVAL / 2));
        state.announce(WorkKind::Schedules, first);
        state.finish_check(first, both.clone());
        assert_eq!(state.idle, HashSet::from([WorkKind::Webhooks]));

        let second = first + CHECK_INTERVAL;
        assert!(state.begin_check(second));
        state.finish_check(second, both.clone());
        assert_eq!(state.idle, both);
    }
}
