//! Evidence that a permanent task makes progress.
//!
//! The driver of [`crate::job`] records the result of each round here. A job is overdue once it has hung or kept
//! failing for too long, which the status shows. The functions of this module do nothing outside a permanent task.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::FailureTimeout;
use crate::job::JobSettings;

/// The limit for a task that has a round every few seconds.
pub const MAX_AGE: Duration = Duration::from_secs(120);
/// The time that a round may take if its work grows with the user's data.
pub const LONG_ROUND: Duration = Duration::from_secs(6 * 3600);
/// A task that has not returned from one poll for this long is blocked in a system call or on a lock.
const MAX_POLL_TIME: FailureTimeout = FailureTimeout::from_secs(30);
/// The number of failed rounds that long work may outlast. Each failover fails a round, and a backlog can span several.
const TOLERATED_FAILURES: u32 = 3;

tokio::task_local! {
    static CURRENT: Arc<Tracker>;
}

/// The progress of one permanent task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskProgress {
    pub name: &'static str,
    /// The time since the last success, or `None` if there has been none.
    pub since_success: Option<Duration>,
    /// The maximum time between two successes, or `None` for a task that only waits for events.
    pub max_age: Option<Duration>,
    /// The time without progress, if it exceeds the task's limit.
    pub overdue: Option<Duration>,
    /// The number of rounds that have failed since the last success.
    pub failures: u32,
    /// The number of rounds that an event has started before they were due.
    pub wakeups: u64,
}

#[derive(Debug)]
pub(crate) struct Tracker {
    name: &'static str,
    job: Option<JobSettings>,
    max_age: Option<Duration>,
    state: Mutex<State>,
    /// Ends the delay before a job's next round.
    pub(crate) round_request: Notify,
}

#[derive(Debug)]
struct State {
    last_success: Option<Instant>,
    /// The time from which the task's limit counts.
    counted_from: Instant,
    /// The time that the current step may take in addition to the task's limit.
    allowance: Duration,
    poll_started: Option<Instant>,
    /// Whether the job waits for a condition, such as the leadership.
    is_suspended: bool,
    failures: Option<Failures>,
    wakeups: u64,
    /// The callers that wait for a round to start and end. Dropping a sender releases its caller.
    round_waiters: Vec<oneshot::Sender<()>>,
}

/// The rounds that have failed since the last success.
#[derive(Debug, Clone, Copy)]
struct Failures {
    since: Instant,
    count: u32,
    /// Once this is set, only a success ends the report. An allowance or partial work does not.
    are_overdue: bool,
}

impl Tracker {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn progress(&self) -> TaskProgress {
        let state = self.state();
        let age = state.counted_from.elapsed();
        let limit = self.max_age.map(|max_age| max_age.saturating_add(state.allowance));
        let late = limit.filter(|limit| age > *limit).map(|_| age);
        let poll_time = state.poll_started.map(|started| started.elapsed());
        let max_poll_time = MAX_POLL_TIME.get().saturating_add(state.allowance);
        let blocked = poll_time.filter(|time| *time > max_poll_time);
        let overdue_failures = state.failures.filter(|failures| failures.are_overdue);
        let failing = overdue_failures.map(|failures| failures.since.elapsed());
        let since_success = if state.is_suspended {
            Some(Duration::ZERO)
        } else {
            state.last_success.map(|at| at.elapsed())
        };
        TaskProgress {
            name: self.name,
            since_success,
            max_age: self.max_age,
            overdue: failing.or(late).or(blocked),
            failures: state.failures.map_or(0, |failures| failures.count),
            wakeups: state.wakeups,
        }
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.state().failures.is_some()
    }

    pub(crate) fn set_suspended(&self, is_suspended: bool) {
        let mut state = self.state();
        state.is_suspended = is_suspended;
        state.round_waiters.clear();
        state.last_success = Some(Instant::now());
    }

    /// Makes the next round due, and returns a receiver that is closed after that round.
    fn request_round(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state();
        if !state.is_suspended {
            state.round_waiters.push(sender);
            self.round_request.notify_one();
        }
        receiver
    }

    pub(crate) fn take_round_waiters(&self) -> Vec<oneshot::Sender<()>> {
        std::mem::take(&mut self.state().round_waiters)
    }

    /// Keeps a job that has failed for too long overdue, whatever time its next round is allowed.
    pub(crate) fn record_round_start(&self) {
        let is_overdue = self.progress().overdue.is_some();
        if let Some(failures) = &mut self.state().failures {
            failures.are_overdue |= is_overdue;
        }
    }

    pub(crate) fn record_wakeup(&self) {
        self.state().wakeups += 1;
    }

