//! Bringing the database to a newer major version (docs/decisions/0053-an-upgrade-is-a-promotion.md).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::process::kill_all;

use super::layout::Layout;
use super::programs::{COPY_TIMEOUT, Programs, Stop, run};
use super::settings::Acknowledgers;
use super::task::{STOP_LIMIT, Task};
use crate::DatabaseError;

/// Beside the data directory, from the beginning of an upgrade to its end.
const FOLDER: &str = "upgrade";
const LOOK_PERIOD: Duration = Duration::from_millis(50);

impl Task {
    /// What a node that was just promoted does in place of serving. When it fails, the data are as they were, and the next look starts
    /// them as a standby's: the coordinator has another promotion made.
    pub(super) async fn upgrade(
        &mut self,
        epoch: u64,
        timeline: u32,
        version: u32,
        acknowledgers: &Acknowledgers,
    ) -> Result<(), DatabaseError> {
        // The last that the coordinator hears until the end: it is patient with a candidate that is promoted.
        let (facts, (goal, pledged), database) = (self.look().await, self.shared.goal(), self.shared.facts());
        self.publish(&self.see(&goal, facts.as_ref(), &database), pledged);
        let shared = Arc::clone(&self.shared);
        shared.outlook.send_modify(|outlook| outlook.upgrade_failure = None);
        let superseded = async {
            while shared.goal().0 == goal {
                tokio::time::sleep(LOOK_PERIOD).await;
            }
        };
        let outcome = tokio::select! {
            outcome = self.replace_data(epoch, timeline, version, acknowledgers) => outcome,
            () = superseded => Err(DatabaseError::Unexpected("another node has become primary".into())),
        };
        if let Err(error) = &outcome {
            shared
                .outlook
                .send_modify(|outlook| outlook.upgrade_failure = Some(error.to_string()));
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
        acknowledgers: &Acknowledgers,
    ) -> Result<(), DatabaseError> {
        tracing::info!(version, "upgrading the database");
        self.session = None;
        self.programs.stop(Stop::Fast, STOP_LIMIT).await?;
        let new = self.programs.upgraded(version).await?;
        new.move_to_timeline(timeline, &self.programs).await?;
        self.programs.adopt(&new.layout.data)?;
        self.programs.forget_upgrade()?;
        self.start(acknowledgers).await?;
        self.programs.analyze().await?;
        tracing::info!(version, "the database has been upgraded; the standbys are cloning it");
        self.feed(epoch);
        // A marker that nobody acknowledges would hold a connection for each try.
        while self.programs.postmaster().is_some() {
            let streaming = self.look().await.map(|facts| facts.standbys).unwrap_or_default();
            if acknowledgers.are_among(&streaming) {
                break;
            }
            tokio::time::sleep(LOOK_PERIOD).await;
        }
        Ok(())
    }
}

impl Programs {
    fn upgrade_folder(&self) -> PathBuf {
        self.layout.base.join(FOLDER)
    }

    /// A copy of the stopped database for that major version, on timeline 1. This one stays usable.
    pub(crate) async fn upgraded(&self, version: u32) -> Result<Self, DatabaseError> {
        if self.control_data("Database cluster state").await?.as_deref() != Some("shut down") {
            let why = "the primary database was not shut down cleanly: start the node, wait until it is ready, and stop \
                 it again";
            return Err(DatabaseError::Unexpected(why.into()));
        }
        let base = self.side_directory(FOLDER)?;
        std::fs::create_dir(&base).map_err(DatabaseError::file("create", &base))?;
        self.account.own(&base)?;
        let new = Self {
            layout: Layout {
                data: base.join("data"),
                base,
                socket_dir: self.layout.socket_dir.clone(),
                installed: self.layout.installed.only(version)?,
            },
            account: self.account.clone(),
            segment_age: None,
            password: self.password.clone(),
            replication_password: String::new(),
        };
        new.initdb().await?;
        new.write_passfile()?;
        let mut command = new.command("pg_upgrade");
        command.arg("--old-bindir").arg(self.layout.bin());
        command.arg("--old-datadir").arg(&self.layout.data);
        command.arg("--new-datadir").arg(&new.layout.data);
        command.arg("--socketdir").arg(&self.layout.socket_dir);
        command.args(["--username=conclave", "--old-options=-c synchronous_commit=local"]);
        run("pg_upgrade", command, COPY_TIMEOUT).await?;
        Ok(new)
    }

    /// Lets the log go on where that of `old` has ended, on the timeline that the rule knows it by.
    async fn move_to_timeline(&self, timeline: u32, old: &Self) -> Result<(), DatabaseError> {
        let segment = self.control_data("Latest checkpoint's REDO WAL file").await?;
        let number = segment.as_deref().and_then(|name| name.get(8..));
        let number = number
            .ok_or_else(|| DatabaseError::Unexpected("the upgraded database does not report its WAL file".into()))?;
        old.timelines().copy_histories(&self.timelines())?;
        let mut command = self.command("pg_resetwal");
        command.arg(format!("--next-wal-file={timeline:08X}{number}"));
        command.arg(&self.layout.data);
        run("pg_resetwal", command, COPY_TIMEOUT).await
    }

    /// `pg_upgrade` leaves the planner without its figures.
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
        run("vacuumdb", command, COPY_TIMEOUT).await
    }

    /// Ends what an interrupted upgrade has left running, and removes its copy.
    pub(crate) async fn abandon_upgrade(&self) -> Result<(), DatabaseError> {
        let Ok(folder) = self.upgrade_folder().canonicalize() else {
            return Ok(());
        };
        // Not somebody's shell that looks at its logs.
        let is_of_postgres = |name: String| name.starts_with("pg_") || ["postgres", "initdb"].contains(&name.as_str());
        kill_all(|process| {
            process.working_dir().is_some_and(|dir| dir.starts_with(&folder))
                && process.name().is_some_and(is_of_postgres)
        })
        .await?;
        // It was `pg_upgrade` that has started it.
        self.stop(Stop::Fast, STOP_LIMIT).await?;
        self.forget_upgrade()
    }

    pub(crate) fn forget_upgrade(&self) -> Result<(), DatabaseError> {
        self.side_directory(FOLDER).map(drop)
    }
}
