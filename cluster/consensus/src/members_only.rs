//! Access control for port 8300: only current members of this cluster may send requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::IntoResponse;
use conclave_cluster_state::{ClusterState, NodeId};
use conclave_net::PeerIdentity;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

/// The only paths that accept a peer without a certificate.
const OPEN_PATHS: [&str; 3] = [
    "/conclave.consensus.v1.Membership/Join",
    "/conclave.consensus.v1.Discovery/Identify",
    "/conclave.consensus.v1.Discovery/HasLeft",
];
/// Minimum interval between log messages about the same rejected peer, which may retry many times a second.
const LOG_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum number of peers that the log rate limiter tracks, which is more than a cluster ever has. At the limit the
/// map is cleared, so some peers are logged again early.
const MAX_LOGGED_PEERS: usize = 256;

/// Middleware state that rejects every request to another path unless the peer is a current member of this cluster. A
/// removed node is rejected as soon as its removal is applied.
#[derive(Clone)]
pub(crate) struct MembersOnly {
    cluster_id: String,
    state: watch::Receiver<Arc<ClusterState>>,
    /// When each rejected peer was last logged.
    last_logged: Arc<Mutex<BTreeMap<String, Instant>>>,
}

pub(crate) async fn members_only(
    State(check): State<MembersOnly>,
    request: Request,
    next: Next,
) -> axum::response::Response {
    if OPEN_PATHS.contains(&request.uri().path()) {
        return next.run(request).await;
    }
    let peer = request.extensions().get::<PeerIdentity>();
    match check.authorize(peer) {
        Ok(()) => next.run(request).await,
        Err(reason) => {
            let client = peer.map_or_else(
                || "somebody".to_owned(),
                |peer| format!("node {} of cluster {}", peer.node_id, peer.cluster_id),
            );
            if check.should_log(&client) {
                let path = request.uri().path();
                tracing::warn!(
                    client,
                    path,
                    reason,
                    "rejected a peer connection; this message is logged at most every ten minutes"
                );
            }
            Status::permission_denied(reason)
                .into_http::<axum::body::Body>()
                .into_response()
        }
    }
}

impl MembersOnly {
    pub(crate) fn new(cluster_id: &str, state: watch::Receiver<Arc<ClusterState>>) -> Self {
        Self {
            cluster_id: cluster_id.to_owned(),
            state,
            last_logged: Arc::default(),
        }
    }

    fn authorize(&self, peer: Option<&PeerIdentity>) -> Result<(), &'static str> {
        let peer = peer.ok_or("the peer presented no certificate")?;
        if peer.cluster_id != self.cluster_id {
            return Err("the certificate belongs to another cluster");
        }
        // A node that has just joined does not know all members yet, so only removed nodes are rejected. The cluster's
        // CA has authenticated the caller.
        if self.state.borrow().has_left(NodeId(peer.node_id)) {
            return Err(
                "the calling node was removed from the cluster; empty its data directory before it joins again",
            );
        }
        Ok(())
    }

    /// Returns whether a rejection of this peer should be logged now, and records the time if so.
    fn should_log(&self, client: &str) -> bool {
        let mut last_logged = self.last_logged.lock();
        if last_logged.get(client).is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return false;
        }
        if last_logged.len() >= MAX_LOGGED_PEERS {
            last_logged.clear();
        }
        last_logged.insert(client.to_owned(), Instant::now());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_peer_is_logged_once() {
        let (_publish, state) = watch::channel(Arc::default());
        let check = MembersOnly::new("here", state);
        let foreign_peer = PeerIdentity {
            cluster_id: "elsewhere".into(),
            node_id: 1,
        };
        assert!(check.authorize(Some(&foreign_peer)).is_err() && check.authorize(None).is_err());
        assert!(check.should_log("node 1"));
        assert!(!check.clone().should_log("node 1"));
        assert!(check.should_log("node 2"));
    }
}
