//! The driver, which makes this node's PostgreSQL server match the replication configuration and the node's epoch
//! promise.
//!
//! One task owns the data directory and runs a reconciliation loop: it compares the actual state with the goal, takes
//! one step, and repeats. Any step may fail or be interrupted, and the next iteration continues from the state that it
//! finds. [`Driver::command`] writes each command to disk before the task sees it.

pub(crate) mod acknowledged;
mod acknowledged_sync;
mod admission;
pub(crate) mod decide;
pub(crate) mod epoch_promise;
mod health_warnings;
mod installed;
mod integrity;
mod job;
pub(crate) mod kept_data;
mod layout;
mod page_checksums;
mod probe;
mod programs;
pub(crate) mod repair;
mod repair_steps;
mod rewind;
pub(crate) mod server_settings;
pub(crate) mod session;
mod settings_sync;
mod start_check;
mod status_query;
mod stream_check;
mod task;
mod timelines;
mod upgrade;
mod vacuum;
pub(crate) mod wal_comparison;
mod wal_switch;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use conclave_cluster_state::database::{ChangeKind, DatabaseState};
use conclave_cluster_state::{ClusterState, NodeId};
use conclave_consensus::Consensus;
use conclave_runtime::account::Account;
use conclave_runtime::process::StartMonitor;
use conclave_runtime::{Live, Tasks, WaitTimer};
use conclave_status::details::{ManagedPostgres, WalPosition};
use conclave_types::Credential;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::coordinator::{DriverCommand, Observation};
use crate::service::DriverClients;
use crate::{DatabaseError, SegmentSize};
use acknowledged::AcknowledgedWal;
use admission::Admission;
pub(crate) use admission::Admitted;
use decide::DriverState;
pub(crate) use decide::Gates;
use epoch_promise::{EpochPromise, EpochPromiseFile, Goal};
use installed::version_of;
pub use installed::{ProgramVersion, programs_dir, programs_dir_of};
use integrity::Integrity;
pub(crate) use layout::{LOCAL_PORT, Layout};
use probe::{Probe, Waits};
pub(crate) use programs::{Programs, ShutdownMode};
pub(crate) use session::Session;
use settings_sync::SettingsSync;
use stream_check::ServerSample;
use task::DriverTask;

/// Options for starting the driver.
pub(crate) struct DriverOptions {
    pub(crate) me: NodeId,
    pub(crate) node_name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) bin_dir: Option<PathBuf>,
    pub(crate) account: Account,
    pub(crate) archive_timeout: Live<Option<Duration>>,
    pub(crate) segment_size: SegmentSize,
    pub(crate) verify_interval: Option<Duration>,
    pub(crate) disk_wait: WaitTimer,
    pub(crate) password: Credential,
    pub(crate) replication_password: Credential,
}

/// Handle to this node's driver.
#[derive(Clone)]
pub(crate) struct Driver {
    shared: Arc<Shared>,
}

struct Shared {
    me: NodeId,
    consensus: Consensus,
    account: Account,
    layout: Layout,
    /// The superuser's password.
    password: Credential,
    promise: Mutex<EpochPromise>,
    /// Its lock is held during a write, which a hung disk blocks. Readers of `promise` never wait for it.
    promise_file: Mutex<EpochPromiseFile>,
    waits: Waits,
    integrity: Integrity,
    wake: Notify,
    observation: watch::Sender<Observation>,
    gates: watch::Sender<Gates>,
    /// Whether Raft has confirmed since startup that this node's replication configuration is current. A restarted node
    /// may have a stale copy, and acting on it could start a deposed primary or acknowledge its commits.
    confirmed: watch::Sender<bool>,
    /// The latest error, shown in the status. It is cleared when a step succeeds.
    last_error: watch::Sender<Option<String>>,
    /// A warning about low disk space or replication lag, shown in the status.
    warning: watch::Sender<Option<String>>,
    /// The parameters, the replication lag and the last upgrade failure.
    details: watch::Sender<ManagedPostgres>,
    /// Number of times that the local server has requested WAL through the upstream socket.
    wal_requests: watch::Sender<u64>,
    /// Number of those requests that reached the primary before the server was in a consistent state.
    recovery_streams: AtomicU64,
    /// Whether the last of those requests was refused, because the local WAL is not part of the primary's.
    is_stream_refused: AtomicBool,
    sample: watch::Sender<ServerSample>,
    wal_reader: Arc<tokio::sync::Mutex<()>>,
    acknowledged: watch::Sender<Option<AcknowledgedWal>>,
    /// The highest position that a primary has reported as acknowledged.
    reported_acknowledged: watch::Sender<Option<WalPosition>>,
    /// Epoch of the latest switchover for which this node's database users were ordered to pause.
    requested_pause: watch::Sender<u64>,
    /// Whether those users have paused and finished their in-flight work.
    quiesced: watch::Sender<bool>,
    /// Number of requested server restarts.
    restarts: watch::Sender<u64>,
    admission: Admission,
    starts: StartMonitor,
    state: watch::Receiver<Arc<ClusterState>>,
}

