//! Types and timeouts shared by the client and server sides of RPCs between members.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::Response;
use conclave_net::NetError;
use conclave_runtime::FailureTimeout;

/// Timeout for an RPC that the peer serves from memory.
pub(crate) const CALL_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(1500);

/// Result of submitting a proposal to the leader.
pub(crate) enum ProposeOutcome {
    Applied(Response),
    NotLeader,
    Failed(String),
}

/// Reason why an RPC to a peer failed. It can be cloned, because one broken stream fails all of its pending proposals.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum PeerError {
    /// The channel to the peer cannot be created.
    #[error(transparent)]
    Channel(Arc<NetError>),
    /// The connection failed, or the peer responded with an error status.
    #[error("{}", .0.message())]
    Status(#[from] tonic::Status),
    #[error("timed out connecting")]
    ConnectTimeout,
    #[error("timed out waiting for a response")]
    ResponseTimeout,
    #[error("the leader is not responding")]
    ReadIndexTimeout,
    #[error("timed out after {} ms", .0.as_millis())]
    ProposalTimeout(Duration),
    #[error("the connection to the node was closed")]
    Closed,
    #[error("the proposal stream was interrupted")]
    StreamInterrupted,
    /// The response is incomplete or cannot be decoded.
    #[error("{0}")]
    InvalidResponse(String),
    /// The peer did not confirm that the leader has exited, for this reason.
    #[error("{0}")]
    NotConfirmed(String),
}

impl PeerError {
    /// Returns whether the peer has responded, and its release lacks the call.
    pub(crate) fn is_unimplemented(&self) -> bool {
        matches!(self, Self::Status(status) if status.code() == tonic::Code::Unimplemented)
    }
}
