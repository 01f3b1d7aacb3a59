//! Watches how long tasks hold the threads that serve I/O.
//!
//! A thread of a runtime serves many tasks in turns. One that computes for long, or blocks, holds up all others: it is counted and
//! named in the log. The time in which the system had given the core to somebody else is not the task's fault, and is counted apart.

use std::cell::RefCell;
use std::fmt::Display;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use crate::Lane;

/// A turn that is longer is too long.
const LONG: Duration = Duration::from_millis(20);
/// How old the account of a thread's waiting may be when a turn begins.
const ACCOUNT_AGE: Duration = Duration::from_millis(5);

/// How often turns were too long since the start of the process.
#[derive(Debug, Default)]
pub struct LongTurns {
    held: AtomicU64,
    starved: AtomicU64,
}

static SUBSTRATE: LongTurns = LongTurns::new();
static SERVICES: LongTurns = LongTurns::new();

impl LongTurns {
    const fn new() -> Self {
        Self {
            held: AtomicU64::new(0),
            starved: AtomicU64::new(0),
        }
    }

    /// Those of a lane's threads.
    pub fn of(lane: Lane) -> &'static Self {
        match lane {
            Lane::Substrate => &SUBSTRATE,
            Lane::Services => &SERVICES,
        }
    }

    /// A task held its thread.
    pub fn held(&self) -> u64 {
        self.held.load(Ordering::Relaxed)
    }

    /// The machine had no core for the thread.
    pub fn starved(&self) -> u64 {
        self.starved.load(Ordering::Relaxed)
    }
}

thread_local! {
    static THREAD: RefCell<Option<Thread>> = const { RefCell::new(None) };
}

/// What is known of a thread that is watched.
struct Thread {
    lane: Lane,
    /// The kernel's account of the thread; `None` where it keeps none.
    account: Option<File>,
    /// How long the thread had waited for a core, and when that was read.
    waited: (Duration, Instant),
    /// The last turn that was told of: whoever is around it need not repeat it.
    told: Option<Instant>,
}

/// From now on turns of this thread are watched.
pub(crate) fn watch_this_thread(lane: Lane) {
    let mut thread = Thread {
        lane,
        account: File::open("/proc/thread-self/schedstat").ok(),
        waited: (Duration::ZERO, Instant::now()),
        told: None,
    };
    thread.waited.0 = thread.waited();
    THREAD.set(Some(thread));
}

impl Thread {
    /// How long it has waited for a core since its start: the second field, in nanoseconds.
    fn waited(&self) -> Duration {
        let mut text = [0; 64];
        let length = self.account.as_ref().and_then(|file| file.read_at(&mut text, 0).ok());
        let text = std::str::from_utf8(&text[..length.unwrap_or(0)]).unwrap_or_default();
        let waited = text.split_whitespace().nth(1).and_then(|field| field.parse().ok());
        Duration::from_nanos(waited.unwrap_or(0))
    }

    fn begin(&mut self, now: Instant) {
        if now.duration_since(self.waited.1) > ACCOUNT_AGE {
            self.waited = (self.waited(), now);
        }
    }

    fn end(&mut self, began: Instant, name: &dyn Display) {
        let took = began.elapsed();
        if took <= LONG || self.told.is_some_and(|told| told >= began) {
            return;
        }
        let now = Instant::now();
        let waited = self.waited();
        let starved = waited.saturating_sub(self.waited.0);
        self.waited = (waited, now);
        self.told = Some(now);
        let (lane, turns) = (self.lane.name(), LongTurns::of(self.lane));
        let held = took.saturating_sub(starved);
        if held > LONG {
            turns.held.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(task = %name, threads = lane, held_ms = held.as_millis(), "a task blocked a worker thread");
        } else {
            turns.starved.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(task = %name, threads = lane, waited_ms = starved.as_millis(), "a worker thread waited for a CPU");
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

/// `work`, watched under a name of its own.
pub fn watched<N: Display, F: Future>(name: N, work: F) -> Watched<N, F> {
    Watched { name, work }
}

impl<N: Display, F: Future> Future for Watched<N, F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let began = Instant::now();
        let is_watched = THREAD.with_borrow_mut(|thread| thread.as_mut().map(|thread| thread.begin(began)).is_some());
        let outcome = this.work.poll(context);
        if is_watched {
            THREAD.with_borrow_mut(|thread| thread.iter_mut().for_each(|thread| thread.end(began, this.name)));
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Tasks;

    #[test]
    fn a_task_that_blocks_is_counted_once_and_one_that_waits_is_not() {
        let runtime = Lane::Services.runtime().unwrap();
        let turns = LongTurns::of(Lane::Services);
        let tasks = Tasks::on(runtime.handle(), "test");
        let long = LONG * 2;
        runtime.block_on(async {
            tasks.spawn("waits", tokio::time::sleep(long)).join().await.unwrap();
            assert_eq!(turns.held(), 0);
            let blocks = watched("inner", async move { std::thread::sleep(long) });
            tasks.spawn("outer", blocks).join().await.unwrap();
        });
        // The task may be over a moment before its turn is.
        drop(runtime);
        assert_eq!(turns.held(), 1);
    }
}
