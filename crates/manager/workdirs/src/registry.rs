//! The open working copies, by name.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// Shares one value per key among concurrent users. Unlike a cache, it never evicts a value that is in use.
pub(crate) struct Registry<K, V>(Mutex<HashMap<K, (Arc<V>, Instant)>>);

impl<K, V> Default for Registry<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash + Clone, V> Registry<K, V> {
    pub(crate) fn get(&self, key: &K) -> Option<Arc<V>> {
        self.lock().get(key).map(|(value, _)| Arc::clone(value))
    }

    /// Returns the value for a key. It is created if there is none, or if the present one does not match.
    pub(crate) fn open<E>(
        &self,
        key: &K,
        matches: impl FnOnce(&V) -> bool,
        create: impl FnOnce() -> Result<V, E>,
    ) -> Result<Arc<V>, E> {
        let mut entries = self.lock();
        let value = match entries.get(key).filter(|(value, _)| matches(value)) {
            Some((value, _)) => Arc::clone(value),
            None => Arc::new(create()?),
        };
        entries.insert(key.clone(), (Arc::clone(&value), Instant::now()));
        Ok(value)
    }

    /// Removes a key and runs `work`, unless the value is in use. The key cannot be opened while `work` runs.
    pub(crate) fn close<T>(&self, key: &K, work: impl FnOnce() -> T) -> Option<T> {
        let mut entries = self.lock();
        if entries.get(key).is_some_and(|(value, _)| Arc::strong_count(value) > 1) {
            return None;
        }
        entries.remove(key);
        Some(work())
    }

    /// Evicts the values that are not in use and were last opened longer ago than `idle`.
    pub(crate) fn evict(&self, idle: Duration) {
        self.lock()
            .retain(|_, (value, opened)| Arc::strong_count(value) > 1 || opened.elapsed() < idle);
    }

    /// Evicts the least recently opened values that are not in use, until at most `limit` such values remain. Returns
    /// them, so that the caller can drop them where that may take time.
    pub(crate) fn limit_unused(&self, limit: usize) -> Vec<Arc<V>> {
        let mut entries = self.lock();
        let unused = entries.iter().filter(|(_, (value, _))| Arc::strong_count(value) == 1);
        let mut unused: Vec<(Instant, K)> = unused.map(|(key, (_, opened))| (*opened, key.clone())).collect();
        unused.sort_by_key(|(opened, _)| std::cmp::Reverse(*opened));
        let evicted = unused.iter().skip(limit).filter_map(|(_, key)| entries.remove(key));
        evicted.map(|(value, _)| value).collect()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<K, (Arc<V>, Instant)>> {
        self.0.lock()
    }
}
