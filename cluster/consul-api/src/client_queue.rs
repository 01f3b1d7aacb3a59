//! Limits for the work and the memory that clients can demand (docs/reference/consul.md#limits).

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Error for work that would exceed the capacity of its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the queue is full")]
pub(crate) struct QueueFull;

/// Lets work run in the order of its arrival. Both limits are in the unit of the work's cost.
pub(crate) struct ClientQueue {
    running: Arc<Semaphore>,
    max_running: u32,
    admitted: Arc<Semaphore>,
}

/// The permission to run. Dropping it lets the next work run.
pub(crate) struct Turn {
    _running: OwnedSemaphorePermit,
    _admitted: OwnedSemaphorePermit,
}

impl ClientQueue {
    pub(crate) fn new(max_running: u32, max_waiting: u32) -> Self {
        Self {
            running: Arc::new(Semaphore::new(max_running as usize)),
            max_running,
            admitted: Arc::new(Semaphore::new((max_running + max_waiting) as usize)),
        }
    }

    /// Waits for a turn. Work that costs more than the limit runs alone.
    pub(crate) async fn enter(&self, cost: usize) -> Result<Turn, QueueFull> {
        let cost = u32::try_from(cost).unwrap_or(u32::MAX).min(self.max_running);
        let admitted = Arc::clone(&self.admitted).try_acquire_many_owned(cost);
        let admitted = admitted.map_err(|_| QueueFull)?;
        // The semaphore is never closed.
        let running = Arc::clone(&self.running).acquire_many_owned(cost).await;
        Ok(Turn {
            _running: running.map_err(|_| QueueFull)?,
            _admitted: admitted,
        })
    }
}

/// Limits the memory of responses that their clients have not read yet. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct ResponseBudget {
    available: Arc<Semaphore>,
    max_bytes: u32,
}

struct CountedBody {
    body: Bytes,
    _reservation: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for CountedBody {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl ResponseBudget {
    pub(crate) fn new(max_bytes: u32) -> Self {
        Self {
            available: Arc::new(Semaphore::new(max_bytes as usize)),
            max_bytes,
        }
    }

    /// Returns a body that counts until its last clone is dropped. One that exceeds the budget must be the only one.
    pub(crate) fn reserve(&self, body: Bytes) -> Result<Bytes, QueueFull> {
        let cost = u32::try_from(body.len()).unwrap_or(u32::MAX).min(self.max_bytes);
        let reservation = Arc::clone(&self.available).try_acquire_many_owned(cost);
        Ok(Bytes::from_owner(CountedBody {
            body,
            _reservation: reservation.map_err(|_| QueueFull)?,
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn work_waits_up_to_the_limit_and_is_rejected_beyond_it() {
        let queue = ClientQueue::new(2, 2);
        let oversized = queue.enter(1000).await.unwrap();
        let mut waiting = pin!(queue.enter(2));
        assert!(poll!(&mut waiting).is_pending());
        assert!(queue.enter(1).await.is_err());
        drop(oversized);
        drop(waiting.await.unwrap());
        let both = (queue.enter(1).await, queue.enter(1).await);
        assert!(both.0.is_ok() && both.1.is_ok());
    }
}
