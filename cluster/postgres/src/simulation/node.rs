//! A simulated node: its manager with the production driver logic, its disk and its server.

use std::collections::BTreeMap;
use std::ops::Range;

use conclave_cluster_state::NodeId;
use conclave_status::details::{RepairReason, Stall, WalPosition};

use super::server::{DataDirectory, Server};
use super::wal::Record;
use crate::coordinator::Observation;
use crate::driver::acknowledged::AcknowledgedWal;
use crate::driver::decide::{DriverState, Gates, first_observation};
use crate::driver::epoch_promise::{EpochPromise, Goal};
use crate::driver::server_settings::SyncQuorum;
use crate::tracking::NodeTracker;

/// State of the manager process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ManagerState {
    Running,
    /// Suspended by a signal. The process does not respond or relay, and later resumes with its old state.
    Paused,
    Down,
}

#[derive(Clone)]
pub(super) struct Node {
    pub(super) id: NodeId,
    /// Whether the node is a cluster member.
    pub(super) member: bool,
    pub(super) manager: ManagerState,
    // State on disk.
    pub(super) promise: EpochPromise,
    pub(super) stored_acknowledged: Option<AcknowledgedWal>,
    pub(super) data: Option<DataDirectory>,
    pub(super) rewind_incomplete: bool,
    pub(super) disk_full: bool,
    pub(super) disk_slow: bool,
    /// The time since which no write to the disk has completed.
    pub(super) disk_hung_since: Option<u64>,
    /// The longest recent wait for the disk or the server.
    pub(super) slowest_seconds: u64,
    /// Whether a page fails its checksum, which also fails every clone of this node.
    pub(super) damaged: bool,
    // State of the server process.
    pub(super) server: Server,
    /// The period in which the server's processes do nothing, while they are in it.
    pub(super) server_stall: Option<Range<u64>>,
    /// Counter that increases whenever the server starts or stops.
    pub(super) incarnation: u64,
    // State in the manager's memory.
    pub(super) applied: usize,
    pub(super) confirmed: bool,
    pub(super) driver_state: DriverState,
    pub(super) gates: Gates,
    pub(super) observation: Observation,
    pub(super) wal_requests: u64,
    pub(super) is_stream_refused: bool,
    pub(super) reported_acknowledged: Option<WalPosition>,
    /// The time at which the acknowledged position is next stored and fetched.
    pub(super) next_sync: u64,
    pub(super) task: TaskState,
    pub(super) coordinator: Coordinator,
}

/// State of the driver task.
#[derive(Debug, Clone)]
pub(super) enum TaskState {
    Idle { at: u64 },
    Observing { at: u64, goal: Goal, promised_epoch: u64 },
    Working { at: u64, job: Job },
}

/// A driver step in progress.
#[derive(Debug, Clone)]
pub(super) enum Job {
    Initialize,
    Start {
        quorum: SyncQuorum,
    },
    StartStandby,
    Demote,
    Stop,
    Repair(RepairReason, CopyJob),
    /// The promotion has been requested, and the server is starting the new timeline.
    Promote {
        epoch: u64,
        timeline: u32,
        quorum: SyncQuorum,
    },
    VerifyQuorum {
        epoch: u64,
        quorum: SyncQuorum,
        probe: Option<(u64, Record)>,
        until: u64,
    },
}

/// A clone or rewind from another node that is in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct CopyJob {
    pub(super) from: NodeId,
    pub(super) incarnation: u64,
}

/// State of the coordinator on this node.
#[derive(Clone)]
pub(super) struct Coordinator {
    pub(super) tracker: NodeTracker,
    pub(super) round: u64,
    pub(super) at: u64,
    /// The requests in flight, each with its sequence number and the time at which it was sent.
    pub(super) in_flight: BTreeMap<NodeId, (u64, u64)>,
    /// Whether the coordinator is waiting for responses before it decides.
    pub(super) observing: bool,
}

impl Coordinator {
    pub(super) fn idle(at: u64) -> Self {
        Self {
            tracker: NodeTracker::default(),
            round: 0,
            at,
            in_flight: BTreeMap::new(),
            observing: false,
        }
    }
}

impl Node {
    pub(super) fn new(id: NodeId) -> Self {
        Self {
            id,
            member: true,
            manager: ManagerState::Running,
            promise: EpochPromise::default(),
            stored_acknowledged: None,
            data: None,
            rewind_incomplete: false,
            disk_full: false,
            disk_slow: false,
            disk_hung_since: None,
            slowest_seconds: 0,
            damaged: false,
            server: Server::Off,
            server_stall: None,
            incarnation: 0,
            applied: 0,
            confirmed: false,
            driver_state: DriverState::default(),
            gates: Gates::default(),
            observation: first_observation(0),
            wal_requests: 0,
            is_stream_refused: false,
            reported_acknowledged: None,
            next_sync: 0,
            task: TaskState::Idle { at: 0 },
            coordinator: Coordinator::idle(0),
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.manager == ManagerState::Running
    }

    pub(super) fn is_disk_hung(&self) -> bool {
        self.disk_hung_since.is_some()
    }

    pub(super) fn is_server_stalled(&self) -> bool {
        self.server_stall.is_some()
    }

    /// Returns whether the server and the driver's steps can make progress.
    pub(super) fn can_work(&self) -> bool {
        !self.is_disk_hung() && !self.is_server_stalled()
    }

    pub(super) fn end_expired_stall(&mut self, now: u64) {
        if let Some(stall) = self.server_stall.take_if(|stall| now >= stall.end) {
            self.slowest_seconds = self.slowest_seconds.max((now - stall.start) / 1000);
        }
    }

    /// Returns the driver's response to the coordinator, which it gives from memory.
    pub(super) fn response(&self, now: u64) -> Observation {
        let disk_seconds = self.disk_hung_since.map_or(0, |since| (now - since) / 1000);
        let server_seconds = self.server_stall.as_ref().map_or(0, |stall| (now - stall.start) / 1000);
        let wait_seconds = disk_seconds.max(server_seconds);
        let is_hung = disk_seconds >= 3 || server_seconds >= 4;
        let stall = Stall {
            hung_seconds: if is_hung { wait_seconds } else { 0 },
            slowest_seconds: self.slowest_seconds.max(wait_seconds),
        };
        Observation {
            stall,
            ..self.observation.clone()
        }
    }

    /// Stops the manager process, which loses its in-memory state and its connections.
    pub(super) fn stop_manager(&mut self) {
        self.manager = ManagerState::Down;
        self.confirmed = false;
        self.driver_state = DriverState::new(self.stored_acknowledged);
        self.is_stream_refused = false;
        self.reported_acknowledged = None;
        self.gates = Gates::default();
        self.wal_requests = 0;
        self.task = TaskState::Idle { at: 0 };
    }

    pub(super) fn start_manager(&mut self, now: u64) {
        self.manager = ManagerState::Running;
        self.observation = first_observation(self.promise.epoch);
        self.task = TaskState::Idle { at: now };
        self.coordinator = Coordinator::idle(now);
    }

    /// Stops the server process. Unflushed WAL survives unless the power fails.
    pub(super) fn stop_server(&mut self) {
        self.server = Server::Off;
        self.server_stall = None;
        self.incarnation += 1;
        if let Some(data) = &mut self.data {
            data.torn = false;
        }
    }

    /// Simulates a power failure.
    pub(super) fn cut_power(&mut self) {
        self.stop_manager();
        self.stop_server();
        if let Some(data) = &mut self.data {
            data.end = data.flushed;
        }
    }
}
