//! The messages between a drill's runner and the managers, on `ports.internal`.

use conclave_cluster_state::ClusterState;
use conclave_runtime::clock;
use conclave_status::DrillLock;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::lease::Lease;
use crate::plan::{Fault, FaultOptions};

/// The purpose for which the token of these requests is derived from the member keys. Only an account that can read a
/// current member's identity can therefore run a drill.
pub(crate) const TOKEN_PURPOSE: &str = "drill";

/// Returns whether the current drill was running at this recent time.
pub fn is_drill_running(state: &ClusterState, at: Timestamp) -> bool {
    DrillLock::read(state).is_some_and(|lock| lock.is_held_at(at))
}

/// A request to inject a fault into the receiving node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FaultRequest {
    pub(crate) run: Uuid,
    pub(crate) fault: Fault,
    #[serde(default)]
    pub(crate) options: FaultOptions,
    /// Only checks that the node supports the fault.
    pub(crate) is_dry_run: bool,
    /// It is absent for a single event and for a dry run.
    pub(crate) lease: Option<Lease>,
    /// Whether the operator has accepted that the fault ends the node's custom workflows.
    #[serde(default)]
    pub(crate) may_end_workflows: bool,
}

/// An API token of the initial administrator, with which a drill sends its REST requests.
#[derive(Serialize, Deserialize)]
pub(crate) struct DrillToken {
    pub(crate) id: String,
    pub(crate) value: String,
}

/// The progress of a change of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ChangeStage {
    Electing,
    Promoting,
}

/// The part of the cluster state that a drill needs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DrillState {
    pub(crate) lock: Option<DrillLock>,
    pub(crate) last_report: u64,
    pub(crate) timeline: u32,
    pub(crate) change: Option<ChangeStage>,
    /// Whether the drill of `last_report` has passed.
    pub(crate) last_passed: Option<bool>,
    /// Only a runner of version 0.6 reads it, which would otherwise store an unsigned copy of its report.
    #[serde(default)]
    pub(crate) cluster_version: u32,
    /// The slot for the next report, if it was requested.
    pub(crate) next_slot: Option<u64>,
    /// Always true. Only a runner of version 0.6 reads it, which would otherwise refuse every lasting fault.
    #[serde(default)]
    pub(crate) has_leases: bool,
    /// The number of packets that the node's latest network fault has dropped.
    #[serde(default)]
    pub(crate) dropped_packets: u64,
}

impl DrillState {
    pub(crate) fn is_locked(&self) -> bool {
        self.lock.as_ref().is_some_and(|lock| lock.is_held_at(clock::now()))
    }
}