    pub(crate) fn record_success(&self) {
        self.state().failures = None;
        self.record_partial_success();
    }

    pub(crate) fn record_partial_success(&self) {
        let mut state = self.state();
        state.counted_from = Instant::now();
        if state.failures.is_none() {
            state.last_success = Some(state.counted_from);
        }
    }

    pub(crate) fn record_failure(&self) {
        let mut state = self.state();
        let failures = state.failures.get_or_insert(Failures {
            since: Instant::now(),
            count: 0,
            are_overdue: false,
        });
        failures.count = failures.count.saturating_add(1);
        // Allowed time and partial work do not count towards the limit, so they could hide rounds that fail slowly.
        let has_lasted = self.max_age.is_some_and(|max_age| failures.since.elapsed() > max_age);
        failures.are_overdue |= has_lasted && failures.count > TOLERATED_FAILURES;
    }

    /// Runs `work` as the task that this tracker describes.
    pub(crate) async fn track(self: Arc<Self>, work: BoxFuture<'static, ()>) {
        let mut work = pin!(CURRENT.scope(Arc::clone(&self), work));
        std::future::poll_fn(|context| {
            self.state().poll_started = Some(Instant::now());
            let poll = work.as_mut().poll(context);
            self.state().poll_started = None;
            poll
        })
        .await;
    }
}

/// The permanent tasks of a task set and its children. Clones share the list.
#[derive(Debug, Clone, Default)]
pub(crate) struct Registry(Arc<Mutex<Vec<Arc<Tracker>>>>);

impl Registry {
    /// Registers a job or an event loop. A job's limit is multiplied by `timeout_scale`.
    pub(crate) fn register(&self, name: &'static str, job: Option<JobSettings>) -> Arc<Tracker> {
        let state = State {
            last_success: None,
            counted_from: Instant::now(),
            allowance: Duration::ZERO,
            poll_started: None,
            is_suspended: false,
            failures: None,
            wakeups: 0,
            round_waiters: Vec::new(),
        };
        let tracker = Arc::new(Tracker {
            name,
            job,
            max_age: job.map(|job| job.max_age * crate::timeout_scale()),
            state: Mutex::new(state),
            round_request: Notify::new(),
        });
        self.trackers().push(Arc::clone(&tracker));
        tracker
    }

    /// Removes the tasks that have ended. A task holds a reference to its tracker for as long as it runs.
    pub(crate) fn remove_ended(&self) {
        self.trackers().retain(|tracker| Arc::strong_count(tracker) > 1);
    }

    pub(crate) fn request_round(&self, name: &str) -> Option<oneshot::Receiver<()>> {
        let trackers = self.trackers();
        let tracker = trackers
            .iter()
            .find(|tracker| tracker.job.is_some() && tracker.name == name);
        tracker.map(|tracker| tracker.request_round())
    }

    pub(crate) fn jobs(&self) -> Vec<JobSettings> {
        self.trackers().iter().filter_map(|tracker| tracker.job).collect()
    }

    pub(crate) fn progress(&self) -> Vec<TaskProgress> {
        self.trackers().iter().map(|tracker| tracker.progress()).collect()
    }

    fn trackers(&self) -> MutexGuard<'_, Vec<Arc<Tracker>>> {
        self.0.lock()
    }
}

fn current() -> Option<Arc<Tracker>> {
    CURRENT.try_with(Arc::clone).ok()
}

/// Returns whether the caller runs in the task of a background job.
pub fn is_in_job() -> bool {
    current().is_some_and(|tracker| tracker.job.is_some())
}

/// Awaits a step that may take up to `limit`, in addition to the task's own limit. Its duration does not count towards
/// that limit.
pub async fn allow<F: Future>(limit: Duration, step: F) -> F::Output {
    let _allowance = current().map(|tracker| Allowance::begin(tracker, limit));
    step.await
}

/// Awaits an event that need not ever happen, such as an election, or a step that has its own timeout.
pub async fn idle<F: Future>(event: F) -> F::Output {
    allow(Duration::MAX, event).await
}

/// Ends an allowance when it is dropped, which also happens if the step is cancelled.
struct Allowance {
    tracker: Arc<Tracker>,
    started: Instant,
    previous: Duration,
}

impl Allowance {
    fn begin(tracker: Arc<Tracker>, limit: Duration) -> Self {
        let previous = std::mem::replace(&mut tracker.state().allowance, limit);
        Self {
            tracker,
            started: Instant::now(),
            previous,
        }
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        let mut state = self.tracker.state();
        state.allowance = self.previous;
        state.counted_from = Instant::now().min(state.counted_from + self.started.elapsed());
    }
}
