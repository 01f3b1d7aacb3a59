//! A semaphore for each key, such as a user or a tenant.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Limits the concurrent work of each key. Unused keys are removed, so clients may choose the keys.
pub struct KeyedSemaphore<K> {
    permits_per_key: usize,
    /// Each holder of a permit and each waiter has one more reference to its semaphore.
    semaphores: Mutex<HashMap<K, Arc<Semaphore>>>,
}

impl<K: Hash + Eq> KeyedSemaphore<K> {
    pub fn new(permits_per_key: usize) -> Self {
        Self {
            permits_per_key,
            semaphores: Mutex::default(),
        }
    }

    /// Waits for one of the key's permits.
    ///
    /// # Errors
    /// Fails only if a caller of [`Self::semaphore`] has closed the semaphore.
    pub async fn acquire(&self, key: K) -> Result<OwnedSemaphorePermit, AcquireError> {
        self.semaphore(key).acquire_owned().await
    }

    /// Returns the key's semaphore. The caller counts as pending for as long as it keeps the result.
    pub fn semaphore(&self, key: K) -> Arc<Semaphore> {
        let mut semaphores = self.semaphores.lock();
        if let Some(semaphore) = semaphores.get(&key) {
            return Arc::clone(semaphore);
        }
        semaphores.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        let semaphore = Arc::new(Semaphore::new(self.permits_per_key));
        semaphores.insert(key, Arc::clone(&semaphore));
        semaphore
    }

    /// Counts the callers that hold or await a permit of the selected keys.
    pub fn pending(&self, is_selected: impl Fn(&K) -> bool) -> usize {
        let semaphores = self.semaphores.lock();
        let selected = semaphores.iter().filter(|(key, _)| is_selected(key));
        selected.map(|(_, semaphore)| Arc::strong_count(semaphore) - 1).sum()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn keys_have_separate_permits_and_unused_keys_are_removed() {
        let permits = KeyedSemaphore::new(1);
        let held = permits.acquire(0).await.unwrap();
        for key in 1..10 {
            drop(permits.acquire(key).await.unwrap());
        }
        assert_eq!(permits.semaphores.lock().len(), 2);
        assert!(permits.acquire(0).now_or_never().is_none());
        assert_eq!(permits.pending(|_| true), 1);
        drop(held);
        assert!(permits.acquire(0).now_or_never().is_some());
    }
}
