//! Admission control: per-user concurrency limits for expensive requests, so that one user cannot block the others. An
//! overloaded node responds with 503 before it reads the request body.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use axum::http::Method;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::ApiError;

/// Routes whose cost grows with the size of a blueprint or an archive.
const EXPENSIVE_ROUTES: [(Method, &str); 11] = [
    (Method::PUT, "/blueprints/{id}/validate"),
    (Method::PUT, "/blueprints/{id}"),
    (Method::PUT, "/deployments/{id}"),
    (Method::PUT, "/deployment-groups/{id}"),
    (Method::PATCH, "/deployment-groups/{id}"),
    (Method::PUT, "/deployment-updates/{id}/update/initiate"),
    (Method::POST, "/deployment-updates/{id}/update/initiate"),
    (Method::POST, "/deployment-modifications"),
    (Method::POST, "/plugins"),
    (Method::POST, "/plugins-updates/{id}/update/initiate"),
    (Method::PUT, "/snapshots/{id}/archive"),
];
/// Maximum number of concurrent requests per user and route.
const MAX_CONCURRENT: usize = 4;
/// Maximum number of running and queued requests per user, across all routes.
const MAX_PENDING_PER_USER: usize = 128;
const MAX_PENDING_TOTAL: usize = 512;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);

/// Semaphores by user and route. A semaphore lives as long as requests hold it, so its reference count is the number of
/// running and queued requests.
type Queues = HashMap<(i32, &'static str), Weak<Semaphore>>;

/// Concurrency limiter for the expensive requests on this node.
#[derive(Default)]
pub struct Admission(Mutex<Queues>);

impl Admission {
    /// Waits for a permit, which the request holds until it drops the returned value. Returns `None` for routes that
    /// need no permit.
    pub(crate) async fn acquire(
        &self,
        user: i32,
        method: &Method,
        path: &'static str,
    ) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
        if !EXPENSIVE_ROUTES
            .iter()
            .any(|route| (&route.0, route.1) == (method, path))
        {
            return Ok(None);
        }
        match tokio::time::timeout(QUEUE_TIMEOUT, self.queue(user, path)?.acquire_owned()).await {
            Ok(Ok(permit)) => Ok(Some(permit)),
            _ => Err(busy("your earlier requests")),
        }
    }

    fn queue(&self, user: i32, path: &'static str) -> Result<Arc<Semaphore>, ApiError> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        queues.retain(|_, queue| queue.strong_count() > 0);
        let total: usize = queues.values().map(Weak::strong_count).sum();
        let user_queues = queues.iter().filter(|((other, _), _)| *other == user);
        if user_queues.map(|(_, queue)| queue.strong_count()).sum::<usize>() >= MAX_PENDING_PER_USER {
            return Err(busy("your earlier requests"));
        }
        if total >= MAX_PENDING_TOTAL {
            return Err(busy("other users' requests"));
        }
        let entry = queues.entry((user, path)).or_default();
        let queue = entry
            .upgrade()
            .unwrap_or_else(|| Arc::new(Semaphore::new(MAX_CONCURRENT)));
        *entry = Arc::downgrade(&queue);
        Ok(queue)
    }
}

fn busy(with: &str) -> ApiError {
    ApiError::unavailable(format!(
        "this manager is busy with {with} and has changed nothing; try again, or use another node"
    ))
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse;
    use futures::FutureExt;

    use super::*;

    const UPLOAD: &str = "/blueprints/{id}";

    #[test]
    fn expensive_routes_exist_in_the_route_table() {
        let routes = crate::routes();
        for (method, path) in EXPENSIVE_ROUTES {
            assert!(
                routes.iter().any(|route| route.method == method && route.path == path),
                "{path}"
            );
        }
    }

    #[tokio::test]
    async fn one_user_is_queued_then_rejected_while_others_are_served() {
        let admission = Admission::default();
        let try_acquire = |user, method| admission.acquire(user, &method, UPLOAD).now_or_never();
        let served: Vec<_> = (0..MAX_CONCURRENT)
            .map(|_| try_acquire(1, Method::PUT).unwrap().unwrap())
            .collect();
        assert!(try_acquire(1, Method::PUT).is_none());
        let waiting: Vec<_> = (MAX_CONCURRENT..MAX_PENDING_PER_USER)
            .map(|_| admission.queue(1, UPLOAD).unwrap())
            .collect();
        let rejected = try_acquire(1, Method::PUT).unwrap().unwrap_err().into_response();
        assert!(rejected.status() == 503 && rejected.headers().contains_key("retry-after"));
        assert!(try_acquire(1, Method::GET).unwrap().is_ok() && try_acquire(2, Method::PUT).unwrap().is_ok());

        let others: Vec<_> = (2..).map_while(|user| admission.queue(user, UPLOAD).ok()).collect();
        assert_eq!(others.len(), MAX_PENDING_TOTAL - MAX_PENDING_PER_USER);
        drop((served, waiting, others));
        assert!(try_acquire(1, Method::PUT).unwrap().is_ok());
    }
}
