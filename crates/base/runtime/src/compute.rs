//! Runs CPU-heavy work on the blocking thread pool, so that it does not stall the threads that serve I/O.

use std::sync::LazyLock;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

use crate::{TaskFailed, block_on};

/// Number of concurrent jobs per CPU core. It is more than one because many jobs also wait for the database.
const PERMITS_PER_CORE: usize = 4;

static COMPUTE_PERMITS: LazyLock<Semaphore> = LazyLock::new(new_semaphore);
/// Futures have separate permits, because they may await [`compute`].
static FUTURE_PERMITS: LazyLock<Semaphore> = LazyLock::new(new_semaphore);

fn new_semaphore() -> Semaphore {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new(cores * PERMITS_PER_CORE)
}

/// Runs `work` on the blocking thread pool. If all permits are in use, callers wait in FIFO order.
///
/// # Errors
/// [`TaskFailed`] if the work panics.
pub async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, TaskFailed> {
    run_with_permit(&COMPUTE_PERMITS, work).await
}

async fn run_with_permit<T: Send + 'static>(
    semaphore: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, TaskFailed> {
    let permit = semaphore.acquire().await.map_err(|_| TaskFailed)?;
    let computing = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    computing.await.map_err(|_| TaskFailed)
}

/// Runs work that waits for the disk or the kernel on the blocking thread pool. It needs no permit, so it never waits
/// for the work of [`compute`].
pub async fn run_blocking<T, E>(work: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, E>
where
    T: Send + 'static,
    E: From<TaskFailed> + Send + 'static,
{
    tokio::task::spawn_blocking(work).await.map_err(|_| TaskFailed)?
}

/// Runs a CPU-heavy future on the blocking thread pool. The future may await I/O or [`compute`]. It must not call this
/// function again, because that can deadlock when all permits are in use. Once started, the work is not cancelled if
/// the caller is dropped.
///
/// # Errors
/// [`TaskFailed`] if the future panics, or the runtime stops.
pub async fn spawn_blocking_future<F>(work: F) -> Result<F::Output, TaskFailed>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    let runtime = Handle::current();
    run_with_permit(&FUTURE_PERMITS, move || block_on(&runtime, work)).await?
}

/// Awaits a future that makes blocking system calls. Other tasks move to another thread while it is polled, so a disk
/// that hangs stops only the calling task.
pub async fn allow_blocking<F: Future>(work: F) -> F::Output {
    if Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
        return work.await;
    }
    let mut work = std::pin::pin!(work);
    std::future::poll_fn(|context| tokio::task::block_in_place(|| work.as_mut().poll(context))).await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn concurrency_is_limited_by_permits() {
        let running = Arc::new(AtomicUsize::new(0));
        let max_running = Arc::new(AtomicUsize::new(0));
        let permits = COMPUTE_PERMITS.available_permits();
        let jobs = (0..permits * 3).map(|_| {
            let running = Arc::clone(&running);
            let max_running = Arc::clone(&max_running);
            compute(move || {
                max_running.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                std::thread::sleep(std::time::Duration::from_millis(5));
                running.fetch_sub(1, Ordering::SeqCst);
            })
        });
        let outcomes = futures::future::join_all(jobs).await;
        assert!(outcomes.iter().all(Result::is_ok));
        assert!((1..=permits).contains(&max_running.load(Ordering::SeqCst)));
        assert!(compute(|| panic!("expected by the test")).await.is_err());
        assert_eq!(
            spawn_blocking_future(async { compute(|| 7).await.unwrap() })
                .await
                .unwrap(),
            7
        );
    }
}
