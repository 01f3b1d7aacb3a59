//! A simulated node: its manager with the production driver logic, its disk and its server.

use std::collections::BTreeMap;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::Lsn;

use super::server::{DataDirectory, Server};
use super::wal::Record;
use crate::coordinator::{Observation, Role};
use crate::driver::decide::{DriverState, Gates};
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

pub(super) struct Node {
    pub(super) id: NodeId,
    /// Whether the node is a cluster member.
    pub(super) member: bool,
    pub(super) manager: ManagerState,
    // State on disk.
    pub(super) promise: EpochPromise,
    pub(super) data: Option<DataDirectory>,
    pub(super) rewind_incomplete: bool,
    pub(super) disk_full: bool,
    pub(super) disk_slow: bool,
    // State of the server process.
    pub(super) server: Server,
    /// Counter that increases whenever the server starts or stops.
    pub(super) incarnation: u64,
    // State in the manager's memory.
    pub(super) applied: usize,
    pub(super) confirmed: bool,
    pub(super) driver_state: DriverState,
    pub(super) gates: Gates,
    pub(super) observation: Observation,
    pub(super) wal_requests: u64,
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
    Rewind(CopyJob),
    Clone(CopyJob),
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
            data: None,
            rewind_incomplete: false,
            disk_full: false,
            disk_slow: false,
            server: Server::Off,
            incarnation: 0,
            applied: 0,
            confirmed: false,
            driver_state: DriverState::default(),
            gates: Gates::default(),
            observation: empty_observation(0),
            wal_requests: 0,
            task: TaskState::Idle { at: 0 },
            coordinator: Coordinator::idle(0),
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.manager == ManagerState::Running
    }

    /// Stops the manager process, which loses its in-memory state and its connections.
    pub(super) fn stop_manager(&mut self) {
        self.manager = ManagerState::Down;
        self.confirmed = false;
        self.driver_state = DriverState::default();
        self.gates = Gates::default();
        self.wal_requests = 0;
        self.task = TaskState::Idle { at: 0 };
    }

    pub(super) fn start_manager(&mut self, now: u64) {
        self.manager = ManagerState::Running;
        self.observation = empty_observation(self.promise.epoch);
        self.task = TaskState::Idle { at: now };
        self.coordinator = Coordinator::idle(now);
    }

    /// Stops the server process. Unflushed WAL survives unless the power fails.
    pub(super) fn stop_server(&mut self) {
        self.server = Server::Off;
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

fn empty_observation(promised_epoch: u64) -> Observation {
    Observation {
        role: Role::Empty,
        promised_epoch,
        settled: false,
        timeline: 0,
        lsn: Lsn(0),
        streaming: false,
        serving: None,
        drained: None,
        quiet: None,
        switch_lsn: None,
        system_id: None,
    }
}
