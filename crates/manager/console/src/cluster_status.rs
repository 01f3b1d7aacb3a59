//! A cache of the cluster status, shared by all open pages, because each status request queries every node.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use http::Request;
use serde_json::Value;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::api::{ApiError, request_json};

/// Maximum age of a cached status.
const CACHE_TTL: Duration = Duration::from_millis(500);

/// A status and the time at which it was fetched.
type CachedStatus = (Instant, Arc<Value>);

/// The cluster status API and its most recent response.
#[derive(Clone)]
pub(crate) struct ClusterStatusCache {
    api: Router,
    refresh_lock: Arc<Mutex<()>>,
    last: watch::Sender<Option<CachedStatus>>,
}

impl ClusterStatusCache {
    pub(crate) fn new(api: Router) -> Self {
        Self {
            api,
            refresh_lock: Arc::default(),
            last: watch::Sender::default(),
        }
    }

    /// Returns the status for the page layout. Falls back to the cached status if a refresh is slow, so that an
    /// unresponsive node does not delay pages.
    pub(crate) async fn status_or_stale(&self) -> Arc<Value> {
        let Some((_, last)) = self.last.borrow().clone() else {
            return self.status().await.unwrap_or_default();
        };
        tokio::time::timeout(CACHE_TTL / 10, self.status())
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or(last)
    }

    /// Returns the response of `/v1/cluster/status`, from the cache if it is fresh.
    pub(crate) async fn status(&self) -> Result<Arc<Value>, ApiError> {
        let _permit = self.refresh_lock.lock().await;
        if let Some((at, status)) = &*self.last.borrow()
            && at.elapsed() < CACHE_TTL
        {
            return Ok(Arc::clone(status));
        }
        let request = Request::get("/v1/cluster/status").body(Body::empty());
        let status = Arc::new(request_json(&self.api, request.unwrap_or_default()).await?);
        self.last.send_replace(Some((Instant::now(), Arc::clone(&status))));
        Ok(status)
    }
}
