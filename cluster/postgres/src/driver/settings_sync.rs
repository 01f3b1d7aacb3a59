//! Keeps the server's settings in sync with the cluster-wide parameters, and restarts the server on request.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_runtime::{allow_blocking, progress};
use conclave_status::details::ParameterStatus;
use tokio::time::Instant;

use super::decide::DriverView;
use super::epoch_promise::Goal;
use super::programs::ShutdownMode;
use super::server_settings::{self, SyncQuorum};
use super::task::{DriverTask, MAX_STEP_TIME, STOP_TIMEOUT};
use crate::DatabaseError;
use crate::parameters::{Parameters, StartupRole, constrained_names};
use crate::preload::{self, Libraries};

/// Interval between two checks of the replication lag, or of a standby's replay.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// The parameters are read twice after a reload, because the first query can precede the signal.
const READS_AFTER_RELOAD: u32 = 2;
const SECOND_READ_DELAY: Duration = Duration::from_secs(1);
/// Time that clients get to finish before an in-place restart disconnects them. New clients wait at the proxies for
/// longer than this.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(5);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// State for syncing settings and handling restart requests.
#[derive(Debug, Default)]
pub(crate) struct SettingsSync {
    /// The cluster-wide parameters from which the settings file was last written. `effective` holds the resulting
    /// values.
    parameters: Option<Parameters>,
    effective: BTreeMap<String, String>,
    /// The archive timeout when the parameters were last applied.
    archive_timeout: Option<Duration>,
    /// The quorum in the settings file.
    quorum: Option<SyncQuorum>,
    /// The libraries that the server failed to load at its last start.
    pub(super) unloadable: Libraries,
    /// Whether the running server was started without an essential library, for example by version 0.6.
    lacks_essential_library: bool,
    /// Whether an update has also replaced that server's program, so that the installed libraries may not fit it.
    is_broken_by_update: bool,
    /// Number of restart requests that have been handled.
    restarts_handled: u64,
    last_check: Option<Instant>,
    /// The number of times that the running parameters were read since they could last have changed.
    reads: u32,
}

impl SettingsSync {
    /// Makes the next iteration read the running parameters.
    pub(super) fn invalidate(&mut self) {
        self.last_check = None;
        self.lacks_essential_library = false;
        self.is_broken_by_update = false;
        self.reads = 0;
    }
}

impl DriverTask {
    fn startup_role(&self) -> StartupRole {
        let (goal, _) = self.shared.goal();
        match goal {
            Goal::Standby { .. } | Goal::Drain { .. } | Goal::Wait => StartupRole::Standby,
            _ if self.programs.layout.standby_signal().exists() => StartupRole::Standby,
            _ if self.shared.state.borrow().nodes().len() <= 1 => StartupRole::Standalone,
            // A new database has no standbys yet, so it need not keep the low limits of `initdb`.
            Goal::Initialize => StartupRole::Standalone,
            Goal::Primary { .. } => StartupRole::Primary,
            // A candidate is started in recovery.
            Goal::Promote { .. } => StartupRole::Standby,
        }
    }

    fn wanted_libraries(&self) -> Libraries {
        let parameters = Parameters::from_state(&self.shared.state.borrow());
        Libraries::wanted(self.programs.layout.bin(), parameters.uses_jit())
    }

    pub(super) fn libraries_to_preload(&self) -> Libraries {
        self.wanted_libraries().without(&self.settings_sync.unloadable)
    }

    /// Writes the settings for a server that is about to start.
    pub(super) async fn write_settings_to_start(&mut self, quorum: &SyncQuorum) -> Result<(), DatabaseError> {
        let control = match self.programs.control_data().await {
            Ok(control) => control.limits,
            // The control file is missing or damaged. The server's start reports that, which leads to a repair.
            Err(DatabaseError::Program { .. }) => BTreeMap::new(),
            Err(error) => return Err(error),
        };
        let parameters = Parameters::from_state(&self.shared.state.borrow());
        self.settings_sync.effective = parameters.effective(self.startup_role(), &control);
        let libraries = self.libraries_to_preload().setting();
        self.settings_sync
            .effective
            .insert(preload::PARAMETER.to_owned(), libraries);
        self.settings_sync.parameters = Some(parameters);
        self.settings_sync.archive_timeout = self.programs.archive_timeout.get();
        self.write_settings(quorum)
    }

    /// Writes the settings for a running server.
    pub(super) fn write_settings(&mut self, quorum: &SyncQuorum) -> Result<(), DatabaseError> {
        self.settings_sync.quorum = Some(quorum.clone());
        server_settings::write(&self.programs, &self.node_name, quorum, &self.settings_sync.effective)
    }

