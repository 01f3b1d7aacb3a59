//! Decides which node holds the virtual IP. This module has no I/O, and times are durations since a process started.

mod assigner;
mod holder;
mod prober;
mod reachability;
#[cfg(test)]
mod simulation;

use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::settings::{Setting, SettingFamily, virtual_ip_assignment, virtual_ip_probe};
use conclave_runtime::FailureTimeout;
use serde::{Deserialize, Serialize};

pub(crate) use assigner::{Assigner, Responses};
pub(crate) use holder::{Action, Admission, Holder, Observation};
pub(crate) use prober::{PortResult, Ports, ProbeReport, Prober};
pub(crate) use reachability::{Probes, ReachabilityTracker};

pub(crate) const ASSIGNMENT: Setting<Assignment> = virtual_ip_assignment();
pub(crate) const PROBE_REPORT: SettingFamily<ProbeReport> = virtual_ip_probe();
/// The kernel removes the address this long after its last renewal.
pub(crate) const LIFETIME: FailureTimeout = FailureTimeout::from_secs(3);
/// A linearizable read confirms the assignment only if it started at most this long ago.
pub(crate) const CONFIRMATION_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(1);
/// How long a planned move waits for slow requests.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a holder may need to hand the address over, apart from waiting for slow requests.
const HANDOVER_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(4);

/// Returns the longest time that a planned move takes.
pub(crate) fn planned_move_timeout() -> Duration {
    DRAIN_TIMEOUT + HANDOVER_TIMEOUT.get()
}

/// The replicated right to hold the address. It changes only by compare-and-swap.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Assignment {
    /// The epoch increases with each change.
    pub(crate) epoch: u64,
    pub(crate) holder: Option<NodeId>,
    /// The node to which the holder must hand the address over.
    pub(crate) successor: Option<NodeId>,
}

impl Assignment {
    fn moved_to(self, holder: NodeId) -> Self {
        Self {
            epoch: self.epoch + 1,
            holder: Some(holder),
            successor: None,
        }
    }

    fn with_successor(self, successor: Option<NodeId>) -> Self {
        Self {
            epoch: self.epoch + 1,
            holder: self.holder,
            successor,
        }
    }
}
