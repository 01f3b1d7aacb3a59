//! The memory that a node's requests share for their bodies, responses and evaluations.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{MutexGuard, Notify};

/// A request that needs no more than this reserves nothing, so that large requests cannot block ordinary ones.
const FREE_BYTES: usize = 256 << 10;

tokio::task_local! {
    static CURRENT: Reservation;
}

/// The party that a reservation counts for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Payer {
    User(i32),
    /// The agents of a tenant.
    Tenant(String),
    Workers,
}

/// The reason why a reservation cannot grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MemoryShortage {
    #[error("other large requests use this node's memory")]
    Busy,
    #[error("the request would need more than {limit_mb} MB of memory")]
    TooLarge { limit_mb: usize },
}

/// A budget of memory. One payer can use at most half of it, and all users together three quarters.
#[derive(Debug)]
pub struct MemoryPool {
    total: usize,
    reserved: Mutex<HashMap<Payer, usize>>,
    released: Notify,
    /// The requests that wait for memory, in order.
    queue: tokio::sync::Mutex<()>,
}

/// The memory of one request. It is released when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Reservation(Arc<Share>);

#[derive(Debug)]
struct Share {
    pool: Arc<MemoryPool>,
    payer: Payer,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    /// The bytes that the request has requested, including those that were refused.
    needed: usize,
    reserved: usize,
    shortage: Option<MemoryShortage>,
}

impl MemoryPool {
    pub fn new(total: usize) -> Arc<Self> {
        Arc::new(Self {
            total,
            reserved: Mutex::default(),
            released: Notify::new(),
            queue: tokio::sync::Mutex::default(),
        })
    }

    /// Returns an empty reservation.
    pub fn reserve(self: &Arc<Self>, payer: Payer) -> Reservation {
        Reservation(Arc::new(Share {
            pool: Arc::clone(self),
            payer,
            usage: Mutex::default(),
        }))
    }

    /// Waits until the earlier waiting requests have had their turn.
    pub async fn take_turn(&self) -> MutexGuard<'_, ()> {
        self.queue.lock().await
    }

    fn has_space(&self, reserved: &HashMap<Payer, usize>, payer: &Payer, bytes: usize) -> bool {
        let of_payer = reserved.get(payer).copied().unwrap_or_default();
        let is_user = |payer: &Payer| matches!(payer, Payer::User(_));
        let of_users: usize = reserved
            .iter()
            .filter(|(payer, _)| is_user(payer))
            .map(|(_, bytes)| bytes)
            .sum();
        let leaves_space_for_operations = !is_user(payer) || of_users + bytes <= self.total / 4 * 3;
        let of_all: usize = reserved.values().sum();
        of_payer + bytes <= self.total / 2 && leaves_space_for_operations && of_all + bytes <= self.total
    }

    fn take(&self, payer: &Payer, bytes: usize) -> Result<(), MemoryShortage> {
        let mut reserved = self.reserved.lock();
        if !self.has_space(&reserved, payer, bytes) {
            return Err(MemoryShortage::Busy);
        }
        *reserved.entry(payer.clone()).or_default() += bytes;
        Ok(())
    }

    fn release(&self, payer: &Payer, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let mut reserved = self.reserved.lock();
        reserved.entry(payer.clone()).and_modify(|of_payer| *of_payer -= bytes);
        reserved.retain(|_, of_payer| *of_payer > 0);
        self.released.notify_waiters();
    }
}

