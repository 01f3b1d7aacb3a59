//! Admission control: per-user concurrency limits for expensive requests, so that one user cannot block the others. An
//! overloaded node responds with 503 before it reads the request body.

use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::KeyedSemaphore;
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

/// Concurrency limiter for the expensive requests and the write requests on this node.
pub struct Admission {
    /// The key is the user and the route. The lock makes checking the limits and joining a queue one step.
    expensive: Mutex<KeyedSemaphore<(i32, &'static str)>>,
    writers: KeyedSemaphore<Writer>,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            expensive: Mutex::new(KeyedSemaphore::new(MAX_CONCURRENT)),
            writers: KeyedSemaphore::new(MAX_CONCURRENT_WRITES),
        }
    }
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
        wait_for_permit(self.writers.semaphore(writer)).await
    }

    fn queue(&self, user: i32, path: &'static str) -> Result<Arc<Semaphore>> {
        let queues = self.expensive.lock();
        if queues.pending(|(other, _)| *other == user) >= MAX_PENDING_PER_USER {
            return Err(Error::overloaded("your earlier requests"));
        }
        if queues.pending(|_| true) >= MAX_PENDING_TOTAL {
            return Err(Error::overloaded("other users' requests"));
        }
        Ok(queues.semaphore((user, path)))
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
