//! How the cluster is, for all open pages together: every node is asked for it, so it is not asked for by each of them.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use http::Request;
use serde_json::Value;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::api::{Refused, ask};

/// An answer is that old at most.
const FRESH: Duration = Duration::from_millis(500);

/// What was answered, and when.
type Answer = (Instant, Arc<Value>);

/// The API of the cluster's status, with its last answer.
#[derive(Clone)]
pub(crate) struct Cluster {
    api: Router,
    asking: Arc<Mutex<()>>,
    last: watch::Sender<Option<Answer>>,
}

impl Cluster {
    pub(crate) fn new(api: Router) -> Self {
        Self {
            api,
            asking: Arc::default(),
            last: watch::Sender::default(),
        }
    }

    /// For the frame: the last answer where a new one takes long, so that a node that hangs holds up no page.
    pub(crate) async fn at_hand(&self) -> Arc<Value> {
        let Some((_, last)) = self.last.borrow().clone() else {
            return self.status().await.unwrap_or_default();
        };
        tokio::time::timeout(FRESH / 10, self.status())
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or(last)
    }

    /// As `/v1/cluster/status` says it.
    pub(crate) async fn status(&self) -> Result<Arc<Value>, Refused> {
        let _turn = self.asking.lock().await;
        if let Some((at, status)) = &*self.last.borrow()
            && at.elapsed() < FRESH
        {
            return Ok(Arc::clone(status));
        }
        let request = Request::get("/v1/cluster/status").body(Body::empty());
        let status = Arc::new(ask(&self.api, request.unwrap_or_default()).await?);
        self.last.send_replace(Some((Instant::now(), Arc::clone(&status))));
        Ok(status)
    }
}
