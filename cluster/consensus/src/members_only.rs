//! Who may ask anything on port 8300: present members of this cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::IntoResponse;
use conclave_catalog::{ClusterState, NodeId};
use conclave_net::PeerIdentity;
use tokio::sync::watch;
use tonic::Status;

/// The one path that is open to a peer without a certificate.
const JOIN_PATH: &str = "/conclave.consensus.v1.Membership/Join";
/// A refused peer goes on asking, many times a second: the log names it this often.
const NAMED_AGAIN: Duration = Duration::from_secs(600);
/// More than a cluster ever had nodes: beyond it the log names some once more.
const NAMED_MAX: usize = 256;

/// Refuses every request but a join from a peer that is not a present member of this cluster. A removed node is refused
/// from the moment that its removal is applied.
#[derive(Clone)]
pub(crate) struct MembersOnly {
    cluster_id: String,
    state: watch::Receiver<Arc<ClusterState>>,
    /// Whom the log has named, and when.
    named: Arc<Mutex<BTreeMap<String, Instant>>>,
}

pub(crate) async fn members_only(
    State(rule): State<MembersOnly>,
    request: Request,
    next: Next,
) -> axum::response::Response {
    if request.uri().path() == JOIN_PATH {
        return next.run(request).await;
    }
    let peer = request.extensions().get::<PeerIdentity>();
    match rule.judge(peer) {
        Ok(()) => next.run(request).await,
        Err(reason) => {
            let who = peer.map_or_else(
                || "somebody".to_owned(),
                |peer| format!("node {} of cluster {}", peer.node_id, peer.cluster_id),
            );
            if rule.is_news(&who) {
                let path = request.uri().path();
                tracing::warn!(
                    who,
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
            named: Arc::default(),
        }
    }

    fn judge(&self, peer: Option<&PeerIdentity>) -> Result<(), &'static str> {
        let peer = peer.ok_or("the peer presented no certificate")?;
        if peer.cluster_id != self.cluster_id {
            return Err("the certificate belongs to another cluster");
        }
        // A node that has just joined has not heard of all members yet; its cluster's CA vouches for the caller.
        if self.state.borrow().has_left(NodeId(peer.node_id)) {
            return Err("the node is not, or no longer, a member of this cluster");
        }
        Ok(())
    }

    /// Whether the log is to name this peer now.
    fn is_news(&self, who: &str) -> bool {
        let mut named = self.named.lock().unwrap_or_else(PoisonError::into_inner);
        if named.get(who).is_some_and(|at| at.elapsed() < NAMED_AGAIN) {
            return false;
        }
        if named.len() >= NAMED_MAX {
            named.clear();
        }
        named.insert(who.to_owned(), Instant::now());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_peer_is_named_once() {
        let (_publish, state) = watch::channel(Arc::default());
        let rule = MembersOnly::new("here", state);
        let stranger = PeerIdentity {
            cluster_id: "elsewhere".into(),
            node_id: 1,
        };
        assert!(rule.judge(Some(&stranger)).is_err() && rule.judge(None).is_err());
        assert!(rule.is_news("node 1"));
        assert!(!rule.clone().is_news("node 1"));
        assert!(rule.is_news("node 2"));
    }
}
