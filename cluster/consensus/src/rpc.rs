//! Types and timeouts shared by the client and server sides of RPCs between members.

use conclave_cluster_state::Response;
use conclave_runtime::FailureTimeout;

/// Timeout for an RPC that the peer serves from memory.
pub(crate) const CALL_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(1500);

/// Result of submitting a proposal to the leader.
pub(crate) enum ProposeOutcome {
    Applied(Response),
    NotLeader,
    Failed(String),
}

/// Reason why an RPC to a peer got no response.
pub(crate) type PeerError = String;
