//! Upgrades the database to a newer major version
//! (docs/development/decisions/0053-upgrade-postgresql-during-a-switchover.md).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::process::kill_all;
use conclave_types::Credential;

use super::kept_data;
use super::layout::Layout;
use super::programs::{COPY_TIMEOUT, Programs, ShutdownMode};
use super::server_settings::SyncQuorum;
use super::task::{DriverTask, STOP_TIMEOUT};
use crate::{DatabaseError, run_program};

/// Working directory of an upgrade, next to the data directory. It exists only during the upgrade.
const UPGRADE_DIR: &str = "upgrade";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl DriverTask {
    /// Upgrades the database of a newly promoted node before it serves clients. If the upgrade fails, the data is
    /// unchanged and the next iteration starts the server as a standby. The coordinator then starts another promotion.
    pub(super) async fn upgrade(
        &mut self,
        epoch: u64,
        timeline: u32,
        version: u32,
        quorum: &SyncQuorum,
    ) -> Result<(), DatabaseError> {
        // This is the last observation that the coordinator receives until the upgrade ends. It applies a longer
        // timeout to a promoted candidate.
        let server_state = self.view().await;
        let (goal, promised_epoch) = self.shared.goal();
        let database = self.shared.database_state();
        self.publish_observation(
            &self.build_view(&goal, server_state.as_ref(), &database),
            promised_epoch,
        );
        let shared = Arc::clone(&self.shared);
        shared.details.send_modify(|details| details.upgrade_failure = None);
        let superseded = async {
            while shared.goal().0 == goal {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let outcome = tokio::select! {
            outcome = self.replace_data(epoch, timeline, version, quorum) => outcome,
            () = superseded => Err(DatabaseError::Unexpected("another node has become primary".into())),
        };
        if let Err(error) = &outcome {
            shared
                .details
                .send_modify(|details| details.upgrade_failure = Some(error.to_string()));
            self.programs.abandon_upgrade().await?;
        }
        shared.wake.notify_one();
        outcome
    }

    async fn replace_data(
        &mut self,
        epoch: u64,
        timeline: u32,
        version: u32,
        quorum: &SyncQuorum,
    ) -> Result<(), DatabaseError> {
        tracing::info!(version, "upgrading the database");
        self.session = None;
        self.stop(ShutdownMode::Fast, STOP_TIMEOUT).await?;
        let new = self.programs.create_upgraded_copy(version).await?;
        new.move_to_timeline(timeline, &self.programs).await?;
        let evidence = "the cluster elected the node for an operator's upgrade, and pg_upgrade succeeded";
        let kept = kept_data::reusable_name(&self.programs.layout.base);
        self.replace_data_dir(&new.layout.data, kept, evidence).await?;
        self.programs.remove_upgrade_dir()?;
        self.start(quorum).await?;
        self.programs.analyze().await?;
        tracing::info!(version, "the database has been upgraded; the standbys are cloning it");
        self.allow_replication(epoch);
        // Each unacknowledged probe commit would hold a connection, so the driver first waits until enough standbys are
        // streaming.
        while self.programs.postmaster().is_some() {
            let streaming = self
                .view()
                .await
                .map(|server_state| server_state.standbys)
                .unwrap_or_default();
            if quorum.is_satisfied_by(&streaming) {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

impl Programs {
    fn upgrade_dir(&self) -> PathBuf {
        self.layout.base.join(UPGRADE_DIR)
    }

    /// Creates an upgraded copy of the stopped database for the given major version, on timeline 1. The original stays
    /// usable.
    pub(crate) async fn create_upgraded_copy(&self, version: u32) -> Result<Self, DatabaseError> {
        if !self.control_data().await?.is_shut_down() {
            let reason = "the primary database was not shut down cleanly: start the node, wait until it is ready, \
                          and stop it again";
            return Err(DatabaseError::Unexpected(reason.into()));
        }
        let base = self.reset_staging_dir(UPGRADE_DIR)?;
        std::fs::create_dir(&base).map_err(DatabaseError::file("create", &base))?;
        self.account.chown(&base)?;
        let new = Self {
            layout: Layout {
                data: base.join("data"),
                base,
                socket_dir: self.layout.socket_dir.clone(),
                installed: self.layout.installed.only(version)?,
            },
            account: self.account.clone(),
            archive_timeout: None.into(),
            password: self.password.clone(),
            replication_password: Credential::default(),
        };
        // `pg_upgrade` requires the same segment size in both databases.
        let no_wal = || DatabaseError::Unexpected("the database has no WAL segment".into());
        let segment_size = self.timelines().segment_size()?.ok_or_else(no_wal)?;
        new.initdb(segment_size).await?;
        new.write_passfile()?;
        let mut command = new.command("pg_upgrade");
        command.arg("--old-bindir").arg(self.layout.bin());
        command.arg("--old-datadir").arg(&self.layout.data);
        command.arg("--new-datadir").arg(&new.layout.data);
        command.arg("--socketdir").arg(&self.layout.socket_dir);
        command.args(["--username=conclave", "--old-options=-c synchronous_commit=local"]);
        run_program("pg_upgrade", command, COPY_TIMEOUT).await?;
        Ok(new)
    }

    /// Makes the WAL continue where the WAL of `old` ended, on the timeline that the replication configuration
    /// specifies.
    async fn move_to_timeline(&self, timeline: u32, old: &Self) -> Result<(), DatabaseError> {
        let segment = self.control_data().await?.redo_segment;
        let number = segment
            .get(8..)
            .ok_or_else(|| DatabaseError::Unexpected("the upgraded database does not report its WAL file".into()))?;
        old.timelines().copy_histories(&self.timelines())?;
        let mut command = self.command("pg_resetwal");
        command.arg(format!("--next-wal-file={timeline:08X}{number}"));
        command.arg(&self.layout.data);
        run_program("pg_resetwal", command, COPY_TIMEOUT).await.map(drop)
    }

    /// Rebuilds the planner statistics, which `pg_upgrade` does not copy.
    async fn analyze(&self) -> Result<(), DatabaseError> {
        let mut command = self.command("vacuumdb");
        command.args([
            "--all",
            "--analyze-only",
            "--username=conclave",
            "--no-password",
            "--host",
        ]);
        command.arg(&self.layout.socket_dir);
        command.env("PGOPTIONS", "-c synchronous_commit=local");
        run_program("vacuumdb", command, COPY_TIMEOUT).await.map(drop)
    }

    /// Kills the processes that an interrupted upgrade left running, and removes its copy.
    pub(crate) async fn abandon_upgrade(&self) -> Result<(), DatabaseError> {
        let Ok(upgrade_dir) = self.upgrade_dir().canonicalize() else {
            return Ok(());
        };
        // The name check spares an operator's shell that is open in this directory to read the logs.
        let is_postgres_program =
            |name: String| name.starts_with("pg_") || ["postgres", "initdb"].contains(&name.as_str());
        kill_all(|process| {
            process.working_dir().is_some_and(|dir| dir.starts_with(&upgrade_dir))
                && process.name().is_some_and(is_postgres_program)
        })
        .await?;
        // Any server that is running now was started by `pg_upgrade`.
        self.stop(ShutdownMode::Fast, STOP_TIMEOUT).await?;
        self.remove_upgrade_dir()
    }

    pub(crate) fn remove_upgrade_dir(&self) -> Result<(), DatabaseError> {
        self.reset_staging_dir(UPGRADE_DIR).map(drop)
    }
}