impl Reservation {
    /// Returns the reservation of the request that this task serves, if that request reserves what it reads.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Clone::clone).ok()
    }

    /// Makes this the [`Self::current`] reservation of a future.
    pub async fn scope<T>(&self, work: impl Future<Output = T>) -> T {
        CURRENT.scope(self.clone(), work).await
    }

    /// Reserves further bytes.
    ///
    /// # Errors
    /// Fails without waiting, because two requests could each wait for the memory that the other holds.
    pub fn add(&self, bytes: usize) -> Result<(), MemoryShortage> {
        let mut usage = self.0.usage.lock();
        let needed = usage.needed.saturating_add(bytes);
        self.0.resize(&mut usage, needed)
    }

    /// Grows or shrinks the reservation to this size.
    ///
    /// # Errors
    /// Fails like [`Self::add`].
    pub fn resize(&self, bytes: usize) -> Result<(), MemoryShortage> {
        self.0.resize(&mut self.0.usage.lock(), bytes)
    }

    /// Returns whether the request is too small to count.
    pub fn is_empty(&self) -> bool {
        self.0.usage.lock().reserved == 0
    }

    /// Returns the reason why the reservation has failed to grow, if that has happened.
    pub fn shortage(&self) -> Option<MemoryShortage> {
        self.0.usage.lock().shortage
    }

    /// Releases the memory, and forgets a shortage.
    pub fn clear(&self) {
        let usage = std::mem::take(&mut *self.0.usage.lock());
        self.0.pool.release(&self.0.payer, usage.reserved);
    }

    /// Releases the memory, and returns a future that ends when the pool has as much as this request has requested.
    pub fn release_for_retry(&self) -> impl Future<Output = ()> + use<> {
        let pool = Arc::clone(&self.0.pool);
        let payer = self.0.payer.clone();
        let needed = self.0.usage.lock().needed;
        self.clear();
        async move {
            loop {
                let released = pool.released.notified();
                if pool.has_space(&pool.reserved.lock(), &payer, needed) {
                    return;
                }
                released.await;
            }
        }
    }
}

impl Share {
    fn resize(&self, usage: &mut Usage, bytes: usize) -> Result<(), MemoryShortage> {
        usage.needed = bytes;
        let wanted = if bytes > FREE_BYTES { bytes } else { 0 };
        let limit = self.pool.total / 2;
        let resized = if wanted > limit {
            Err(MemoryShortage::TooLarge { limit_mb: limit >> 20 })
        } else if wanted > usage.reserved {
            self.pool.take(&self.payer, wanted - usage.reserved)
        } else {
            self.pool.release(&self.payer, usage.reserved - wanted);
            Ok(())
        };
        match resized {
            Ok(()) => usage.reserved = wanted,
            Err(shortage) => usage.shortage = Some(shortage),
        }
        resized
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.pool.release(&self.payer, self.usage.get_mut().reserved);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const MB: usize = 1 << 20;

    #[test]
    fn each_payer_gets_half_of_the_pool_and_small_requests_always_pass() {
        let pool = MemoryPool::new(8 * MB);
        let reserve = |user, bytes| {
            let reservation = pool.reserve(Payer::User(user));
            reservation.add(bytes).map(|()| reservation)
        };
        assert_eq!(reserve(1, 5 * MB).err(), Some(MemoryShortage::TooLarge { limit_mb: 4 }));
        let first = reserve(1, 3 * MB).unwrap();
        assert_eq!(reserve(1, 3 * MB).err(), Some(MemoryShortage::Busy));
        let second = reserve(2, 3 * MB).unwrap();
        assert_eq!(reserve(3, MB).err(), Some(MemoryShortage::Busy));
        assert_eq!(pool.reserve(Payer::Workers).add(2 * MB), Ok(()));
        assert!(reserve(2, FREE_BYTES).is_ok());
        second.resize(MB).unwrap();
        assert!(reserve(3, 2 * MB).is_ok());
        drop((first, second));
        assert!(pool.reserved.lock().is_empty());
    }

    #[tokio::test]
    async fn a_refused_request_gives_up_its_memory_and_waits_for_all_that_it_needs() {
        let pool = MemoryPool::new(8 * MB);
        let other = pool.reserve(Payer::Workers);
        let refused = pool.reserve(Payer::Workers);
        other.add(2 * MB).unwrap();
        refused.add(2 * MB).unwrap();
        assert_eq!(refused.add(MB), Err(MemoryShortage::Busy));
        let mut waiting = Box::pin(refused.release_for_retry());
        other.add(MB).unwrap();
        other.resize(2 * MB).unwrap();
        assert!(waiting.as_mut().now_or_never().is_none());
        other.resize(MB).unwrap();
        waiting.await;
    }
}
