//! Evidence that a permanent task makes progress.
//!
//! A task that is spawned with [`crate::Tasks::spawn_periodic`] calls [`record_success`] after each successful round.
//! It is overdue once its last success is too old, so a task that hangs, keeps failing or never reports shows in the
//! status. The functions of this module do nothing outside such a task.

use std::fmt::Display;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::FailureTimeout;

/// The limit for a task that has a round every few seconds.
pub const MAX_AGE: Duration = Duration::from_secs(120);
/// The time that a round may take if its work grows with the user's data.
pub const LONG_ROUND: Duration = Duration::from_secs(6 * 3600);
/// A task that has not returned from one poll for this long is blocked in a system call or on a lock.
const MAX_POLL_TIME: FailureTimeout = FailureTimeout::from_secs(30);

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
}

#[derive(Debug)]
struct Tracker {
    name: &'static str,
    max_age: Option<Duration>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    last_success: Option<Instant>,
    /// The time from which the task's limit counts.
    counted_from: Instant,
    /// The time that the current step may take in addition to the task's limit.
    allowance: Duration,
    poll_started: Option<Instant>,
    /// See [`mark_overdue`].
    failing_since: Option<Instant>,
    /// Whether the error of an overdue task has been logged.
    is_logged: bool,
}

impl Tracker {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn progress(&self) -> TaskProgress {
        let state = self.state();
        let age = state.counted_from.elapsed();
        let limit = self.max_age.map(|max_age| max_age.saturating_add(state.allowance));
        let late = limit.filter(|limit| age > *limit).map(|_| age);
        let poll_time = state.poll_started.map(|started| started.elapsed());
        let max_poll_time = MAX_POLL_TIME.get().saturating_add(state.allowance);
        let blocked = poll_time.filter(|time| *time > max_poll_time);
        let failing = state.failing_since.map(|since| since.elapsed());
        TaskProgress {
            name: self.name,
            since_success: state.last_success.map(|at| at.elapsed()),
            max_age: self.max_age,
            overdue: failing.or(late).or(blocked),
        }
    }
}

/// The permanent tasks of a task set and its children. Clones share the list.
#[derive(Debug, Clone, Default)]
pub(crate) struct Registry(Arc<Mutex<Vec<Arc<Tracker>>>>);

impl Registry {
    /// Registers `work` and returns the future that runs it. The limit is multiplied by `timeout_scale`.
    pub(crate) fn track<F: Future>(
        &self,
        name: &'static str,
        max_age: Option<Duration>,
        work: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let state = State {
            last_success: None,
            counted_from: Instant::now(),
            allowance: Duration::ZERO,
            poll_started: None,
            failing_since: None,
            is_logged: false,
        };
        let tracker = Arc::new(Tracker {
            name,
            max_age: max_age.map(|max_age| max_age * crate::timeout_scale()),
            state: Mutex::new(state),
        });
        self.trackers().push(Arc::clone(&tracker));
        let work = Box::pin(work);
        async move {
            let mut work = pin!(CURRENT.scope(Arc::clone(&tracker), work));
            std::future::poll_fn(|context| {
                tracker.state().poll_started = Some(Instant::now());
                let poll = work.as_mut().poll(context);
                tracker.state().poll_started = None;
                poll
            })
            .await
        }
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

/// Records that the current task has completed a round of its work.
pub fn record_success() {
    let Some(tracker) = current() else { return };
    let now = Instant::now();
    let mut state = tracker.state();
    state.last_success = Some(now);
    state.counted_from = now;
    state.failing_since = None;
    state.is_logged = false;
}

/// Makes the current task overdue until its next success. A task needs this if its failed rounds spend most of their
/// time in [`allow`] or [`idle`], because that time does not count towards its limit.
pub fn mark_overdue(failing_since: Instant) {
    if let Some(tracker) = current() {
        tracker.state().failing_since = Some(failing_since);
    }
}

/// Records that a round has failed. The first error after the task has become overdue is logged, because the status is
/// public and does not show it.
pub fn record_failure(error: &dyn Display) {
    let Some(tracker) = current().filter(|tracker| tracker.progress().overdue.is_some()) else {
        return;
    };
    let was_logged = std::mem::replace(&mut tracker.state().is_logged, true);
    if !was_logged {
        tracing::warn!(task = tracker.name, %error, "a periodic task keeps failing; retrying");
    }
}

/// Records the result of a round, and returns it.
///
/// # Errors
/// Returns the error of `result`.
pub fn record<T, E: Display>(result: Result<T, E>) -> Result<T, E> {
    match &result {
        Ok(_) => record_success(),
        Err(error) => record_failure(error),
    }
    result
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

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::Tasks;

    const LIMIT: Duration = Duration::from_secs(10);

    fn overdue(tasks: &Tasks) -> Vec<&'static str> {
        let late = tasks.progress().into_iter().filter(|task| task.overdue.is_some());
        late.map(|task| task.name).collect()
    }

    async fn repeat(round: impl Fn()) {
        loop {
            round();
            sleep(LIMIT / 4).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_is_overdue_unless_it_keeps_succeeding() {
        let tasks = Tasks::new("test");
        tasks.spawn_periodic("works", LIMIT, repeat(record_success));
        tasks.spawn_periodic("fails", LIMIT, repeat(|| record(Err::<(), _>("broken")).unwrap_or(())));
        tasks.spawn_periodic("never reports", LIMIT, repeat(|| ()));
        tasks.child("child").spawn_periodic("hangs", LIMIT, async {
            record_success();
            std::future::pending::<()>().await;
        });
        tasks.spawn_event_loop("waits for events", std::future::pending::<()>());
        sleep(LIMIT / 2).await;
        assert_eq!(overdue(&tasks), [""; 0]);
        sleep(LIMIT).await;
        assert_eq!(overdue(&tasks), ["fails", "never reports", "hangs"]);
    }

    #[tokio::test(start_paused = true)]
    async fn allowed_time_does_not_count_and_is_no_success() {
        let tasks = Tasks::new("test");
        tasks.spawn_periodic("idle", LIMIT, idle(std::future::pending::<()>()));
        tasks.spawn_periodic("long step", LIMIT, allow(LIMIT * 5, std::future::pending::<()>()));
        tasks.spawn_periodic("after a long step", LIMIT, async {
            allow(LIMIT * 5, sleep(LIMIT * 4)).await;
            std::future::pending::<()>().await;
        });
        sleep(LIMIT * 9 / 2).await;
        assert_eq!(overdue(&tasks), [""; 0]);
        sleep(LIMIT * 2).await;
        assert_eq!(overdue(&tasks), ["long step", "after a long step"]);
        assert!(tasks.progress().iter().all(|task| task.since_success.is_none()));
    }
}
