//! An LRU cache of verified chunks, so that a file that many clients download at once is read and hashed only once.
//!
//! A cached chunk stays correct if its copy on disk is corrupted later. The scrub finds such corruption, because it
//! reads the disk, and so does the first read after eviction. Unused chunks expire, so an idle manager caches nothing.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_cluster_state::files::ContentHash;
use conclave_runtime::Shutdown;
use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use tokio::sync::Notify;

const MAX_BYTES: u64 = 32 << 20;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Approximate memory use of an entry besides its contents.
const ENTRY_OVERHEAD: usize = 256;

/// The cache. Clones share its contents.
#[derive(Clone)]
pub(crate) struct ChunkCache {
    chunks: Cache<ContentHash, Bytes>,
    idle_timeout: Duration,
    inserted: Arc<Notify>,
}

impl Default for ChunkCache {
    fn default() -> Self {
        Self::new(IDLE_TIMEOUT)
    }
}

impl ChunkCache {
    fn new(idle_timeout: Duration) -> Self {
        let chunks = Cache::builder()
            .eviction_policy(EvictionPolicy::lru())
            .weigher(|_, bytes: &Bytes| u32::try_from(bytes.len() + ENTRY_OVERHEAD).unwrap_or(u32::MAX))
            .max_capacity(MAX_BYTES)
            .time_to_idle(idle_timeout);
        Self {
            chunks: chunks.build(),
            idle_timeout,
            inserted: Arc::default(),
        }
    }

    pub(crate) fn get(&self, hash: ContentHash) -> Option<Bytes> {
        self.chunks.get(&hash)
    }

    /// Caches a chunk that the caller has verified against its hash.
    pub(crate) fn insert(&self, hash: ContentHash, bytes: Bytes) {
        self.chunks.insert(hash, bytes);
        // Moka evicts only after 64 writes, which with large chunks would exceed the limit several times.
        self.chunks.run_pending_tasks();
        self.inserted.notify_one();
    }

    /// Frees expired chunks until shutdown. The task does not wake up while the cache is empty.
    pub(crate) async fn evict_idle(self, shutdown: Shutdown) {
        while shutdown.run_until(self.inserted.notified()).await.is_some() {
            while self.chunks.entry_count() > 0 && shutdown.sleep(self.idle_timeout).await {
                self.chunks.run_pending_tasks();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_evicts_the_least_recently_used_chunk() {
        let cache = ChunkCache::new(Duration::from_secs(3600));
        let half = Bytes::from(vec![0; MAX_BYTES as usize / 2 - ENTRY_OVERHEAD]);
        let hashes = [1, 2, 3].map(|number| ContentHash([number; 32]));
        cache.insert(hashes[0], half.clone());
        cache.insert(hashes[1], half.clone());
        assert!(cache.get(hashes[0]).is_some());
        cache.insert(hashes[2], half);
        assert_eq!(hashes.map(|hash| cache.get(hash).is_some()), [true, false, true]);
        assert_eq!(cache.chunks.weighted_size(), MAX_BYTES);
    }

    #[tokio::test]
    async fn an_idle_cache_becomes_empty_without_being_used() {
        let cache = ChunkCache::new(Duration::from_millis(20));
        let tasks = conclave_runtime::Tasks::new("test");
        let eviction = tasks.spawn("chunk cache", cache.clone().evict_idle(tasks.shutdown()));
        for _ in 0..2 {
            cache.insert(ContentHash([1; 32]), Bytes::from_static(b"one"));
            while cache.chunks.entry_count() > 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        tasks.stop(IDLE_TIMEOUT).await;
        eviction.join().await.unwrap();
    }
}
