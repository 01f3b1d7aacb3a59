//! The driver task, which owns the data directory. It compares the actual state with the goal, takes one step, and
//! repeats.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use conclave_cluster_state::database::{ChangeKind, DatabaseState};
use conclave_cluster_state::{NodeCondition, NodeId};
use conclave_runtime::process::{Process, StartGuard};
use conclave_runtime::{Backoff, FailureTimeout, Shutdown, Tasks, allow_blocking, progress};
use tokio::time::Instant;

use super::decide::{DriverState, DriverView, Gates, QueryOutcome, Step, early_stream_end};
use super::epoch_promise::Goal;
use super::programs::{Programs, ShutdownMode};
use super::server_settings::SyncQuorum;
use super::session::{ServerState, Session};
use super::settings_sync::SettingsSync;
use super::{Shared, kept_data, repair};
use crate::network::MIN_PROMOTION_TIME;
use crate::preload::Libraries;
use crate::{DatabaseError, SegmentSize};

/// Polling interval once the server has reached its goal. Urgent events wake the task earlier.
const IDLE_TICK: Duration = Duration::from_millis(500);
/// Polling interval while there is work to do.
const TICK: Duration = Duration::from_millis(100);
/// Polling interval during the other steps of a failover or a switchover.
const FAST_TICK: Duration = Duration::from_millis(15);
/// Polling interval while all writes wait for this node's clients to disconnect, or for its stream to end.
const DRAIN_TICK: Duration = Duration::from_millis(3);
/// Delay of the checkpoint after a promotion, whose syncs would otherwise slow down the first commits.
const CHECKPOINT_DELAY: Duration = Duration::from_secs(1);
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that clients get to finish before a switchover disconnects them. Each client is disconnected after its current
/// transaction, so few need this long.
const DRAIN_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The time after which a step that copies no data shows as stalled in the status.
pub(super) const MAX_STEP_TIME: Duration = Duration::from_secs(300);
const PROBE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(5);

pub(super) struct DriverTask {
    pub(super) shared: Arc<Shared>,
    pub(super) programs: Programs,
    pub(super) node_name: String,
    /// The node's `data_dir`.
    pub(super) node_dir: PathBuf,
    /// The segment size for a database that this node creates.
    pub(super) new_segment_size: SegmentSize,
    pub(super) session: Option<Session>,
    /// Whether the server should be running, because the driver has started or seen it and has not stopped it since.
    pub(super) expects_server: bool,
    /// The postmaster that the last status query found.
    pub(super) last_postmaster: Option<Process>,
    /// Shows the server as starting in the status while it recovers.
    pub(super) recovery: Option<StartGuard>,
    pub(super) driver_state: DriverState,
    /// The epoch of the drain in progress, and the time at which it started.
    pub(super) draining: Option<(u64, Instant)>,
    pub(super) settings_sync: SettingsSync,
    /// The reference point for the times passed to the decision logic.
    pub(super) started: Instant,
}

