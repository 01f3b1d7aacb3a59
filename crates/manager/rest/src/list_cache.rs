//! A short-lived cache of list responses, for dashboards and clients that poll the same page.
//!
//! The cache key includes the database revision, so a response never lacks a change that was committed before the
//! request. Concurrent requests for the same page share one query.

use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Bytes, to_bytes};
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use conclave_model::TenantName;
use conclave_services::{Error, Session};
use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use tokio::sync::OnceCell;

use crate::error::Rejection;

/// Some fields change with time alone, such as whether an agent is unresponsive.
const TTL: Duration = Duration::from_secs(1);
const MAX_PAGES: u64 = 32;
const MAX_PAGE_BYTES: usize = 1 << 20;

/// Recently requested list pages, by URI and caller.
pub struct ListCache(ResponseCache<Key>);

#[derive(Clone, PartialEq, Eq)]
struct Key {
    uri: Uri,
    principal: conclave_auth::Principal,
    tenant: Option<TenantName>,
    revision: i64,
}

impl Hash for Key {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (&self.uri, self.principal.user.id, self.revision).hash(state);
    }
}

impl Default for ListCache {
    fn default() -> Self {
        Self(ResponseCache::new(TTL))
    }
}

impl ListCache {
    /// Returns the page for this caller's permissions and revision. Awaits `query` only on a cache miss.
    pub(crate) async fn get(&self, uri: Uri, session: &Session, query: impl Future<Output = Response>) -> Response {
        let key = Key {
            uri,
            principal: session.principal.clone(),
            tenant: session.tenant.clone(),
            revision: session.revision,
        };
        self.0.get(key, query).await
    }
}

struct ResponseCache<K>(Cache<K, Arc<OnceCell<Response<Bytes>>>>);

impl<K: Hash + Eq + Clone + Send + Sync + 'static> ResponseCache<K> {
    fn new(ttl: Duration) -> Self {
        let cache = Cache::builder().eviction_policy(EvictionPolicy::lru());
        Self(cache.max_capacity(MAX_PAGES).time_to_live(ttl).build())
    }

    async fn get(&self, key: K, query: impl Future<Output = Response>) -> Response {
        let cell = self.0.get_with_by_ref(&key, Arc::default);
        // If the request that runs the query is cancelled, the next waiting request runs its own.
        let response = cell.get_or_init(async || buffer(query.await).await).await.clone();
        if !response.status().is_success() || response.body().len() > MAX_PAGE_BYTES {
            self.0.invalidate(&key);
        }
        response.map(Into::into)
    }
}

/// Collects the body. It needs no limit, because a page is already in memory.
async fn buffer(response: Response) -> Response<Bytes> {
    let (parts, body) = response.into_parts();
    match to_bytes(body, usize::MAX).await {
        Ok(bytes) => Response::from_parts(parts, bytes),
        Err(error) => Rejection(Error::internal(error.to_string()))
            .into_response()
            .map(|_| Bytes::new()),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use axum::http::StatusCode;
    use futures::FutureExt;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    struct Server {
        cache: ResponseCache<usize>,
        queries: Cell<u32>,
    }

    impl Server {
        fn new(ttl: Duration) -> Self {
            Self {
                cache: ResponseCache::new(ttl),
                queries: Cell::new(0),
            }
        }

        /// Makes a request and returns the number of queries so far.
        async fn request(&self, key: usize, status: StatusCode, bytes: usize) -> u32 {
            let query = async {
                self.queries.set(self.queries.get() + 1);
                tokio::task::yield_now().await;
                (status, vec![0; bytes]).into_response()
            };
            let response = buffer(self.cache.get(key, query).await).await;
            assert_eq!((response.status(), response.body().len()), (status, bytes));
            self.queries.get()
        }

        async fn page(&self, key: usize) -> u32 {
            self.request(key, StatusCode::OK, key).await
        }
    }

    #[tokio::test]
    async fn requests_for_the_same_page_share_one_query() {
        let server = Server::new(HOUR);
        assert_eq!(tokio::join!(server.page(1), server.page(1)), (1, 1));
        assert_eq!((server.page(2).await, server.page(1).await), (2, 2));
    }

    #[tokio::test]
    async fn a_page_expires() {
        let ttl = Duration::from_millis(10);
        let server = Server::new(ttl);
        server.page(1).await;
        tokio::time::sleep(ttl * 2).await;
        assert_eq!(server.page(1).await, 2);
    }

    #[tokio::test]
    async fn errors_and_large_pages_are_not_cached_and_the_cache_is_bounded() {
        let server = Server::new(HOUR);
        server.request(1, StatusCode::SERVICE_UNAVAILABLE, 0).await;
        server.request(1, StatusCode::OK, MAX_PAGE_BYTES + 1).await;
        assert_eq!(server.page(1).await, 3);
        for key in 0..100 {
            server.page(key).await;
        }
        server.cache.0.run_pending_tasks();
        assert_eq!(server.cache.0.entry_count(), MAX_PAGES);
    }

    #[tokio::test]
    async fn the_next_request_repeats_a_cancelled_query() {
        let server = Server::new(HOUR);
        assert!(server.page(1).now_or_never().is_none());
        assert_eq!(server.page(1).await, 2);
    }
}
