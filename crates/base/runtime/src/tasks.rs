//! Task ownership: a component holds a [`Tasks`], spawns through it, and stops it.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use crate::job::{BoxedWork, Driver, Job, JobSettings, Work};
use crate::progress::{Registry, TaskProgress, Tracker};
use crate::{Shutdown, ShutdownTrigger, watched};

/// A set of tasks with one owner and one shutdown signal. The tasks run on the runtime in which the set was created,
/// regardless of where they are spawned from.
#[derive(Debug, Clone)]
pub struct Tasks {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    owner: String,
    /// `None` if the set was created outside a runtime. Its tasks then run on the runtime that spawns them.
    runtime: Option<Handle>,
    tracker: TaskTracker,
    trigger: ShutdownTrigger,
    running: Mutex<Vec<(u64, &'static str)>>,
    next_id: std::sync::atomic::AtomicU64,
    /// The name of the first critical task that failed in this set or its children.
    failure: watch::Sender<Option<&'static str>>,
    /// The permanent tasks of this set and its children.
    registry: Registry,
}

/// A running task. Dropping the handle leaves the task running under its owner.
#[derive(Debug)]
pub struct TaskHandle<T> {
    handle: tokio::task::JoinHandle<Option<T>>,
}

/// The task exited without a result, because it panicked or was aborted. A panic is logged with the task's name.
#[derive(Debug, thiserror::Error)]
#[error("a task panicked or was aborted; the log has its name")]
pub struct TaskFailed;

impl From<TaskFailed> for std::io::Error {
    fn from(error: TaskFailed) -> Self {
        Self::other(error)
    }
}

/// The outcome of [`Tasks::stop`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopReport {
    /// Every task exited in time.
    Clean,
    /// These tasks were still running at the deadline and were abandoned.
    StillRunning(Vec<&'static str>),
}

impl Tasks {
    /// Creates an empty set with its own shutdown signal. `owner` appears in logs.
    pub fn new(owner: impl Into<String>) -> Self {
        Self::with_trigger(
            owner.into(),
            Handle::try_current().ok(),
            ShutdownTrigger::new(),
            watch::Sender::default(),
            Registry::default(),
        )
    }

    /// Like [`Self::new`], but the tasks run on the given runtime.
    pub fn on_runtime(runtime: &Handle, owner: impl Into<String>) -> Self {
        Self::with_trigger(
            owner.into(),
            Some(runtime.clone()),
            ShutdownTrigger::new(),
            watch::Sender::default(),
            Registry::default(),
        )
    }

    /// Creates a set that shuts down with this one, and can also be stopped independently.
    pub fn child(&self, owner: impl Into<String>) -> Self {
        Self::with_trigger(
            owner.into(),
            self.inner.runtime.clone(),
            self.shutdown().child(),
            self.inner.failure.clone(),
            self.inner.registry.clone(),
        )
    }

