//! An asynchronous mutex for each key.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// Serializes work that has the same key. Keys that are no longer in use are removed.
pub(crate) struct KeyedLock<K> {
    locks: Mutex<HashMap<K, Weak<AsyncMutex<()>>>>,
}

impl<K: Hash + Eq> KeyedLock<K> {
    pub(crate) fn new() -> Self {
        Self {
            locks: Mutex::default(),
        }
    }

    pub(crate) async fn lock(&self, key: K) -> OwnedMutexGuard<()> {
        self.mutex(key).lock_owned().await
    }

    fn mutex(&self, key: K) -> Arc<AsyncMutex<()>> {
        let mut locks = self.locks.lock();
        if let Some(mutex) = locks.get(&key).and_then(Weak::upgrade) {
            return mutex;
        }
        locks.retain(|_, mutex| mutex.strong_count() > 0);
        let mutex = Arc::default();
        locks.insert(key, Arc::downgrade(&mutex));
        mutex
    }
}
