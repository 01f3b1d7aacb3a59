//! Rejects the requests that a node cannot serve in time, so that it keeps serving the others at full speed.
//!
//! Each client has a few requests that start at once. Its other requests share a fixed number of slots with those of
//! all clients, and are rejected when they cannot get one soon. A flood therefore delays only the client that sends it.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use conclave_model::{ErrorBody, ErrorCode};
use conclave_rest::Overloaded;
use conclave_runtime::FailureTimeout;
use parking_lot::{Mutex, MutexGuard};
use prometheus::IntCounter;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// The number of a client's requests that need no shared slot.
const SLOTS_PER_CLIENT: usize = 8;
/// The limit on those requests of all clients together.
const CLIENT_SLOTS: usize = 512;
const SHARED_SLOTS: usize = 128;
/// Together with the slots, it is well below the limit on the connections of one address, so a flood gets responses.
const MAX_WAITING: usize = 256;
/// It is longer than a failover, through which the running requests wait.
const QUEUE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(5);
/// A rejection is sent after this delay, which slows down a client that ignores `Retry-After`.
const REJECTION_DELAY: Duration = Duration::from_millis(250);
/// How long the status reports a rejection.
const REPORT_TIME: Duration = Duration::from_secs(10);
/// The headers that identify a client. They are not verified, because that is the work that must be saved.
const CREDENTIALS: [&str; 4] = ["authorization", "authentication-token", "execution-token", "cookie"];

pub(crate) struct LoadShedder {
    hasher: RandomState,
    /// The number of each client's requests that run without a shared slot.
    clients: Mutex<HashMap<u64, usize>>,
    client_slots: Semaphore,
    shared_slots: Semaphore,
    waiting: Semaphore,
    last_rejection: Mutex<Option<Instant>>,
    rejections: IntCounter,
}

/// The right of one request to run.
struct Slot<'a> {
    shedder: &'a LoadShedder,
    /// The client whose own slot this is.
    client: Option<u64>,
    _permit: SemaphorePermit<'a>,
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let Some(client) = self.client else { return };
        let mut clients = lock(&self.shedder.clients);
        if let Some(running) = clients.remove(&client).filter(|running| *running > 1) {
            clients.insert(client, running - 1);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl LoadShedder {
    pub(crate) fn new(rejections: IntCounter) -> Arc<Self> {
        Arc::new(Self {
            hasher: RandomState::new(),
            clients: Mutex::default(),
            client_slots: Semaphore::new(CLIENT_SLOTS),
            shared_slots: Semaphore::new(SHARED_SLOTS),
            waiting: Semaphore::new(MAX_WAITING),
            last_rejection: Mutex::default(),
            rejections,
        })
    }

    pub(crate) fn protect(self: &Arc<Self>, routes: Router) -> Router {
        routes.layer(from_fn_with_state(Arc::clone(self), run_or_reject))
    }

    /// Returns whether a request has been rejected in the last seconds.
    pub(crate) fn is_shedding(&self) -> bool {
        lock(&self.last_rejection).is_some_and(|at| at.elapsed() < REPORT_TIME)
    }

    fn client_of(&self, headers: &HeaderMap) -> u64 {
        self.hasher.hash_one(CREDENTIALS.map(|name| headers.get(name)))
    }

    async fn admit(&self, client: u64) -> Option<Slot<'_>> {
        let slot = match self.client_slot(client) {
            Some(slot) => Some(slot),
            None => self.shared_slot().await,
        };
        if slot.is_none() {
            self.record_rejection();
        }
        slot
    }

    fn record_rejection(&self) {
        self.rejections.inc();
        *lock(&self.last_rejection) = Some(Instant::now());
    }

    fn client_slot(&self, client: u64) -> Option<Slot<'_>> {
        let mut clients = lock(&self.clients);
        let running = clients.get(&client).copied().unwrap_or_default();
        if running >= SLOTS_PER_CLIENT {
            return None;
        }
        let permit = self.client_slots.try_acquire().ok()?;
        clients.insert(client, running + 1);
        Some(Slot {
            shedder: self,
            client: Some(client),
            _permit: permit,
        })
    }

    async fn shared_slot(&self) -> Option<Slot<'_>> {
        let _place_in_queue = self.waiting.try_acquire().ok()?;
        let acquired = tokio::time::timeout(QUEUE_TIMEOUT.get(), self.shared_slots.acquire()).await;
        Some(Slot {
            shedder: self,
            client: None,
            _permit: acquired.ok()?.ok()?,
        })
    }
}

async fn run_or_reject(State(shedder): State<Arc<LoadShedder>>, request: Request, next: Next) -> Response {
    if let Some(_slot) = shedder.admit(shedder.client_of(request.headers())).await {
        let response = next.run(request).await;
        if response.extensions().get::<Overloaded>().is_some() {
            // The REST service has its own limits. The slot stays taken, so most of a flood is rejected here instead,
            // before its credentials are verified.
            shedder.record_rejection();
            tokio::time::sleep(REJECTION_DELAY).await;
        }
        return response;
    }
    tokio::time::sleep(REJECTION_DELAY).await;
    let body = ErrorBody {
        message: "this manager is overloaded and has changed nothing; try again later, or use another node".into(),
        error_code: ErrorCode::Unavailable,
        server_traceback: None,
        details: Default::default(),
    };
    (
        StatusCode::SERVICE_UNAVAILABLE,
        [(header::RETRY_AFTER, "1")],
        Json(body),
    )
        .into_response()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_is_shed_while_other_clients_are_served() {
        let shedder = LoadShedder::new(IntCounter::new("shed", "shed").unwrap());
        let mut flood: Vec<_> =
            std::iter::from_fn(|| tokio::task::unconstrained(shedder.admit(1)).now_or_never()?).collect();
        assert_eq!(flood.len(), SLOTS_PER_CLIENT + SHARED_SLOTS);
        assert!(shedder.admit(2).await.is_some());
        assert!(!shedder.is_shedding());
        assert!(shedder.admit(1).await.is_none());
        assert!(shedder.is_shedding());

        let (waiting, ()) = tokio::join!(shedder.admit(1), async { flood.clear() });
        assert!(waiting.is_some());
        drop(waiting);
        assert!(lock(&shedder.clients).is_empty());
        tokio::time::advance(REPORT_TIME).await;
        assert!(!shedder.is_shedding());
        assert_eq!(shedder.rejections.get(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejection_by_the_rest_service_is_reported() {
        let shedder = LoadShedder::new(IntCounter::new("shed", "shed").unwrap());
        let reject = async || (StatusCode::SERVICE_UNAVAILABLE, axum::Extension(Overloaded));
        let routes = shedder.protect(Router::new().fallback(reject));
        tower::ServiceExt::oneshot(routes, Request::new(axum::body::Body::empty()))
            .await
            .unwrap();
        assert!(shedder.is_shedding());
        assert_eq!(shedder.rejections.get(), 1);
    }
}