impl DriverTask {
    /// Observes the server and takes one step. Returns the delay until the next step, or `None` at shutdown.
    pub(super) async fn advance(&mut self, shutdown: &Shutdown) -> Option<Duration> {
        let (goal, promised_epoch) = self.shared.goal();
        self.shared.close_gates(&goal);
        self.open_upstream(&goal, promised_epoch);
        let server_state = shutdown.run_until(self.view()).await?;
        if server_state.is_none() && self.driver_state.is_server_up() {
            return Some(FAST_TICK);
        }
        let database = self.shared.database_state();
        let view = self.build_view(&goal, server_state.as_ref(), &database);
        self.publish_observation(&view, promised_epoch);
        let working = async {
            if !self.driver_state.repair.is_unstarted_copy {
                kept_data::mark_started(&self.programs.layout.data)?;
            }
            if self.sync_settings(&view).await? {
                return Ok(false);
            }
            self.reconcile(view).await
        };
        let result = shutdown.run_until(working).await?;
        let idle = matches!(result, Ok(true));
        self.report_error(result.err());
        // During a switchover, clients wait until the successor reports that it has received all WAL.
        let change = database.change.as_ref();
        let is_successor = change.is_some_and(|change| change.kind == ChangeKind::Switchover(self.shared.me));
        let urgent = is_successor
            || matches!(
                goal,
                Goal::Standby { upstream: None, .. } | Goal::Promote { .. } | Goal::Drain { .. }
            );
        let has_streamed = server_state.as_ref().is_some_and(|server| server.has_received);
        let has_promised = matches!(goal, Goal::Standby { upstream: None, .. });
        let is_settling = has_promised && has_streamed && !self.shared.observation.borrow().settled;
        let is_connecting = server_state
            .as_ref()
            .is_some_and(|server| server.in_recovery && !server.receiving);
        let is_primary = server_state.as_ref().is_some_and(|server| !server.in_recovery);
        let is_draining = is_primary && self.draining.is_some() && self.driver_state.drained.is_none();
        let pause = match (urgent, idle && server_state.is_some() && !is_connecting) {
            _ if is_draining || is_settling => DRAIN_TICK,
            (true, _) => FAST_TICK,
            (false, false) => TICK,
            (false, true) => IDLE_TICK,
        };
        Some(pause)
    }

    /// Closes the gates and stops the server.
    pub(super) async fn shut_down(&mut self) {
        self.shared.gates.send_replace(Gates::default());
        self.session = None;
        let abandoned = self.programs.abandon_upgrade().await;
        if let Err(error) = abandoned.and(self.stop(ShutdownMode::Fast, STOP_TIMEOUT).await) {
            tracing::warn!(%error, "postgres was not stopped cleanly");
        }
    }