impl Driver {
    /// Starts the driver task.
    pub(crate) fn start(
        options: DriverOptions,
        consensus: &Consensus,
        tasks: &Tasks,
    ) -> Result<(Self, Layout), DatabaseError> {
        let layout = Layout::prepare(&options.data_dir, options.bin_dir.as_deref(), &options.account)?;
        if layout.restore_marker().exists() {
            return Err(DatabaseError::Unexpected(
                "a restore of the database was interrupted: run `conclave backup restore` again".into(),
            ));
        }
        let file = EpochPromiseFile(layout.epoch_promise_file());
        let promise = file.read()?;
        let acknowledged = acknowledged_sync::read(&layout.acknowledged_file())?;
        let shared = Arc::new(Shared {
            me: options.me,
            consensus: consensus.clone(),
            account: options.account.clone(),
            layout: layout.clone(),
            password: options.password.clone(),
            promise_file: Mutex::new(file),
            waits: Waits::new(options.disk_wait),
            integrity: Integrity::open(layout.checksums_file())?,
            wake: Notify::new(),
            observation: watch::channel(decide::first_observation(promise.epoch)).0,
            gates: watch::channel(Gates::default()).0,
            last_error: watch::channel(None).0,
            warning: watch::channel(None).0,
            details: watch::Sender::default(),
            confirmed: watch::channel(false).0,
            wal_requests: watch::channel(0).0,
            recovery_streams: AtomicU64::new(0),
            is_stream_refused: AtomicBool::new(false),
            sample: watch::Sender::default(),
            wal_reader: Arc::default(),
            acknowledged: watch::Sender::new(acknowledged),
            reported_acknowledged: watch::Sender::new(None),
            requested_pause: watch::channel(0).0,
            quiesced: watch::channel(false).0,
            restarts: watch::channel(0).0,
            admission: Admission::default(),
            starts: StartMonitor::default(),
            state: consensus.state(),
            promise: Mutex::new(promise),
        });
        let probe = Probe::new(Arc::clone(&shared));
        let programs = Programs {
            layout: layout.clone(),
            account: options.account,
            archive_timeout: options.archive_timeout,
            password: options.password,
            replication_password: options.replication_password,
        };
        programs.write_passfile()?;
        let mut driver_state = DriverState::new(acknowledged);
        driver_state.repair.is_unstarted_copy = kept_data::is_unstarted_copy(&programs.layout.data);
        let task = DriverTask {
            shared: Arc::clone(&shared),
            programs,
            node_name: options.node_name,
            node_dir: options.data_dir,
            new_segment_size: options.segment_size,
            session: None,
            expects_server: false,
            last_postmaster: None,
            recovery: None,
            driver_state,
            draining: None,
            settings_sync: SettingsSync::default(),
            started: Instant::now(),
        };
        job::start(task, tasks);
        probe.start(tasks);
        integrity::start_verification(Arc::clone(&shared), options.verify_interval, tasks);
        let driver = Self { shared };
        acknowledged_sync::start(driver.clone(), tasks);
        Ok((driver, layout))
    }

    /// Returns a client for the drivers of all nodes.
    pub(crate) fn clients(&self) -> DriverClients {
        DriverClients {
            consensus: self.shared.consensus.clone(),
            local: self.clone(),
        }
    }