    fn with_trigger(
        owner: String,
        runtime: Option<Handle>,
        trigger: ShutdownTrigger,
        failure: watch::Sender<Option<&'static str>>,
        registry: Registry,
    ) -> Self {
        let inner = Inner {
            owner,
            runtime,
            tracker: TaskTracker::new(),
            trigger,
            running: Mutex::default(),
            next_id: std::sync::atomic::AtomicU64::new(0),
            failure,
            registry,
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the shutdown signal for the tasks in this set.
    pub fn shutdown(&self) -> Shutdown {
        self.inner.trigger.signal()
    }

    /// Returns a future that runs `work` until it completes or this set shuts down.
    pub fn until_shutdown<F: Future>(&self, work: F) -> impl Future<Output = ()> + use<F> {
        let shutdown = self.shutdown();
        let work = Box::pin(work);
        async move { drop(shutdown.run_until(work).await) }
    }

    /// Spawns `work` under `name`. A panic is logged and affects only that task.
    pub fn spawn<T, F>(&self, name: &'static str, work: F) -> TaskHandle<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        self.spawn_boxed(name, Box::pin(work))
    }

    /// With a trait object, the compiler generates Tokio's task code for each result type instead of each caller. The
    /// wrappers below also do not copy a large future on the stack, which would overflow it in an unoptimized build.
    fn spawn_boxed<T: Send + 'static>(&self, name: &'static str, work: BoxFuture<'static, T>) -> TaskHandle<T> {
        let inner = Arc::clone(&self.inner);
        let id = inner.next_id.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        inner.lock_running().push((id, name));
        let entry = RunningEntry { inner, id };
        let work = watched(name, async move {
            let outcome = std::panic::AssertUnwindSafe(work).catch_unwind().await;
            let owner = entry.inner.owner.clone();
            drop(entry);
            match outcome {
                Ok(output) => Some(output),
                Err(_) => {
                    tracing::error!(task = name, owner, "task panicked; this is a bug");
                    None
                }
            }
        });
        let handle = match &self.inner.runtime {
            Some(runtime) => self.inner.tracker.spawn_on(work, runtime),
            None => self.inner.tracker.spawn(work),
        };
        TaskHandle { handle }
    }

    /// Spawns a permanent task that runs the rounds of a background job.
    ///
    /// A permanent task must run until shutdown. If it panics or returns earlier, [`Self::critical_failure`] resolves,
    /// so that the process can restart instead of running without it.
    pub fn spawn_job(&self, job: Job, work: impl Work) {
        self.spawn_boxed_job(job, Box::new(work));
    }

    fn spawn_boxed_job(&self, job: Job, work: Box<dyn BoxedWork>) {
        let name = job.settings.name;
        let tracker = self.inner.registry.register(name, Some(job.settings));
        let driver = Driver::new(job, work, Arc::clone(&tracker), self.shutdown());
        self.spawn_permanent(name, tracker, driver.run());
    }

    /// Returns the settings of the jobs of this set and of its children.
    pub fn jobs(&self) -> Vec<JobSettings> {
        self.inner.registry.jobs()
    }

    /// Runs a job's next round without its delay, and waits for the end of that round. Returns at once if the job is
    /// suspended or does not exist. Tests use this to measure jobs with long intervals.
    pub async fn run_job_now(&self, name: &str) {
        if let Some(round) = self.inner.registry.request_round(name) {
            let _closed = round.await;
        }
    }

    /// Spawns a permanent task that has nothing to do until an event arrives, such as a listener. It is overdue only
    /// while it blocks its thread, so a probe must use what it serves.
    pub fn spawn_event_loop<F>(&self, name: &'static str, work: F)
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let tracker = self.inner.registry.register(name, None);
        self.spawn_permanent(name, tracker, Box::pin(work).map(drop).boxed());
    }

    /// Returns the progress of the permanent tasks of this set and of its children.
    pub fn progress(&self) -> Vec<TaskProgress> {
        self.inner.registry.progress()
    }

    /// Removes the tasks of stopped children from [`Self::progress`], in which they would become overdue.
    pub fn unregister_stopped(&self) {
        self.inner.registry.remove_ended();
    }

    fn spawn_permanent(&self, name: &'static str, tracker: Arc<Tracker>, work: BoxFuture<'static, ()>) {
        let failure = self.inner.failure.clone();
        let shutdown = self.shutdown();
        let work = tracker.track(work);
        self.spawn(name, async move {
            let outcome = std::panic::AssertUnwindSafe(work).catch_unwind().await;
            if !shutdown.is_requested() {
                failure.send_modify(|first| *first = first.or(Some(name)));
            }
            if let Err(panic) = outcome {
                std::panic::resume_unwind(panic);
            }
        });
    }

    /// Waits until a critical task of this set or of its children has failed, and returns the task's name.
    pub async fn critical_failure(&self) -> &'static str {
        let mut failure = self.inner.failure.subscribe();
        // This set owns the sender, so the channel cannot close.
        let name = failure.wait_for(Option::is_some).await.ok().and_then(|name| *name);
        name.unwrap_or_default()
    }

