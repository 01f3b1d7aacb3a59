//! Admission control: per-user concurrency limits for expensive requests, so that one user cannot block the others. An
//! overloaded node responds with 503 before it reads the request body.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use conclave_services::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent requests per user and route.
const MAX_CONCURRENT: usize = 4;
/// Maximum number of concurrent requests per writer. It must be less than the number of connections for requests.
const MAX_CONCURRENT_WRITES: usize = 6;
/// Maximum number of running and queued requests per user, across all routes.
const MAX_PENDING_PER_USER: usize = 128;
const MAX_PENDING_TOTAL: usize = 512;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);

/// Semaphores by user and route. A semaphore lives as long as requests hold it, so its reference count is the number of
/// running and queued requests.
type Queues = HashMap<(i32, &'static str), Weak<Semaphore>>;

/// Concurrency limiter for the expensive requests and the write requests on this node.
#[derive(Default)]
pub struct Admission {
    expensive: Mutex<Queues>,
    writers: Mutex<HashMap<Writer, Arc<Semaphore>>>,
}

/// The sender of a write request. A user's operations do not queue behind that user's own requests.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Writer {
    pub(crate) user: i32,
    pub(crate) is_execution: bool,
}

impl Admission {
    /// Waits for a permit, which the request holds until it drops the returned value.
    pub(crate) async fn acquire(&self, user: i32, path: &'static str) -> Result<OwnedSemaphorePermit> {
        wait_for_permit(self.queue(user, path)?).await
    }

    /// Waits for a permit to write, so that one writer's requests cannot occupy all connections while they await locks.
    pub(crate) async fn acquire_write(&self, writer: Writer) -> Result<OwnedSemaphorePermit> {
        wait_for_permit(self.write_queue(writer)).await
    }

    fn write_queue(&self, writer: Writer) -> Arc<Semaphore> {
        let mut queues = self.writers.lock();
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        let create = || Arc::new(Semaphore::new(MAX_CONCURRENT_WRITES));
        Arc::clone(queues.entry(writer).or_insert_with(create))
    }

    fn queue(&self, user: i32, path: &'static str) -> Result<Arc<Semaphore>> {
        let mut queues = self.expensive.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);
        let total: usize = queues.values().map(Weak::strong_count).sum();
        let user_queues = queues.iter().filter(|((other, _), _)| *other == user);
        if user_queues.map(|(_, queue)| queue.strong_count()).sum::<usize>() >= MAX_PENDING_PER_USER {
            return Err(Error::overloaded("your earlier requests"));
        }
        if total >= MAX_PENDING_TOTAL {
            return Err(Error::overloaded("other users' requests"));
        }
        let entry = queues.entry((user, path)).or_default();
        let queue = entry
            .upgrade()
            .unwrap_or_else(|| Arc::new(Semaphore::new(MAX_CONCURRENT)));
        *entry = Arc::downgrade(&queue);
        Ok(queue)
    }
}

async fn wait_for_permit(queue: Arc<Semaphore>) -> Result<OwnedSemaphorePermit> {
    match tokio::time::timeout(QUEUE_TIMEOUT, queue.acquire_owned()).await {
        Ok(Ok(permit)) => Ok(permit),
        _ => Err(Error::overloaded("your earlier requests")),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const UPLOAD: &str = "/blueprints/{id}";

    #[tokio::test]
    async fn one_writer_leaves_room_for_others() {
        let admission = Admission::default();
        let try_acquire = |user, is_execution| admission.acquire_write(Writer { user, is_execution }).now_or_never();
        let served: Vec<_> = std::iter::from_fn(|| try_acquire(1, false)).collect();
        assert_eq!(served.len(), MAX_CONCURRENT_WRITES);
        assert!(try_acquire(1, true).unwrap().is_ok());
        assert!(try_acquire(2, false).unwrap().is_ok());
        drop(served);
        assert!(try_acquire(1, false).unwrap().is_ok());
    }

    #[tokio::test]
    async fn one_user_is_queued_then_rejected_while_others_are_served() {
        let admission = Admission::default();
        let try_acquire = |user| admission.acquire(user, UPLOAD).now_or_never();
        let served: Vec<_> = (0..MAX_CONCURRENT).map(|_| try_acquire(1).unwrap().unwrap()).collect();
        assert!(try_acquire(1).is_none());
        let waiting: Vec<_> = (MAX_CONCURRENT..MAX_PENDING_PER_USER)
            .map(|_| admission.queue(1, UPLOAD).unwrap())
            .collect();
        let rejected = try_acquire(1).unwrap().unwrap_err();
        assert!(rejected.is_transient());
        assert!(try_acquire(2).unwrap().is_ok());

        let others: Vec<_> = (2..).map_while(|user| admission.queue(user, UPLOAD).ok()).collect();
        assert_eq!(others.len(), MAX_PENDING_TOTAL - MAX_PENDING_PER_USER);
        drop((served, waiting, others));
        assert!(try_acquire(1).unwrap().is_ok());
    }
}
