//! What both ends of a call between members know.

use std::time::Duration;

use conclave_catalog::Response;

/// How long a peer may take over a call that is answered from memory.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_millis(1500);

/// The leader's answer to a forwarded command.
pub(crate) enum Forwarded {
    Applied(Response),
    NotLeader,
    Failed(String),
}

/// Why a peer gave no answer.
pub(crate) type NoAnswer = String;
