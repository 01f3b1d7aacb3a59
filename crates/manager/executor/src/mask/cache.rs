//! Caches matchers by the fingerprint of their values. An entry never becomes stale, and deployments that have read the
//! same secrets share one.

use std::sync::{Arc, LazyLock};

use conclave_secrets::{SecretError, Secrets};
use conclave_store::{
    EncryptedValueLocation, MaskFilter, MaskFingerprint, MaskSource, SecretOrigin, Store, StoreError,
};
use moka::policy::EvictionPolicy;
use moka::sync::Cache;

use super::matcher::{MAX_VALUE_BYTES, Matcher, SecretValue};
use super::store_error;

const MAX_CACHE_BYTES: u64 = 128 << 20;
/// Matchers for more than this are built one at a time, so that concurrent requests do not multiply their memory.
const LARGE_BYTES: i64 = 64 << 10;

static CACHE: LazyLock<MatcherCache> = LazyLock::new(|| MatcherCache::new(MAX_CACHE_BYTES));
static LARGE_BUILD: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

struct MatcherCache {
    matchers: Cache<String, Arc<Matcher>>,
}

impl MatcherCache {
    fn new(max_bytes: u64) -> Self {
        // A matcher that exceeds the limit displaces all others, because each request would otherwise build it again.
        let weight = move |_: &String, matcher: &Arc<Matcher>| {
            let bytes = max_bytes.min(matcher.memory_bytes() as u64);
            u32::try_from(bytes).unwrap_or(u32::MAX)
        };
        let builder = Cache::builder().eviction_policy(EvictionPolicy::lru());
        let matchers = builder.weigher(weight).max_capacity(max_bytes).build();
        Self { matchers }
    }

    fn insert(&self, key: String, matcher: Arc<Matcher>) {
        self.matchers.insert(key, matcher);
        // Moka evicts only after 64 writes, which with large matchers would exceed the limit several times.
        self.matchers.run_pending_tasks();
    }
}

/// The key depends on the cluster's key, because that determines which values are readable.
fn cache_key(secrets: &Secrets, fingerprint: &MaskFingerprint) -> String {
    let location = EncryptedValueLocation::of_used_secret(&SecretOrigin::default());
    secrets.digest(&location, &format!("{:x?}", fingerprint.hash))
}

/// Returns the matcher for the values that had this fingerprint, or `None` if there were none.
pub(super) async fn matcher(
    store: &Store,
    secrets: &Secrets,
    source: MaskSource<'_>,
    filter: &MaskFilter,
    expected: &MaskFingerprint,
) -> Result<Option<Arc<Matcher>>, StoreError> {
    if expected.bytes == 0 {
        return Ok(None);
    }
    let key = cache_key(secrets, expected);
    let cached = || CACHE.matchers.get(&key);
    let mut _exclusive = None;
    if expected.bytes > LARGE_BYTES && cached().is_none() {
        _exclusive = Some(LARGE_BUILD.lock().await);
    }
    if let Some(matcher) = cached() {
        return Ok(Some(matcher));
    }
    let (fingerprint, stored) = store.mask_values(source, filter, MAX_VALUE_BYTES).await?;
    if fingerprint.bytes > MAX_VALUE_BYTES {
        return Ok(Some(Arc::new(Matcher::too_large())));
    }
    if stored.is_empty() {
        return Ok(matches!(source, MaskSource::Subject(_)).then(|| Arc::new(Matcher::deleted())));
    }
    let mut values = Vec::new();
    let mut has_unreadable_values = false;
    for used in stored {
        match secrets.decrypt(&used.location, &used.encrypted).await {
            Ok(text) => values.push(SecretValue {
                text: text.into(),
                origin: used.origin,
            }),
            Err(SecretError::Unreadable(_)) => has_unreadable_values = true,
            Err(error) => return Err(store_error(error)),
        }
    }
    // This may already run on the pool of `compute`, whose other users could be waiting for the lock above.
    let built = tokio::task::spawn_blocking(move || Matcher::new(values)).await;
    let mut matcher = built.map_err(|error| StoreError::Internal(error.to_string()))?;
    matcher.has_unreadable_values = has_unreadable_values;
    let matcher = Arc::new(matcher);
    CACHE.insert(cache_key(secrets, &fingerprint), Arc::clone(&matcher));
    Ok(Some(matcher))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_evicts_the_oldest_matchers_at_its_limit() {
        let matcher = Arc::new(Matcher::default());
        let cache = MatcherCache::new(2 * matcher.memory_bytes() as u64);
        for key in ["a", "a", "b", "c"] {
            cache.insert(key.into(), Arc::clone(&matcher));
        }
        let is_cached = ["a", "b", "c"].map(|key| cache.matchers.contains_key(key));
        assert_eq!(is_cached, [false, true, true]);
    }

    #[test]
    fn a_matcher_that_exceeds_the_limit_is_cached_alone() {
        let cache = MatcherCache::new(1);
        for key in ["a", "b"] {
            cache.insert(key.into(), Arc::default());
        }
        assert_eq!(["a", "b"].map(|key| cache.matchers.contains_key(key)), [false, true]);
    }
}
