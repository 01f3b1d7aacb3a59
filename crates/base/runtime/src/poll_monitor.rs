//! Detects tasks that block a worker thread.
//!
//! A worker thread polls many tasks. A poll that computes for a long time or blocks delays all the others, so it is
//! counted and the task is named in the log. Time that the thread spent waiting for a CPU is not attributed to the task
//! and is counted separately.

use std::cell::RefCell;
use std::fmt::Display;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use crate::RuntimeKind;

/// A poll that takes longer than this is considered slow.
const SLOW_POLL_THRESHOLD: Duration = Duration::from_millis(20);
/// Maximum age of the cached CPU wait time at the start of a poll. Waits within this time excuse a slow poll, and a
/// shorter time costs a system call for most requests.
const SCHEDSTAT_MAX_AGE: Duration = Duration::from_millis(100);

/// Counts of slow polls since the process started.
#[derive(Debug, Default)]
pub struct SlowPolls {
    blocked: AtomicU64,
    starved: AtomicU64,
}

static CONTROL_PLANE: SlowPolls = SlowPolls::new();
static STATUS_PORT: SlowPolls = SlowPolls::new();
static SERVICES: SlowPolls = SlowPolls::new();

impl SlowPolls {
    const fn new() -> Self {
        Self {
            blocked: AtomicU64::new(0),
            starved: AtomicU64::new(0),
        }
    }

    /// Returns the counters of a runtime.
    pub fn for_runtime(runtime_kind: RuntimeKind) -> &'static Self {
        match runtime_kind {
            RuntimeKind::ControlPlane => &CONTROL_PLANE,
            RuntimeKind::StatusPort => &STATUS_PORT,
            RuntimeKind::Services => &SERVICES,
        }
    }

    /// Returns how often a task blocked its thread.
    pub fn blocked(&self) -> u64 {
        self.blocked.load(Ordering::Relaxed)
    }

    /// Returns how often a poll was slow because the thread had to wait for a CPU.
    pub fn starved(&self) -> u64 {
        self.starved.load(Ordering::Relaxed)
    }
}

thread_local! {
    static THREAD: RefCell<Option<ThreadMonitor>> = const { RefCell::new(None) };
}

/// The monitoring state of one thread.
struct ThreadMonitor {
    runtime_kind: RuntimeKind,
    /// The thread's `schedstat` file, or `None` if the kernel does not provide it.
    schedstat: Option<File>,
    /// The thread's total CPU wait time, and when it was read.
    cpu_wait: (Duration, Instant),
    /// When the last slow poll was reported. It prevents an enclosing future from reporting the same poll again.
    last_report: Option<Instant>,
}

/// Starts monitoring polls on the current thread.
pub(crate) fn monitor_current_thread(runtime_kind: RuntimeKind) {
    let mut thread = ThreadMonitor {
        runtime_kind,
        schedstat: File::open("/proc/thread-self/schedstat").ok(),
        cpu_wait: (Duration::ZERO, Instant::now()),
        last_report: None,
    };
    thread.cpu_wait.0 = thread.cpu_wait();
    THREAD.set(Some(thread));
}

impl ThreadMonitor {
    /// Reads the total time that the thread has waited for a CPU: the second field of `schedstat`, in nanoseconds.
    fn cpu_wait(&self) -> Duration {
        let mut text = [0; 64];
        let length = self.schedstat.as_ref().and_then(|file| file.read_at(&mut text, 0).ok());
        let text = std::str::from_utf8(&text[..length.unwrap_or(0)]).unwrap_or_default();
        let cpu_wait = text.split_whitespace().nth(1).and_then(|field| field.parse().ok());
        Duration::from_nanos(cpu_wait.unwrap_or(0))
    }

    fn begin_poll(&mut self, now: Instant) {
        if now.duration_since(self.cpu_wait.1) > SCHEDSTAT_MAX_AGE {
            self.cpu_wait = (self.cpu_wait(), now);
        }
    }

    fn end_poll(&mut self, started: Instant, name: &dyn Display) {
        let elapsed = started.elapsed();
        if elapsed <= SLOW_POLL_THRESHOLD || self.last_report.is_some_and(|last_report| last_report >= started) {
            return;
        }
        let now = Instant::now();
        let cpu_wait = self.cpu_wait();
        let starved = cpu_wait.saturating_sub(self.cpu_wait.0);
        self.cpu_wait = (cpu_wait, now);
        self.last_report = Some(now);
        let runtime_kind = self.runtime_kind.name();
        let slow_polls = SlowPolls::for_runtime(self.runtime_kind);
        let blocked = elapsed.saturating_sub(starved);
        if blocked > SLOW_POLL_THRESHOLD {
            slow_polls.blocked.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                task = %name,
                threads = runtime_kind,
                held_ms = blocked.as_millis(),
                "a task blocked a worker thread"
            );
        } else {
            slow_polls.starved.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(
                task = %name,
                threads = runtime_kind,
                waited_ms = starved.as_millis(),
                "a worker thread waited for a CPU"
            );
        }
    }
}

pin_project_lite::pin_project! {
    /// See [`watched`].
    pub struct Watched<N, F> {
        name: N,
        #[pin]
        work: F,
    }
}

/// Wraps `work` so that its slow polls are reported under `name`.
pub fn watched<N: Display, F: Future>(name: N, work: F) -> Watched<N, F> {
    Watched { name, work }
}

impl<N: Display, F: Future> Future for Watched<N, F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let started = Instant::now();
        let is_watched =
            THREAD.with_borrow_mut(|thread| thread.as_mut().map(|thread| thread.begin_poll(started)).is_some());
        let outcome = this.work.poll(context);
        if is_watched {
            THREAD.with_borrow_mut(|thread| thread.iter_mut().for_each(|thread| thread.end_poll(started, this.name)));
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Tasks;

    #[test]
    fn blocking_task_is_counted_once_and_awaiting_task_is_not() {
        let runtime = RuntimeKind::Services.build_runtime().unwrap();
        let slow_polls = SlowPolls::for_runtime(RuntimeKind::Services);
        let tasks = Tasks::on_runtime(runtime.handle(), "test");
        // On a busy machine, the CPU waits before the poll excuse up to the maximum age of the cached wait time.
        let long = SCHEDSTAT_MAX_AGE + SLOW_POLL_THRESHOLD * 2;
        runtime.block_on(async {
            tasks.spawn("waits", tokio::time::sleep(long)).join().await.unwrap();
            assert_eq!(slow_polls.blocked(), 0);
            let blocks = watched("inner", async move { std::thread::sleep(long) });
            tasks.spawn("outer", blocks).join().await.unwrap();
        });
        // The task can complete shortly before its poll is recorded.
        drop(runtime);
        assert_eq!(slow_polls.blocked(), 1);
    }
}
