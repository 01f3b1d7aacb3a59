//! The announcements of planned switchovers, leadership transfers and stops.
//!
//! Each is committed before the work begins, and names the epoch, the term or the timeline that the work ends. A
//! failure during or after that work ends another one, so it is not mistaken for the work. An announcement that cannot
//! be decoded counts as absent, which makes its work look unplanned.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::settings::{PLANNED_STOP, PLANNED_SWITCHOVER, PLANNED_TRANSFER};
use crate::{ClusterState, Command, NodeId, Origin};

/// The number of recent epochs whose switchovers are kept.
const SWITCHOVER_SLOTS: u64 = 16;
/// The longest time from the announcement of a switchover to its write pause.
const ANNOUNCEMENT_LEAD: SignedDuration = SignedDuration::from_secs(10);
/// A restart that takes longer has failed.
const RESTART_TIMEOUT: SignedDuration = SignedDuration::from_mins(5);

/// A requested move of the PostgreSQL primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedSwitchover {
    /// The epoch that the switchover claims. A failover that interrupts it claims a later one.
    pub epoch: u64,
    pub at: Timestamp,
    pub origin: Origin,
}

impl PlannedSwitchover {
    pub fn command(&self) -> Command {
        PLANNED_SWITCHOVER.of(self.epoch % SWITCHOVER_SLOTS).put(self)
    }
}

/// A requested move of the Raft leadership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedTransfer {
    /// The term that the transfer ends.
    pub term: u64,
    pub to: NodeId,
    pub at: Timestamp,
    pub origin: Origin,
}

impl PlannedTransfer {
    pub fn command(&self) -> Command {
        PLANNED_TRANSFER.put(self)
    }
}

/// The process that a planned stop ends, and whether it restarts automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopKind {
    ManagerStop,
    ManagerRestart,
    PostgresRestart,
}

/// The latest clean stop of a node. The node itself announces it, and records its return.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedStop {
    pub kind: StopKind,
    pub origin: Origin,
    /// The time at which the stop began. It also identifies the stop.
    pub at: Timestamp,
    /// The last time at which the node is known to have been stopping.
    pub until: Timestamp,
    pub returned_at: Option<Timestamp>,
    /// The Raft term, if the node was the leader.
    pub leader_term: Option<u64>,
    /// The timeline, if the node was the primary. Only a primary without standbys continues it after the stop.
    pub primary_timeline: Option<u32>,
}

impl PlannedStop {
    pub fn command(&self, node: NodeId) -> Command {
        PLANNED_STOP.of(node).put(self)
    }

    pub fn stops_manager(&self) -> bool {
        self.kind != StopKind::PostgresRestart
    }

    /// Returns whether a node that is still absent at `time` should have restarted.
    pub fn is_overdue_at(&self, time: Timestamp) -> bool {
        self.kind != StopKind::ManagerStop && time.duration_since(self.until) > RESTART_TIMEOUT
    }

    /// Returns whether the node is expected to be absent.
    pub fn is_in_effect(&self, now: Timestamp) -> bool {
        self.returned_at.is_none() && !self.is_overdue_at(now)
    }
}

impl ClusterState {
    /// Returns the announcement of the switchover that claimed `epoch`.
    pub fn planned_switchover(&self, epoch: u64) -> Option<PlannedSwitchover> {
        let stored = self.setting(&PLANNED_SWITCHOVER.of(epoch % SWITCHOVER_SLOTS));
        stored.ok().flatten().filter(|switchover| switchover.epoch == epoch)
    }

    /// Returns the last switchover that was announced during a write pause, or just before it.
    pub fn switchover_during(&self, start: Timestamp, end: Timestamp) -> Option<PlannedSwitchover> {
        let period = start - ANNOUNCEMENT_LEAD..=end;
        let stored = (0..SWITCHOVER_SLOTS).filter_map(|slot| self.setting(&PLANNED_SWITCHOVER.of(slot)).ok()?);
        let matching = stored.filter(|switchover| period.contains(&switchover.at));
        matching.max_by_key(|switchover| switchover.epoch)
    }

    /// Returns the announcement of the latest leadership transfer.
    pub fn planned_transfer(&self) -> Option<PlannedTransfer> {
        self.setting(&PLANNED_TRANSFER).ok().flatten()
    }

    /// Returns the origin of the stop of each node that is expected to be absent, by name.
    pub fn stopped_nodes(&self, now: Timestamp) -> BTreeMap<String, Origin> {
        let mut stopped = BTreeMap::new();
        for node in self.nodes().values() {
            if let Some(stop) = self.planned_stop(&node.name).filter(|stop| stop.is_in_effect(now)) {
                stopped.insert(node.name.clone(), stop.origin);
            }
        }
        stopped
    }

    /// Returns the latest planned stop of the member with this name.
    pub fn planned_stop(&self, name: &str) -> Option<PlannedStop> {
        let node = self.nodes().values().find(|node| node.name == name)?;
        self.setting(&PLANNED_STOP.of(node.id)).ok().flatten()
    }
}
