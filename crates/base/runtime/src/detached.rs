//! Runs file system calls that may never return, such as those to a network share whose server is down.
//!
//! Tokio's blocking pool is not suitable for them: it has a fixed size, and a runtime waits for it when it shuts down.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// With this many threads blocked, further calls fail at once.
const MAX_BLOCKED_THREADS: usize = 4;
/// The interval at which one call is still tried then, because the share may have been mounted again elsewhere.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// Gives each call a thread that nothing waits for. Clones share the limit on blocked threads.
#[derive(Debug, Clone, Default)]
pub struct DetachedThreads(Arc<Mutex<Abandoned>>);

#[derive(Debug, Default)]
struct Abandoned {
    calls: Vec<Weak<DetachedCall>>,
    last_started: Option<Instant>,
}

/// The link between a running call and its caller.
#[derive(Debug, Default)]
pub struct DetachedCall {
    has_progressed: AtomicBool,
    is_abandoned: AtomicBool,
}

impl DetachedCall {
    /// Restarts the call's timeout. Call this before each step that changes something.
    ///
    /// # Errors
    /// Fails if the caller no longer waits. It may have retried in the meantime, so the call must not continue.
    pub fn checkpoint(&self) -> io::Result<()> {
        self.has_progressed.store(true, Ordering::Relaxed);
        if self.is_abandoned.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

/// Abandons a call when its caller times out or is cancelled.
struct Waiter<'a> {
    threads: &'a DetachedThreads,
    call: Arc<DetachedCall>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.call.is_abandoned.store(true, Ordering::Relaxed);
        let is_running = Arc::strong_count(&self.call) > 1;
        if is_running {
            self.threads.abandoned().calls.push(Arc::downgrade(&self.call));
        }
    }
}

impl DetachedThreads {
    fn abandoned(&self) -> MutexGuard<'_, Abandoned> {
        self.0.lock()
    }

    /// Returns whether the call is admitted although the limit is reached.
    fn admit(&self) -> io::Result<bool> {
        let mut abandoned = self.abandoned();
        abandoned.calls.retain(|call| call.strong_count() > 0);
        let is_recent = abandoned.last_started.is_some_and(|at| at.elapsed() < RETRY_INTERVAL);
        let is_full = abandoned.calls.len() >= MAX_BLOCKED_THREADS;
        if is_full && is_recent {
            return Err(not_responding());
        }
        abandoned.last_started = Some(Instant::now());
        Ok(is_full)
    }

    /// Runs `work`, and stops waiting for it when it reaches no [checkpoint](DetachedCall::checkpoint) for `timeout`.
    ///
    /// # Errors
    /// Returns the error of `work`, or [`io::ErrorKind::TimedOut`].
    pub async fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        work: impl FnOnce(&DetachedCall) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let is_over_limit = self.admit()?;
        let call = Arc::new(DetachedCall::default());
        let waiter = Waiter {
            threads: self,
            call: Arc::clone(&call),
        };
        let (sender, mut receiver) = oneshot::channel();
        std::thread::Builder::new().name("detached".into()).spawn(move || {
            let result = work(&call);
            drop(call);
            // The caller may have timed out.
            let _unreceived = sender.send(result);
        })?;
        loop {
            match tokio::time::timeout(timeout, &mut receiver).await {
                Ok(result) => {
                    // Another share has been mounted. The calls to the previous one may never return.
                    if is_over_limit {
                        self.abandoned().calls.clear();
                    }
                    return result.map_err(|_| io::Error::other("the thread has panicked"))?;
                }
                Err(_) if waiter.call.has_progressed.swap(false, Ordering::Relaxed) => {}
                Err(_) => return Err(not_responding()),
            }
        }
    }
}

fn not_responding() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the file system is not responding")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn blocked_threads_are_limited_and_do_not_continue_later() {
        let threads = DetachedThreads::default();
        let (results, continued) = mpsc::channel();
        let mut blockers = Vec::new();
        for _ in 0..MAX_BLOCKED_THREADS {
            let (blocker, blocked) = mpsc::channel::<()>();
            blockers.push(blocker);
            let results = results.clone();
            let hang = move |call: &DetachedCall| {
                blocked.recv().unwrap_err();
                results.send(call.checkpoint().is_ok()).map_err(io::Error::other)
            };
            let error = threads.run(Duration::from_millis(1), hang).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }
        let succeed = || threads.run(Duration::from_secs(60), |_| Ok(()));
        assert!(succeed().await.is_err());
        threads.abandoned().last_started = None;
        succeed().await.unwrap();
        succeed().await.expect("a call that returns lifts the limit");

        drop((blockers, results));
        assert_eq!(Vec::from_iter(continued), [false; MAX_BLOCKED_THREADS]);
    }
}