    pub(super) fn build_view<'a>(
        &self,
        goal: &'a Goal,
        server: Option<&'a ServerState>,
        database: &'a DatabaseState,
    ) -> DriverView<'a> {
        let state = Arc::clone(&self.shared.state.borrow());
        let me = self.shared.me;
        let needs_rebuild = |id| NodeCondition::of(&state, id).needs_rebuild;
        let is_rebuild_due =
            self.shared.integrity.needs_rebuild(&state, me) && repair::may_rebuild(me, database, needs_rebuild);
        DriverView {
            me,
            is_only_node: state.nodes().len() <= 1,
            goal,
            is_rebuild_due,
            server,
            running: server.is_some() || self.programs.postmaster().is_some(),
            recovery_streams: self.shared.recovery_streams.load(Ordering::SeqCst),
            is_stream_refused: self.shared.is_stream_refused.load(Ordering::SeqCst),
            wal_requests: *self.shared.wal_requests.borrow(),
            has_data: self.programs.layout.has_data(),
            rewind_incomplete: self.programs.layout.rewind_marker().exists(),
            reported_acknowledged: *self.shared.reported_acknowledged.borrow(),
            raft_term: self.shared.consensus.leadership().borrow().term,
            findings: None,
            database,
            now: self.started.elapsed(),
        }
    }

    pub(super) fn report_error(&self, error: Option<DatabaseError>) {
        let text = error.map(|error| error.to_string());
        self.shared.last_error.send_if_modified(|old| {
            let changed = *old != text;
            if changed && let Some(text) = &text {
                tracing::warn!(error = text, "database management step failed; retrying");
            }
            *old = text;
            changed
        });
    }

    pub(super) fn publish_observation(&mut self, view: &DriverView<'_>, promised_epoch: u64) {
        if !matches!(view.goal, Goal::Drain { .. }) {
            self.draining = None;
            self.shared.admission.set_closing(false);
        }
        let observation = self.driver_state.observe(view, promised_epoch);
        self.shared.acknowledged.send_replace(self.driver_state.acknowledged);
        self.shared
            .change_gates(|gates| gates.close_if_unverified(&self.driver_state));
        self.shared.observation.send_if_modified(|old| {
            let changed = *old != observation;
            *old = observation;
            changed
        });
    }

    /// Takes the next step. Returns `true` if there was nothing to do.
    async fn reconcile(&mut self, mut view: DriverView<'_>) -> Result<bool, DatabaseError> {
        if self.driver_state.repair.needs_findings(&view) {
            view.findings = progress::allow(MAX_STEP_TIME, self.ask_cluster(&view)).await;
        }
        let (epoch, quorum) = match view.goal {
            Goal::Promote {
                epoch, quorum_members, ..
            } => (*epoch, self.quorum(&view, quorum_members, None)),
            Goal::Primary {
                epoch,
                quorum_members,
                old_members,
            } => (*epoch, self.quorum(&view, quorum_members, old_members.as_ref())),
            Goal::Drain { epoch } | Goal::Standby { epoch, .. } => (*epoch, SyncQuorum::default()),
            Goal::Wait | Goal::Initialize => (0, SyncQuorum::default()),
        };
        let step = self.driver_state.step(&view, &quorum);
        let allowed_time = match step {
            Step::Idle => return Ok(true),
            Step::Open => {
                let before = *self.shared.gates.borrow();
                self.allow_replication(epoch);
                self.open(epoch);
                return Ok(*self.shared.gates.borrow() == before);
            }
            // The programs that copy data are stopped when they make no progress. A promotion can include an upgrade.
            Step::Repair(_) | Step::Promote { .. } => Duration::MAX,
            _ => MAX_STEP_TIME,
        };
        let performing = async {
            match step {
                Step::Idle | Step::Open => Ok(()),
                Step::Initialize => self.initialize(view.server).await,
                Step::Start => self.start(&quorum).await,
                Step::StartStandby => self.start_standby().await,
                Step::Demote => self.demote().await,
                Step::RestartStandby => {
                    self.stop_standby("it does not stream, although the primary responds")
                        .await
                }
                Step::StopForRepair(reason) => self.stop_for_repair(reason).await,
                Step::Repair(reason) => self.repair(reason).await,
                Step::Promote { timeline, from } => {
                    if allows_early_following(&view, epoch) {
                        self.allow_replication(epoch);
                    }
                    self.promote(epoch, timeline, from, &quorum).await
                }
                Step::VerifyQuorum => self.verify_quorum(epoch, &quorum).await,
                Step::Drain => self.drain(epoch).await,
                Step::Fail(reason) => Err(DatabaseError::Unexpected(reason)),
            }
        };
        progress::allow(allowed_time, allow_blocking(performing)).await?;
        Ok(false)
    }

    pub(super) fn quorum(
        &self,
        view: &DriverView<'_>,
        quorum_members: &BTreeSet<NodeId>,
        old_members: Option<&BTreeSet<NodeId>>,
    ) -> SyncQuorum {
        let no_standbys = BTreeSet::new();
        let connected = view.server.map_or(&no_standbys, |server_state| &server_state.standbys);
        let state = self.shared.state.borrow();
        let name = |id: NodeId| state.nodes().get(&id).map(|node| node.name.clone());
        SyncQuorum::compute(self.shared.me, quorum_members, old_members, connected, name)
    }

    async fn initialize(&mut self, server_state: Option<&ServerState>) -> Result<(), DatabaseError> {
        if !self.programs.layout.has_data() {
            tracing::info!("initializing a new database cluster");
            self.record_start(self.programs.initdb(self.new_segment_size)).await?;
        }
        if server_state.is_none() {
            return self.start(&SyncQuorum::default()).await;
        }
        if !self.driver_state.initialized {
            let session = self
                .session
                .as_ref()
                .ok_or(DatabaseError::Timeout("connecting to the new server"))?;
            session
                .create_roles(self.programs.replication_password.expose())
                .await?;
            self.driver_state.initialized = true;
            self.shared.wake.notify_one();
        }
        Ok(())
    }

    /// Runs a step of the server's start, and shows it and its failure in the status.
    async fn record_start<T>(&self, step: impl Future<Output = Result<T, DatabaseError>>) -> Result<T, DatabaseError> {
        let _starting = self.shared.starts.starting();
        step.await.inspect_err(|error| self.shared.starts.record_failure(error))
    }

    /// Stops the server on purpose, which does not count as a failure.
    pub(super) async fn stop(&mut self, mode: ShutdownMode, timeout: Duration) -> Result<(), DatabaseError> {
        self.record_query(QueryOutcome::Stopped);
        self.expects_server = false;
        self.recovery = None;
        self.programs.stop(mode, timeout).await
    }

    /// Writes the settings, starts the server and waits until it responds.
    pub(super) async fn start(&mut self, quorum: &SyncQuorum) -> Result<(), DatabaseError> {
        if self.programs.postmaster().is_some() {
            // The server is running but does not respond yet. Recovery can take a long time.
            return Ok(());
        }
        self.settings_sync.unloadable = Libraries::default();
        loop {
            let log_offset = self.programs.log_size();
            if self.launch(quorum).await? {
                return Ok(());
            }
            // A package update that is half done, or a damaged library, must not keep the server down.
            let log = self.programs.log_after(log_offset)?;
            let preloaded = self.libraries_to_preload();
            let Some(library) = preloaded.cause_of_exit(&log) else {
                let check = self.programs.start_without_data().await;
                return check.inspect_err(|_| self.driver_state.repair.record_failure_without_data());
            };
            tracing::warn!(
                library,
                "postgres failed to preload a library; starting it without that library"
            );
            self.settings_sync.unloadable.0.insert(library.to_owned());
        }
    }

    /// Makes one attempt to start the server. Returns `false` if the server has exited.
    async fn launch(&mut self, quorum: &SyncQuorum) -> Result<bool, DatabaseError> {
        self.write_settings_to_start(quorum).await?;
        self.driver_state.wal_requests_at_start = *self.shared.wal_requests.borrow();
        self.record_start(self.programs.start()).await?;
        self.expects_server = true;
        self.shared.is_stream_refused.store(false, Ordering::SeqCst);
        // The wait below publishes no observation, and an election must know that this node is worth waiting for.
        self.shared
            .observation
            .send_modify(|observation| observation.copy.is_recovering = true);
        self.driver_state.record_quorum_loaded(quorum);
        let deadline = Instant::now() + READY_TIMEOUT;
        // The server forks a process to reject each attempt, which slows down its recovery.
        let mut backoff = Backoff::new(Duration::from_millis(10), TICK);
        while self.view().await.is_none() {
            let (goal, promised_epoch) = self.shared.goal();
            // Raft may confirm the configuration only now, and the recovery may need the primary's WAL.
            self.open_upstream(&goal, promised_epoch);
            let superseded = promised_epoch != self.shared.observation.borrow().promised_epoch;
            if self.programs.postmaster().is_none() {
                return Ok(false);
            }
            if Instant::now() >= deadline || superseded {
                return Ok(true);
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
        self.shared.wake.notify_one();
        Ok(true)
    }

    /// Opens a gate for the primary of `epoch`, unless the goal has changed in the meantime. A command that changes the
    /// goal takes the lock that is held here before it closes the gates.
    fn open_gate(&self, epoch: u64, open: impl FnOnce(&mut Gates)) {
        let database = self.shared.database_state();
        let promise = self.shared.promise.lock();
        let goal = promise.goal(&database, self.shared.me);
        let is_still_primary = match goal {
            Goal::Primary { epoch: goal_epoch, .. } | Goal::Promote { epoch: goal_epoch, .. } => goal_epoch == epoch,
            _ => false,
        };
        if is_still_primary {
            self.shared.change_gates(open);
        }
    }

    /// Opens the gate to the upstream, unless the goal is unconfirmed or a command has changed it in the meantime.
    fn open_upstream(&self, goal: &Goal, promised_epoch: u64) {
        if !*self.shared.confirmed.borrow() {
            return;
        }
        let promise = self.shared.promise.lock();
        if promise.epoch == promised_epoch && promise.goal(&self.shared.database_state(), self.shared.me) == *goal {
            self.shared.change_gates(|gates| gates.open_upstream(goal));
        }
    }

    /// Allows standbys to stream from this server.
    pub(super) fn allow_replication(&self, epoch: u64) {
        self.open_gate(epoch, |gates| gates.replication = true);
    }

    /// Applies the quorum, verifies it with a probe commit, and opens the gates.
    #[tracing::instrument(skip_all, fields(epoch = epoch))]
    pub(super) async fn verify_quorum(&mut self, epoch: u64, quorum: &SyncQuorum) -> Result<(), DatabaseError> {
        self.allow_replication(epoch);
        let session = self
            .session
            .as_ref()
            .ok_or(DatabaseError::Timeout("connecting to the primary"))?;
        let before = session.synchronous_standby_names().await?;
        self.write_settings(quorum)?;
        let session = self
            .session
            .as_ref()
            .ok_or(DatabaseError::Timeout("connecting to the primary"))?;
        session.reload().await?;
        let deadline = Instant::now() + PROBE_TIMEOUT.get();
        // The backends reload one by one, and the probe commit must be written under the new quorum.
        while session.synchronous_standby_names().await? != quorum.setting() {
            if Instant::now() >= deadline {
                return Err(DatabaseError::Timeout("applying the synchronous quorum"));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if self.driver_state.must_wait_for_reload(&before, quorum) {
            // The checkpointer decides whether commits wait at all, and it may be busy for a long time. It reloads the
            // settings before it starts a checkpoint. Two checkpoints are needed, because the reload signal may arrive
            // just after the first one starts.
            session.checkpoint().await?;
            session.checkpoint().await?;
            self.driver_state.record_quorum_loaded(quorum);
        }
        tokio::time::timeout(PROBE_TIMEOUT.get(), session.write_probe_commit(epoch))
            .await
            .map_err(|_| DatabaseError::Timeout("the quorum's acknowledgement of the new primary"))??;
        tracing::info!(epoch, "this node is primary, and its quorum acknowledges commits");
        let was_serving = self.driver_state.serving.is_some();
        self.driver_state.record_quorum_verified(epoch, quorum);
        self.open(epoch);
        if !was_serving {
            self.start_vacuum();
        }
        self.shared.wake.notify_one();
        Ok(())
    }

    /// Lets clients finish, closes the client gate, and records the final end of the WAL. Standbys keep streaming.
    #[tracing::instrument(skip_all, fields(epoch = epoch))]
    pub(super) async fn drain(&mut self, epoch: u64) -> Result<(), DatabaseError> {
        let session = self
            .session
            .as_ref()
            .ok_or(DatabaseError::Timeout("connecting to the primary"))?;
        let (_, since) = *self.draining.get_or_insert_with(|| (epoch, Instant::now()));
        self.shared.admission.set_closing(true);
        let (connected, busy) = session.count_clients().await?;
        if (busy > 0 || self.shared.admission.admitted() > 0) && since.elapsed() < DRAIN_GRACE_PERIOD {
            return Ok(());
        }
        self.driver_state.record_closed();
        self.shared
            .gates
            .send_if_modified(|gates| gates.serving.take().is_some());
        if connected > 0 {
            return session.terminate_clients().await;
        }
        if self.driver_state.drained.is_none() {
            self.driver_state.drained = Some((epoch, session.flush_lsn().await?));
            tracing::info!(epoch, "clients have finished; the new primary may take over");
            self.shared.wake.notify_one();
        }
        Ok(())
    }

    /// Opens the client gate.
    fn open(&self, epoch: u64) {
        self.open_gate(epoch, |gates| gates.serving = Some(epoch));
    }

    #[tracing::instrument(skip_all, fields(epoch = epoch, timeline = timeline))]
    async fn promote(
        &mut self,
        epoch: u64,
        timeline: u32,
        from: u32,
        quorum: &SyncQuorum,
    ) -> Result<(), DatabaseError> {
        // The server keeps a standby's unsatisfiable quorum until `verify_quorum`, which then need not wait for
        // checkpoints.
        let timelines = self.programs.timelines();
        timelines.reserve(from, timeline)?;
        let session = self
            .session
            .as_ref()
            .ok_or(DatabaseError::Timeout("connecting to the candidate"))?;
        let (is_promoted, ()) = tokio::join!(session.promote(), tokio::time::sleep(MIN_PROMOTION_TIME));
        if !is_promoted? {
            return Err(DatabaseError::Timeout("the promotion"));
        }
        self.driver_state.last_promotion = timelines.switch_point(timeline).map(|at| (timeline, at));
        tracing::info!(epoch, timeline, "promoted");
        if let Some(version) = self.shared.database_state().upgrade_version(epoch) {
            return self.upgrade(epoch, timeline, version, quorum).await;
        }
        // Rewinding from this node requires a checkpoint on the new timeline.
        let layout = self.programs.layout.clone();
        let password = self.programs.password.clone();
        Tasks::new("database driver").spawn("checkpoint after promotion", async move {
            tokio::time::sleep(CHECKPOINT_DELAY).await;
            if let Ok((session, connection_closed)) = Session::connect(&layout, password.expose(), "postgres").await {
                let checkpoint = session.checkpoint();
                tokio::select! { _ = checkpoint => {}, () = connection_closed => {} }
            }
        });
        let promoted = self.view().await;
        match promoted {
            Some(server_state) if server_state.timeline == timeline => self.verify_quorum(epoch, quorum).await,
            // The next iteration determines the server's state.
            _ => Ok(()),
        }
    }

    /// Stops a standby, so that it can be repaired or restarted.
    pub(super) async fn stop_standby(&mut self, reason: &'static str) -> Result<(), DatabaseError> {
        tracing::info!(reason, "stopping the standby");
        self.session = None;
        self.stop(ShutdownMode::Fast, Duration::from_secs(5)).await?;
        self.shared.wake.notify_one();
        Ok(())
    }

    /// Stops a deposed primary. `standby.signal` is written first, so that any later start, including a manual one,
    /// brings up a standby. The shutdown is immediate, because a clean one would wait for standbys that have
    /// disconnected.
    #[tracing::instrument(skip_all)]
    async fn demote(&mut self) -> Result<(), DatabaseError> {
        tracing::info!("this node is no longer primary");
        let signal = self.programs.layout.standby_signal();
        std::fs::write(&signal, "").map_err(DatabaseError::file("write", &signal))?;
        self.programs.account.chown(&signal)?;
        self.session = None;
        self.driver_state.record_closed();
        self.stop(ShutdownMode::Immediate, Duration::from_secs(2)).await?;
        self.shared.wake.notify_one();
        Ok(())
    }

    async fn start_standby(&mut self) -> Result<(), DatabaseError> {
        let signal = self.programs.layout.standby_signal();
        if !signal.exists() {
            std::fs::write(&signal, "").map_err(DatabaseError::file("write", &signal))?;
            self.programs.account.chown(&signal)?;
        }
        let timelines = self.programs.timelines();
        timelines.make_startable()?;
        timelines.remove_obsolete_histories()?;
        self.start(&SyncQuorum::unsatisfiable()).await
    }
}

/// Returns whether the standbys may connect to this candidate while it is being promoted.
fn allows_early_following(view: &DriverView<'_>, epoch: u64) -> bool {
    let end = view.server.and_then(|server| early_stream_end(view.goal, server));
    end.is_some() && view.database.upgrade_version(epoch).is_none()
}
