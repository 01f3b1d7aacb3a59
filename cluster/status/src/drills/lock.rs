//! The lock of the current drill, which also tells the drill's faults from incidents.

use conclave_cluster_state::settings::{Setting, drill_lock};
use conclave_cluster_state::{ClusterState, Command, Origin, Trigger};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

const LOCK: Setting<Option<DrillLock>> = drill_lock();
/// A lock that lasts longer was taken while a clock was ahead.
const MAX_LOCK_SECONDS: i64 = 3600;
/// A renewal of the lock can be this late. The fault's first window already covers a failover, and a longer delay would
/// call a real failure deliberate after a drill was killed.
const RENEWAL_DELAY: SignedDuration = SignedDuration::from_secs(2);

/// The drill that may inject faults. If two drills start together, the later lock wins and the other drill stops.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DrillLock {
    pub run: Uuid,
    /// The time after which another drill may take the lock, so that a killed drill does not keep it.
    pub until: Timestamp,
    /// The ID of the drill's report. A lock that version 0.4 stored has none.
    pub drill: Option<u64>,
    /// The drill's latest fault.
    pub fault: Option<FaultWindow>,
    /// The account and the purpose of the drill.
    #[serde(default)]
    pub requested_by: Option<Origin>,
}

/// The time in which a drill disturbs one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FaultWindow {
    /// The node that may lose its roles.
    pub node: String,
    pub from: Timestamp,
    pub until: Timestamp,
    /// The kind of the fault, as in the drill's plan.
    #[serde(default)]
    pub kind: String,
    /// Whether the node was the primary when the fault began.
    #[serde(default)]
    pub has_primary: bool,
}

impl FaultWindow {
    pub fn is_switchover(&self) -> bool {
        self.kind == "switchover"
    }

    /// Returns whether the fault makes the node's manager look as if it had failed.
    pub fn disturbs_manager(&self) -> bool {
        !self.is_switchover() && self.kind != "kill-database"
    }
}

impl DrillLock {
    /// Returns the origin of everything that the drill causes.
    pub fn origin(&self) -> Origin {
        Origin {
            trigger: Trigger::Drill,
            drill: self.drill,
            ..self.requested_by.clone().unwrap_or_default()
        }
    }

    /// Returns the fault from which the cluster has not recovered yet.
    pub fn current_fault(&self, now: Timestamp) -> Option<&FaultWindow> {
        self.fault.as_ref().filter(|fault| fault.until >= now - RENEWAL_DELAY)
    }

    /// Returns the lock. One that cannot be decoded would never expire, so it counts as absent.
    pub fn read(state: &ClusterState) -> Option<Self> {
        state.setting_or_default(&LOCK)
    }

    pub fn store_command(&self) -> Command {
        LOCK.put(&Some(self.clone()))
    }

    pub fn is_held_at(&self, now: Timestamp) -> bool {
        self.until > now && self.until.duration_since(now).as_secs() < MAX_LOCK_SECONDS
    }

    /// Returns whether the drill was disturbing this node at this time.
    pub fn affects(&self, node: &str, at: Timestamp) -> bool {
        let is_affected = |fault: &FaultWindow| fault.node == node && (fault.from..=fault.until).contains(&at);
        self.fault.as_ref().is_some_and(is_affected)
    }

    /// Returns whether the drill's fault explains an outage. The fault of a standby can stall writes while it lasts,
    /// but it does not replace the primary.
    pub fn explains_outage(&self, primary_before: &str, primary_after: &str, start: Timestamp, end: Timestamp) -> bool {
        let contains_outage = |fault: &FaultWindow| fault.from <= start && end <= fault.until;
        let is_stall = primary_before == primary_after && self.fault.as_ref().is_some_and(contains_outage);
        is_stall || self.affects(primary_before, start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drill_explains_only_the_outages_of_its_own_fault() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut lock = DrillLock {
            run: Uuid::nil(),
            until: at(40),
            drill: Some(1),
            fault: None,
            requested_by: None,
        };
        assert!(!lock.explains_outage("node1", "node2", at(11), at(12)));
        lock.fault = Some(FaultWindow {
            node: "node1".into(),
            from: at(10),
            until: at(20),
            kind: "kill".into(),
            has_primary: true,
        });
        for (before, after, start, end, expected) in [
            ("node1", "node2", 11, 25, true),
            ("node2", "node2", 11, 13, true),
            ("node2", "node3", 11, 13, false),
            ("node2", "node2", 18, 33, false),
            ("node1", "node2", 21, 22, false),
            ("node1", "node2", 5, 12, false),
        ] {
            let is_explained = lock.explains_outage(before, after, at(start), at(end));
            assert_eq!(is_explained, expected, "{before} to {after}, from {start} to {end}");
        }
    }
}
