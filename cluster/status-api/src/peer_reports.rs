//! Requests the peers' reports. At most one request to each peer is in flight, and a peer that has stopped responding
//! is asked in the background, so that it delays no status.

use std::collections::HashMap;
use std::time::Duration;

use conclave_cluster_state::{NodeId, NodeRecord};
use conclave_consensus::{Consensus, ConsensusError};
use conclave_runtime::{FailureTimeout, Tasks, clock};
use conclave_status::NodeReport;
use conclave_status::clock_skew::ClockReading;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// Timeout for a node's report. Nodes respond from memory, so a slower response indicates a problem that should be
/// shown.
const REPORT_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(800);
/// How long a status waits for a node that the leader has marked as down.
const DOWN_NODE_WAIT: FailureTimeout = FailureTimeout::from_millis(200);
/// How long a response describes its node.
const MAX_RESPONSE_AGE: FailureTimeout = FailureTimeout::from_secs(5);
/// The age from which a caller that does not wait requests a new report.
const REFRESH_AGE: Duration = Duration::from_secs(2);

/// The reason why a node's report is missing. Its text is public.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum ReportError {
    #[error("the leader has marked it as down")]
    MarkedDown,
    #[error("its manager is still starting")]
    Starting,
    #[error("did not respond within {} ms", .0.as_millis())]
    Timeout(Duration),
    #[error("its manager refuses connections")]
    Refused,
    #[error(
        "its certificate is not trusted (UnknownIssuer), so one side has missed a key rotation; stop the side that has \
         no majority, and replace it"
    )]
    Untrusted,
    #[error("the connection to it fails; `conclave doctor` shows the error")]
    Request,
    #[error("its report cannot be read, because it runs an incompatible release")]
    Undecodable,
}

/// A node's report, or the reason why there is none.
#[derive(Debug, Clone)]
pub(crate) struct PeerResponse {
    pub(crate) report: Result<NodeReport, ReportError>,
    pub(crate) clock: Option<ClockReading>,
    received_at: Instant,
}

impl PeerResponse {
    pub(crate) fn marked_down() -> Self {
        Self::failed(ReportError::MarkedDown)
    }

    fn timed_out(waited: Duration) -> Self {
        Self::failed(ReportError::Timeout(waited))
    }

    fn failed(error: ReportError) -> Self {
        Self {
            report: Err(error),
            clock: None,
            received_at: Instant::now(),
        }
    }

    fn has_timed_out(&self) -> bool {
        matches!(self.report, Err(ReportError::Timeout(_)))
    }
}

#[derive(Default)]
struct Peer {
    is_requesting: bool,
    last: Option<PeerResponse>,
}

impl Peer {
    fn recent(&self) -> Option<&PeerResponse> {
        let last = self.last.as_ref();
        last.filter(|last| last.received_at.elapsed() < MAX_RESPONSE_AGE.get())
    }
}

pub(crate) struct PeerReports {
    consensus: Consensus,
    tasks: Tasks,
    peers: Mutex<HashMap<NodeId, watch::Sender<Peer>>>,
}

impl PeerReports {
    pub(crate) fn new(consensus: Consensus, tasks: Tasks) -> Self {
        Self {
            consensus,
            tasks,
            peers: Mutex::default(),
        }
    }

    /// Requests a node's report, and waits for it unless the node's last request has timed out.
    pub(crate) async fn current(&self, node: &NodeRecord) -> PeerResponse {
        if node.id == self.consensus.me() {
            return request(&self.consensus, node.id).await;
        }
        let peer = self.peer(node.id);
        self.start_request(node.id, &peer);
        if let Some(timed_out) = peer.borrow().recent().filter(|last| last.has_timed_out()) {
            return timed_out.clone();
        }
        let wait = if node.alive { REPORT_TIMEOUT } else { DOWN_NODE_WAIT };
        let started = Instant::now();
        let mut changes = peer.subscribe();
        let has_responded = |peer: &Peer| peer.last.as_ref().is_some_and(|last| last.received_at >= started);
        let response = async {
            let peer = changes
                .wait_for(|peer| !peer.is_requesting || has_responded(peer))
                .await;
            peer.ok()?.last.clone()
        };
        if let Ok(Some(response)) = tokio::time::timeout(wait.get(), response).await {
            return response;
        }
        let timed_out = PeerResponse::timed_out(wait.get());
        peer.send_if_modified(|peer| {
            if peer.is_requesting {
                peer.last = Some(timed_out.clone());
            }
            false
        });
        timed_out
    }

    /// Returns a node's recent response without waiting, and requests a newer one for the next caller.
    pub(crate) async fn recent(&self, node: NodeId) -> Option<PeerResponse> {
        if node == self.consensus.me() {
            return Some(request(&self.consensus, node).await);
        }
        let peer = self.peer(node);
        let recent = peer.borrow().recent().cloned();
        if recent
            .as_ref()
            .is_none_or(|recent| recent.received_at.elapsed() >= REFRESH_AGE)
        {
            self.start_request(node, &peer);
        }
        recent
    }

    fn peer(&self, node: NodeId) -> watch::Sender<Peer> {
        let mut peers = self.peers.lock();
        peers.entry(node).or_default().clone()
    }

    fn start_request(&self, node: NodeId, peer: &watch::Sender<Peer>) {
        let is_first = peer.send_if_modified(|peer| !std::mem::replace(&mut peer.is_requesting, true));
        if !is_first {
            return;
        }
        let consensus = self.consensus.clone();
        let peer = peer.clone();
        self.tasks.spawn("report request", async move {
            let last = Some(request(&consensus, node).await);
            peer.send_replace(Peer {
                is_requesting: false,
                last,
            });
        });
    }
}

/// Requests a report. This node's own report is available immediately.
async fn request(consensus: &Consensus, node: NodeId) -> PeerResponse {
    let sent_at = clock::now();
    let Ok(response) = tokio::time::timeout(REPORT_TIMEOUT.get(), consensus.report_of(node)).await else {
        return PeerResponse::timed_out(REPORT_TIMEOUT.get());
    };
    let received_at = clock::now();
    let report = response.map_err(|error| request_error(node, &error)).and_then(decode);
    let clock = report.as_ref().ok().map(|report| ClockReading {
        sent_at,
        remote_time: report.clock,
        received_at,
    });
    PeerResponse {
        report,
        clock,
        received_at: Instant::now(),
    }
}

fn request_error(node: NodeId, error: &ConsensusError) -> ReportError {
    tracing::debug!(%node, %error, "failed to request a node's report");
    // A gRPC status keeps only the text of its cause.
    let text = error.to_string().to_lowercase();
    if text.contains("connection refused") {
        ReportError::Refused
    } else if text.contains("unknownissuer") {
        ReportError::Untrusted
    } else {
        ReportError::Request
    }
}

fn decode(report: serde_json::Value) -> Result<NodeReport, ReportError> {
    if report.is_null() {
        return Err(ReportError::Starting);
    }
    serde_json::from_value(report).map_err(|error| {
        tracing::debug!(%error, "failed to decode a node's report");
        ReportError::Undecodable
    })
}
