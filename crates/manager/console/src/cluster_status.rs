//! A cache of the cluster status, shared by all open pages, because each status request queries every node.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use conclave_status::{Administrator, CauseCode, ClusterStatus, Health, Service};
use http::Request;
use serde::de::DeserializeOwned;

use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::api::{ApiError, parse_response, request};

/// Maximum age of a cached status.
const CACHE_TTL: Duration = Duration::from_millis(500);
/// How long a database request may take before the status is checked for an outage.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A status and the time at which it was fetched.
type CachedStatus = (Instant, Arc<ClusterStatus>);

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
    pub(crate) async fn status_or_stale(&self) -> Option<Arc<ClusterStatus>> {
        let Some((_, last)) = self.last.borrow().clone() else {
            return self.status().await.ok();
        };
        tokio::time::timeout(CACHE_TTL / 10, self.status())
            .await
            .ok()
            .and_then(Result::ok)
            .or(Some(last))
    }

    /// Runs requests that need the database, which wait for a failover. Returns `None` instead of waiting once the
    /// status shows that the database is unavailable.
    pub(crate) async fn unless_database_is_down<T>(&self, requests: impl Future<Output = T>) -> Option<T> {
        let had_no_quorum = self.last.borrow().as_ref().is_some_and(|(_, status)| status.minority);
        if had_no_quorum && self.status().await.is_ok_and(|status| status.minority) {
            return None;
        }
        tokio::select! {
            biased;
            output = Box::pin(requests) => Some(output),
            () = self.wait_for_database_outage() => None,
        }
    }

    async fn wait_for_database_outage(&self) {
        loop {
            tokio::time::sleep(OUTAGE_CHECK_INTERVAL).await;
            if self.status().await.is_ok_and(|status| is_database_down(&status)) {
                return;
            }
        }
    }

    /// Sends a GET request to the status API. `path` is relative to `/v1/cluster`.
    pub(crate) async fn fetch(&self, path: &str) -> Result<axum::response::Response, ApiError> {
        request(
            &self.api,
            Request::get(format!("/v1/cluster{path}"))
                .body(Body::empty())
                .unwrap_or_default(),
        )
        .await
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        parse_response(self.fetch(path).await?).await
    }

    /// Like [`Self::get`], but with other systems' error texts and users' names, which only an administrator may see.
    pub(crate) async fn get_detailed<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        let head = Request::get(format!("/v1/cluster{path}")).extension(Administrator);
        parse_response(request(&self.api, head.body(Body::empty()).unwrap_or_default()).await?).await
    }

    /// Returns the response of `/v1/cluster/status`, from the cache if it is fresh.
    pub(crate) async fn status(&self) -> Result<Arc<ClusterStatus>, ApiError> {
        let _permit = self.refresh_lock.lock().await;
        if let Some((at, status)) = &*self.last.borrow()
            && at.elapsed() < CACHE_TTL
        {
            return Ok(Arc::clone(status));
        }
        let status = Arc::new(self.get("/status").await?);
        self.last.send_replace(Some((Instant::now(), Arc::clone(&status))));
        Ok(status)
    }
}

fn is_database_down(status: &ClusterStatus) -> bool {
    let store = status.own_report().and_then(|report| report.parts.store.as_ref());
    let is_unreachable = store.is_some_and(|store| store.health.code == Some(CauseCode::DatabaseUnreachable));
    let is_unavailable = |service| status.service(service).health == Some(Health::Unavailable);
    is_unreachable || is_unavailable(Service::Database) || is_unavailable(Service::Consul)
}
