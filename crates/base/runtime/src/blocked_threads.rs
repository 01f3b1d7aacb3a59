//! Lets a blocking thread wait for a future, and ends that wait when the runtime stops.
//!
//! Tokio stops its timers before it waits for the blocking threads, and a future that then polls a timer panics.

use std::ops::Deref;
use std::task::Poll;

use parking_lot::RwLock;
use tokio::runtime::{Handle, Id, Runtime};

use crate::TaskFailed;

/// The runtimes that are stopping. Each poll holds a read lock, so no timer stops in the middle of one.
static STOPPING: RwLock<Vec<Id>> = RwLock::new(Vec::new());

/// Blocks the calling thread until `work` completes. It must not be called from a task.
///
/// # Errors
/// [`TaskFailed`] if the runtime is a [`GuardedRuntime`] and has stopped. The work is then cancelled, as a task is.
#[expect(clippy::disallowed_methods, reason = "this is the replacement")]
pub fn block_on<F: Future>(runtime: &Handle, work: F) -> Result<F::Output, TaskFailed> {
    let mut work = std::pin::pin!(work);
    runtime.block_on(std::future::poll_fn(|context| {
        // A poll may wait for another thread that calls this function, so a waiting writer must not block that thread.
        let stopping = STOPPING.read_recursive();
        if stopping.contains(&runtime.id()) {
            return Poll::Ready(Err(TaskFailed));
        }
        work.as_mut().poll(context).map(Ok)
    }))
}

/// A runtime that cancels the futures of [`block_on`] when it stops.
#[derive(Debug)]
pub struct GuardedRuntime {
    runtime: Runtime,
    // Fields are dropped in order, so this one follows the end of the runtime's threads.
    _entry: StoppingEntry,
}

/// Removes a runtime's ID from [`STOPPING`], because Tokio may give it to a later runtime.
#[derive(Debug)]
struct StoppingEntry(Id);

impl From<Runtime> for GuardedRuntime {
    fn from(runtime: Runtime) -> Self {
        let entry = StoppingEntry(runtime.handle().id());
        Self { runtime, _entry: entry }
    }
}

impl Deref for GuardedRuntime {
    type Target = Runtime;

    fn deref(&self) -> &Runtime {
        &self.runtime
    }
}

impl Drop for GuardedRuntime {
    fn drop(&mut self) {
        STOPPING.write().push(self.runtime.handle().id());
    }
}

impl Drop for StoppingEntry {
    fn drop(&mut self) {
        STOPPING.write().retain(|id| *id != self.0);
    }
}

/// Stops a runtime without waiting for its blocking threads. The process must exit afterwards.
pub fn shut_down_for_exit(runtime: Runtime) {
    STOPPING.write().push(runtime.handle().id());
    runtime.shutdown_background();
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;
    use crate::RuntimeKind;

    /// Starts a thread that waits for a timer. The receiver is disconnected if that thread panics.
    fn start_waiting(runtime: &Runtime) -> mpsc::Receiver<Result<(), TaskFailed>> {
        let (started_sender, started) = mpsc::channel();
        let (result_sender, result) = mpsc::channel();
        let waiting = async move {
            let mut timer = std::pin::pin!(tokio::time::sleep(Duration::from_secs(3600)));
            assert!(futures::poll!(&mut timer).is_pending());
            started_sender.send(()).unwrap();
            timer.await;
        };
        runtime.spawn_blocking(move || result_sender.send(block_on(&Handle::current(), waiting)));
        started.recv().unwrap();
        result
    }

    #[test]
    fn a_stopping_runtime_cancels_its_blocked_threads_without_a_panic() {
        for kind in RuntimeKind::ALL {
            let runtime = kind.build_runtime().unwrap();
            let result = start_waiting(&runtime);
            drop(runtime);
            assert!(result.recv().unwrap().is_err());
        }
        let runtime = Runtime::new().unwrap();
        let result = start_waiting(&runtime);
        shut_down_for_exit(runtime);
        assert!(result.recv().unwrap().is_err());
    }

    #[test]
    fn the_blocked_threads_of_another_runtime_continue() {
        let running = RuntimeKind::Services.build_runtime().unwrap();
        shut_down_for_exit(Runtime::new().unwrap());
        let waiting = async { tokio::time::sleep(Duration::from_millis(1)).await };
        block_on(running.handle(), waiting).unwrap();
    }
}
