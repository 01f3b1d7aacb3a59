//! The messages between a drill's runner and the managers, on `ports.internal`.

use conclave_cluster_state::settings::{Setting, drill_lock};
use conclave_cluster_state::{ClusterState, Command};
use conclave_net::NodeIdentity;
use conclave_runtime::FailureTimeout;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::plan::Fault;

/// Duration of a fault. It is longer than a failover.
pub(crate) const FAULT_DURATION: FailureTimeout = FailureTimeout::from_secs(4);
const LOCK: Setting<Option<Lock>> = drill_lock();
/// A lock that lasts longer was taken while a clock was ahead.
const MAX_LOCK_SECONDS: i64 = 3600;

/// Returns the valid values of the `Authorization` header, newest first. They are derived from the member keys, so
/// only an account that can read a current member's identity can run a drill.
pub(crate) fn authorizations(identity: &NodeIdentity) -> Vec<String> {
    let passwords = identity.member_keys.passwords("drill").into_iter();
    passwords.map(|password| format!("Bearer {password}")).collect()
}

/// The drill that may inject faults. If two drills start together, the later lock wins and the other drill stops.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Lock {
    pub(crate) run: Uuid,
    /// The time after which another drill may take the lock, so that a killed drill does not keep it.
    pub(crate) until: Timestamp,
}

impl Lock {
    /// Returns the lock. One that cannot be decoded would never expire, so it counts as absent.
    pub(crate) fn read(state: &ClusterState) -> Option<Self> {
        state.setting_or_default(&LOCK)
    }

    pub(crate) fn write(lock: Option<Self>) -> Command {
        LOCK.put(&lock)
    }

    pub(crate) fn is_held_at(&self, now: Timestamp) -> bool {
        self.until > now && self.until.duration_since(now).as_secs() < MAX_LOCK_SECONDS
    }
}

/// Returns whether the current drill was running at this recent time.
pub fn is_drill_running(state: &ClusterState, at: Timestamp) -> bool {
    Lock::read(state).is_some_and(|lock| lock.is_held_at(at))
}

/// A request to inject a fault into the receiving node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FaultRequest {
    pub(crate) run: Uuid,
    pub(crate) fault: Fault,
    /// Only checks that the node supports the fault.
    pub(crate) is_dry_run: bool,
}

/// An API token of the initial administrator, with which a drill runs its workflows.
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
    pub(crate) lock: Option<Lock>,
    pub(crate) last_report: u64,
    pub(crate) timeline: u32,
    pub(crate) change: Option<ChangeStage>,
}