    /// Accepts a command from the coordinator. When this returns, the command is on disk and this node will never act
    /// on an older epoch again.
    pub(crate) fn command(&self, command: &DriverCommand) -> Result<(), DatabaseError> {
        if let DriverCommand::Hold { epoch } = command {
            let raise =
                |requested_pause: &mut u64| *epoch > std::mem::replace(requested_pause, (*requested_pause).max(*epoch));
            self.shared.requested_pause.send_if_modified(raise);
            return Ok(());
        }
        if !*self.shared.confirmed.borrow() {
            return Err(DatabaseError::Unexpected(
                "this node has not caught up with the cluster yet".into(),
            ));
        }
        // The coordinator repeats a command until it takes effect, so waiting here would only accumulate threads.
        let Some(file) = self.shared.promise_file.try_lock() else {
            return Err(DatabaseError::Timeout("writing the previous command"));
        };
        let mut next = self.shared.promise.lock().clone();
        if !next.accept(command) {
            return Ok(());
        }
        file.write(&next)?;
        tracing::info!(?command, "accepted a database command");
        let mut promise = self.shared.promise.lock();
        *promise = next;
        // The gates must close before the response is sent, so that no traffic from an older epoch passes after it.
        let goal = promise.goal(&self.shared.database_state(), self.shared.me);
        drop(promise);
        self.shared.close_gates(&goal);
        self.shared.wake.notify_one();
        Ok(())
    }

    /// Brings the epoch promise up to date with `database`, which Raft has confirmed as current, and lets the driver
    /// act. This function blocks.
    pub(crate) fn confirm(&self, database: &DatabaseState) -> Result<(), DatabaseError> {
        let file = self.shared.promise_file.lock();
        let stored = self.shared.promise.lock().clone();
        let mut current = stored.clone();
        current.catch_up(database, self.shared.me);
        if current != stored {
            file.write(&current)?;
            *self.shared.promise.lock() = current;
        }
        self.shared.confirmed.send_replace(true);
        self.shared.wake.notify_one();
        Ok(())
    }

    /// Requests a server restart as soon as no replication change is in progress.
    pub(crate) fn restart(&self) {
        self.shared.restarts.send_modify(|count| *count += 1);
        self.shared.wake.notify_one();
    }

    /// Returns whether a page is damaged or an operator has requested a rebuild.
    pub(crate) fn needs_rebuild(&self) -> bool {
        let state = Arc::clone(&self.shared.state.borrow());
        self.shared.integrity.needs_rebuild(&state, self.shared.me)
    }

    /// Returns the probe that has exceeded its timeout, and its wait.
    pub(crate) fn hung_probe(&self) -> Option<(&'static str, Duration)> {
        self.shared.waits.hung()
    }

    /// Admits a client, unless the server is about to close to clients.
    pub(crate) fn admit(&self) -> Option<Admitted> {
        self.shared.admission.admit()
    }

    /// Returns a channel that is `true` while the server is about to close to clients.
    pub(crate) fn closing(&self) -> watch::Receiver<bool> {
        self.shared.admission.closing()
    }

    pub(crate) fn starts(&self) -> StartMonitor {
        self.shared.starts.clone()
    }

    /// Records that the local server has requested WAL, which means that it has replayed all of its local WAL.
    pub(crate) fn record_wal_request(&self) {
        self.shared.wal_requests.send_modify(|count| *count += 1);
        self.shared.wake.notify_one();
    }

    /// Returns a channel that is notified when the driver's observation changes.
    pub(crate) fn observation_changes(&self) -> watch::Receiver<Observation> {
        self.shared.observation.subscribe()
    }

    /// Returns the current observation of this node.
    pub(crate) fn observation(&self) -> Observation {
        Observation {
            quiet: self.pause_epoch().filter(|_| *self.shared.quiesced.borrow()),
            stall: self.shared.waits.stall(),
            ..self.shared.observation.borrow().clone()
        }
    }

