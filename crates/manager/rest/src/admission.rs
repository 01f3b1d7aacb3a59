//! Heavy requests take turns, so that one user can't hold up the others. A node that has too many says so before it reads another one.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use axum::http::Method;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::ApiError;

/// Routes whose cost grows with a blueprint or an archive.
const HEAVY: [(Method, &str); 11] = [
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
/// Of one user on one route so many are served at once.
const AT_ONCE: usize = 4;
/// With those that wait, on all routes.
const OF_USER_MAX: usize = 128;
const OF_ALL_MAX: usize = 512;
const PATIENCE: Duration = Duration::from_secs(60);

/// By user and route. A queue lives as long as requests hold it, and they are counted by that.
type Queues = HashMap<(i32, &'static str), Weak<Semaphore>>;

/// The heavy requests of a node.
#[derive(Default)]
pub struct Admission(Mutex<Queues>);

impl Admission {
    /// Waits for the turn of a request, which it has until the answer is dropped. Light ones need none.
    pub(crate) async fn enter(
        &self,
        user: i32,
        method: &Method,
        path: &'static str,
    ) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
        if !HEAVY.iter().any(|heavy| (&heavy.0, heavy.1) == (method, path)) {
            return Ok(None);
        }
        match tokio::time::timeout(PATIENCE, self.queue(user, path)?.acquire_owned()).await {
            Ok(Ok(turn)) => Ok(Some(turn)),
            _ => Err(busy("your earlier requests")),
        }
    }

    fn queue(&self, user: i32, path: &'static str) -> Result<Arc<Semaphore>, ApiError> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        queues.retain(|_, queue| queue.strong_count() > 0);
        let all: usize = queues.values().map(Weak::strong_count).sum();
        let of_user = queues.iter().filter(|((other, _), _)| *other == user);
        if of_user.map(|(_, queue)| queue.strong_count()).sum::<usize>() >= OF_USER_MAX {
            return Err(busy("your earlier requests"));
        }
        if all >= OF_ALL_MAX {
            return Err(busy("other users' requests"));
        }
        let known = queues.entry((user, path)).or_default();
        let queue = known.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(AT_ONCE)));
        *known = Arc::downgrade(&queue);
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
    fn heavy_routes_are_routes() {
        let routes = crate::routes();
        for (method, path) in HEAVY {
            assert!(
                routes.iter().any(|route| route.method == method && route.path == path),
                "{path}"
            );
        }
    }

    #[tokio::test]
    async fn one_user_waits_and_is_refused_while_others_are_served() {
        let admission = Admission::default();
        let at_once = |user, method| admission.enter(user, &method, UPLOAD).now_or_never();
        let served: Vec<_> = (0..AT_ONCE)
            .map(|_| at_once(1, Method::PUT).unwrap().unwrap())
            .collect();
        assert!(at_once(1, Method::PUT).is_none());
        let waiting: Vec<_> = (AT_ONCE..OF_USER_MAX)
            .map(|_| admission.queue(1, UPLOAD).unwrap())
            .collect();
        let refused = at_once(1, Method::PUT).unwrap().unwrap_err().into_response();
        assert!(refused.status() == 503 && refused.headers().contains_key("retry-after"));
        assert!(at_once(1, Method::GET).unwrap().is_ok() && at_once(2, Method::PUT).unwrap().is_ok());

        let others: Vec<_> = (2..).map_while(|user| admission.queue(user, UPLOAD).ok()).collect();
        assert_eq!(others.len(), OF_ALL_MAX - OF_USER_MAX);
        drop((served, waiting, others));
        assert!(at_once(1, Method::PUT).unwrap().is_ok());
    }
}