    /// Signals the tasks to shut down, without waiting for them.
    pub fn request_stop(&self) {
        self.inner.trigger.fire();
    }

    /// Signals the tasks to shut down, and waits for them for at most `deadline`.
    pub async fn stop(&self, deadline: Duration) -> StopReport {
        self.inner.trigger.fire();
        self.inner.tracker.close();
        if tokio::time::timeout(deadline, self.inner.tracker.wait()).await.is_ok() {
            return StopReport::Clean;
        }
        let left: Vec<_> = self.inner.lock_running().iter().map(|(_, name)| *name).collect();
        tracing::warn!(
            owner = self.inner.owner,
            ?left,
            "some tasks are still running after the shutdown timeout"
        );
        StopReport::StillRunning(left)
    }
}

impl Inner {
    fn lock_running(&self) -> parking_lot::MutexGuard<'_, Vec<(u64, &'static str)>> {
        self.running.lock()
    }
}

/// A guard that removes a task from the running list, even if its future is dropped.
struct RunningEntry {
    inner: Arc<Inner>,
    id: u64,
}

impl Drop for RunningEntry {
    fn drop(&mut self) {
        self.inner.lock_running().retain(|(id, _)| *id != self.id);
    }
}

impl<T> TaskHandle<T> {
    /// Waits for the task to finish.
    ///
    /// # Errors
    /// [`TaskFailed`] if it panicked or was aborted.
    pub async fn join(self) -> Result<T, TaskFailed> {
        self.handle.await.ok().flatten().ok_or(TaskFailed)
    }

    /// Cancels the task at its next await point.
    pub fn abort(&self) {
        self.handle.abort();
    }

    /// Returns whether the task has finished.
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stop_waits_for_tasks_that_observe_shutdown() {
        let tasks = Tasks::new("test");
        let shutdown = tasks.shutdown();
        let handle = tasks.spawn("listener", async move {
            shutdown.requested().await;
            7
        });
        assert_eq!(tasks.stop(Duration::from_secs(5)).await, StopReport::Clean);
        assert_eq!(handle.join().await.unwrap(), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn stop_reports_tasks_that_do_not_exit() {
        let tasks = Tasks::new("test");
        tasks.spawn("deaf", std::future::pending::<()>());
        assert_eq!(
            tasks.stop(Duration::from_secs(1)).await,
            StopReport::StillRunning(vec!["deaf"])
        );
    }

    #[tokio::test]
    async fn panic_affects_only_one_task() {
        let tasks = Tasks::new("test");
        let failing = tasks.spawn("failing", async { panic!("expected by the test") });
        let fine = tasks.spawn("fine", async { 1 });
        assert!(failing.join().await.is_err());
        assert_eq!(fine.join().await.unwrap(), 1);
        assert_eq!(tasks.stop(Duration::from_secs(1)).await, StopReport::Clean);
    }

    #[tokio::test]
    async fn a_child_stops_with_its_parent() {
        let parent = Tasks::new("parent");
        let child = parent.child("child");
        let shutdown = child.shutdown();
        parent.stop(Duration::from_secs(1)).await;
        assert!(shutdown.is_requested());
    }

    #[tokio::test]
    async fn critical_task_fails_by_panicking_or_returning_before_shutdown() {
        let parent = Tasks::new("parent");
        parent
            .child("child")
            .spawn_event_loop("panics", async { panic!("expected by the test") });
        assert_eq!(parent.critical_failure().await, "panics");

        let tasks = Tasks::new("test");
        tasks.spawn_event_loop("returns", async {});
        assert_eq!(tasks.critical_failure().await, "returns");

        let tasks = Tasks::new("test");
        let shutdown = tasks.shutdown();
        tasks.spawn_event_loop("waits", async move { shutdown.requested().await });
        assert_eq!(tasks.stop(Duration::from_secs(60)).await, StopReport::Clean);
        assert_eq!(tasks.critical_failure().now_or_never(), None);
    }
}