    /// Returns the observation as soon as it differs from `known`, or after `timeout`.
    pub(crate) async fn observation_after(&self, known: &Observation, timeout: Duration) -> Observation {
        let mut observation_changes = self.observation_changes();
        let mut requested_pause = self.requested_pause();
        let mut quiesced = self.shared.quiesced.subscribe();
        let mut state = self.shared.state.clone();
        let wait_for_change = async {
            loop {
                observation_changes.mark_unchanged();
                requested_pause.mark_unchanged();
                quiesced.mark_unchanged();
                state.mark_unchanged();
                let current = self.observation();
                if current != *known {
                    return current;
                }
                // A closed channel means that this node is shutting down, so nothing will change any more.
                let changed = tokio::select! {
                    changed = observation_changes.changed() => changed,
                    changed = requested_pause.changed() => changed,
                    changed = quiesced.changed() => changed,
                    changed = state.changed() => changed,
                };
                if changed.is_err() {
                    return self.observation();
                }
            }
        };
        let waited = tokio::time::timeout(timeout, wait_for_change).await;
        waited.unwrap_or_else(|_| self.observation())
    }

    /// Returns the epoch of the switchover for which this node's database users must pause, if there is one. The
    /// pause begins with the coordinator's command, or with the choice of a candidate if that command was lost.
    pub(crate) fn pause_epoch(&self) -> Option<u64> {
        let database_state = self.shared.database_state();
        let switchover_epoch = database_state
            .change
            .filter(|change| matches!(change.kind, ChangeKind::Switchover(_)) && change.candidate.is_some())
            .map_or(0, |change| change.epoch);
        let committed_epoch = database_state.replication_config.map_or(0, |config| config.epoch);
        let requested_pause = switchover_epoch.max(*self.shared.requested_pause.borrow());
        (requested_pause > committed_epoch).then_some(requested_pause)
    }

    pub(crate) fn requested_pause(&self) -> watch::Receiver<u64> {
        self.shared.requested_pause.subscribe()
    }

    pub(crate) fn quiesced(&self) -> watch::Sender<bool> {
        self.shared.quiesced.clone()
    }

    pub(crate) fn gates(&self) -> watch::Receiver<Gates> {
        self.shared.gates.subscribe()
    }

    pub(crate) fn warning(&self) -> Option<String> {
        self.shared.warning.borrow().clone()
    }

    pub(crate) fn details(&self) -> ManagedPostgres {
        // The versions are read on demand, so that they are correct as soon as a start or a clone has finished.
        let layout = &self.shared.layout;
        let details = self.shared.details.borrow().clone();
        let lost_writes = crate::lost_writes::names(layout).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to look for kept data directories");
            Vec::new()
        });
        let uncertain_wal = rewind::kept_wal(layout).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to look for kept WAL");
            None
        });
        ManagedPostgres {
            lost_writes,
            uncertain_wal,
            process: layout.postmaster().map(|server| server.pid),
            checksums: self.shared.integrity.details(),
            observation: self.observation(),
            version: version_of(&layout.data),
            newer_version: layout.installed.newer_version(&layout.data),
            ..details
        }
    }

    pub(crate) fn last_error(&self) -> watch::Receiver<Option<String>> {
        self.shared.last_error.subscribe()
    }
}

/// Returns whether a switchover is in progress.
pub(crate) fn is_switchover_in_progress(database: &DatabaseState) -> bool {
    let change = database.change.as_ref();
    change.is_some_and(|change| matches!(change.kind, ChangeKind::Switchover(_)))
}

impl Shared {
    fn database_state(&self) -> DatabaseState {
        self.state.borrow().database().clone()
    }

    fn record_reported(&self, acknowledged: Option<WalPosition>) {
        self.reported_acknowledged
            .send_modify(|known| *known = acknowledged.max(*known));
    }

    fn goal(&self) -> (Goal, u64) {
        let is_confirmed = *self.confirmed.borrow();
        let database_state = self.database_state();
        let promise = self.promise.lock();
        let goal = promise.goal(&database_state, self.me);
        let stale = !is_confirmed && matches!(goal, Goal::Primary { .. } | Goal::Promote { .. } | Goal::Drain { .. });
        (if stale { Goal::Wait } else { goal }, promise.epoch)
    }

    /// Closes every gate that the goal does not allow. Only the task opens gates, once the server is in the required
    /// state.
    fn close_gates(&self, goal: &Goal) {
        self.change_gates(|gates| gates.close(goal));
    }

    /// Wakes the gates' watchers only if a gate has really changed.
    fn change_gates(&self, change: impl FnOnce(&mut Gates)) {
        self.gates.send_if_modified(|gates| {
            let before = *gates;
            change(gates);
            *gates != before
        });
    }
}