    /// Applies changed parameters and handles restart requests. Returns `true` if the server was stopped or restarted,
    /// in which case the caller must observe it again.
    pub(super) async fn sync_settings(&mut self, view: &DriverView<'_>) -> Result<bool, DatabaseError> {
        let parameters = Parameters::from_state(&self.shared.state.borrow());
        let Some(server_state) = view.server else {
            // One of the parameters may be the reason why the server does not run.
            self.shared.details.send_if_modified(|details| {
                let before = std::mem::replace(&mut details.parameters.wanted, parameters.0);
                before != details.parameters.wanted
            });
            return Ok(false);
        };
        let has_new_timeout = self.settings_sync.archive_timeout != self.programs.archive_timeout.get();
        if (has_new_timeout || self.settings_sync.parameters.as_ref() != Some(&parameters))
            && let Some(quorum) = self.settings_sync.quorum.clone()
        {
            allow_blocking(self.write_settings_to_start(&quorum)).await?;
            if let Some(session) = &self.session {
                session.reload().await?;
            }
            self.settings_sync.invalidate();
        }
        let paused = self.check_parameters(&parameters, server_state.in_recovery).await?;
        let restart_requests = *self.shared.restarts.borrow();
        let restart_requested =
            restart_requests > self.settings_sync.restarts_handled || self.settings_sync.is_broken_by_update;
        if !restart_requested && !paused {
            return Ok(false);
        }
        match view.goal {
            Goal::Standby { upstream: Some(_), .. } if server_state.in_recovery => {
                tracing::info!(ordered = restart_requested, paused, "restarting the standby");
                self.settings_sync.restarts_handled = restart_requests;
                self.settings_sync.invalidate();
                self.session = None;
                progress::idle(self.stop(ShutdownMode::Fast, STOP_TIMEOUT)).await?;
                self.shared.wake.notify_one();
                Ok(true)
            }
            Goal::Primary {
                epoch,
                quorum_members,
                old_members,
            } if restart_requested && self.driver_state.serving == Some(*epoch) => {
                let quorum = self.quorum(view, quorum_members, old_members.as_ref());
                self.settings_sync.restarts_handled = restart_requests;
                // The restart changes the running parameters.
                self.settings_sync.invalidate();
                progress::allow(MAX_STEP_TIME, allow_blocking(self.restart_primary(*epoch, &quorum))).await?;
                Ok(true)
            }
            // A replication change is in progress, so the restart waits until it is over.
            _ => Ok(false),
        }
    }

    /// Queries the server's running parameters. Returns `true` if it is a standby that has paused WAL replay because
    /// its primary was started with a higher value.
    async fn check_parameters(&mut self, wanted: &Parameters, in_recovery: bool) -> Result<bool, DatabaseError> {
        let is_first_check = self.settings_sync.last_check.is_none();
        // The settings of an adopted server are not rewritten, so no reload follows a change of the parameters.
        let has_new_values = self.shared.details.borrow().parameters.wanted != wanted.0;
        let must_read = has_new_values || self.settings_sync.reads < READS_AFTER_RELOAD;
        let interval = if must_read { SECOND_READ_DELAY } else { CHECK_INTERVAL };
        if self
            .settings_sync
            .last_check
            .is_some_and(|last_check| last_check.elapsed() < interval)
        {
            return Ok(false);
        }
        let Some(session) = &self.session else {
            return Ok(false);
        };
        self.settings_sync.last_check = Some(Instant::now());
        self.update_health_warnings(in_recovery).await?;
        if must_read {
            let (running, mut pending_restart) = session.parameters(&constrained_names()).await?;
            // PostgreSQL compares with the settings file, which is outdated if the server was adopted.
            let wanted_libraries = allow_blocking(async { self.wanted_libraries() }).await;
            let missing = wanted_libraries.without(&session.preloaded_libraries().await?);
            pending_restart.retain(|name| name != preload::PARAMETER);
            if !missing.0.is_empty() {
                pending_restart.push(preload::PARAMETER.to_owned());
            }
            self.settings_sync.lacks_essential_library = missing.has_essential();
            let status = ParameterStatus {
                wanted: wanted.0.clone(),
                pending: wanted.pending(&running),
                running,
                pending_restart,
            };
            self.shared.details.send_modify(|details| details.parameters = status);
            self.settings_sync.reads += 1;
        }
        if self.settings_sync.lacks_essential_library && allow_blocking(async { self.is_program_replaced() }).await {
            tracing::warn!("postgres was updated while it ran without its preloaded libraries; restarting it");
            self.settings_sync.is_broken_by_update = true;
        }
        // A pause seen on the first check may be caused by the server's startup.
        Ok(in_recovery && !is_first_check && session.is_replay_paused().await?)
    }

    fn is_program_replaced(&self) -> bool {
        let Some(postmaster) = self.programs.postmaster() else {
            return false;
        };
        match postmaster.replaced_files() {
            Ok(files) => files.iter().any(|file| file.ends_with("postgres")),
            Err(error) => {
                tracing::warn!(%error, "failed to check whether postgres was updated; retrying");
                false
            }
        }
    }

    /// Restarts the primary in place. Connected clients finish first or are disconnected after a grace period, and new
    /// clients wait at the proxies.
    ///
    /// This needs no election, because the same driver stops and starts a primary that was serving. A server in
    /// recovery could not start with lower limits.
    ///
    /// No observation is published in the meantime, because the coordinator would start a failover. If the server does
    /// not come back, the next iteration reports that.
    async fn restart_primary(&mut self, epoch: u64, quorum: &SyncQuorum) -> Result<(), DatabaseError> {
        tracing::info!("restarting the primary in place");
        let session = self
            .session
            .as_ref()
            .ok_or(DatabaseError::Timeout("connecting to the primary"))?;
        // A checkpoint now leaves less to write while clients are waiting.
        session.checkpoint().await?;
        // The next iteration resumes admission.
        self.shared.admission.set_closing(true);
        let since = Instant::now();
        loop {
            let (_, busy) = session.count_clients().await?;
            if (busy == 0 && self.shared.admission.admitted() == 0) || since.elapsed() >= RESTART_GRACE_PERIOD {
                break;
            }
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
        self.shared
            .gates
            .send_if_modified(|gates| gates.serving.take().is_some());
        self.driver_state.record_closed();
        self.session = None;
        self.stop(ShutdownMode::Fast, STOP_TIMEOUT).await?;
        self.start(quorum).await?;
        if self.session.is_none() {
            // The server does not respond yet. The next iteration continues from here.
            return Ok(());
        }
        self.verify_quorum(epoch, quorum).await
    }
}
