//! Runs the PostgreSQL programs that create and copy a data directory and that start and stop the server.

use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use conclave_runtime::Live;
use conclave_runtime::account::Account;
use conclave_runtime::process::{Process, Signal, kill_all};
use conclave_status::details::WalPosition;
use conclave_types::Credential;
use tokio::process::Command;

use super::kept_data;
use super::layout::{COPY_PORT, Layout};
use super::timelines::Timelines;
use crate::{ControlData, DatabaseError, Launcher, SegmentSize, run_program};

// These timeouts only count the time for which a program makes no progress.
const INITDB_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const COPY_TIMEOUT: Duration = Duration::from_secs(3600);
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The server loads its libraries before it has logged this much.
const START_LOG_BYTES: u64 = 16 << 10;

pub(crate) struct Programs {
    pub(crate) layout: Layout,
    pub(crate) account: Account,
    pub(crate) archive_timeout: Live<Option<Duration>>,
    pub(crate) password: Credential,
    pub(crate) replication_password: Credential,
}

/// PostgreSQL shutdown mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShutdownMode {
    /// Terminates sessions and writes a checkpoint.
    Fast,
    /// Exits immediately. The next start recovers from the WAL.
    Immediate,
}

impl Programs {
    /// Creates a database cluster with the superuser `conclave`.
    pub(crate) async fn initdb(&self, segment_size: SegmentSize) -> Result<(), DatabaseError> {
        let staging = self.reset_staging_dir("initdb")?;
        let password_file = self.layout.base.join("initdb.password");
        self.write_secret(&password_file, self.password.expose())?;
        let mut command = self.command("initdb");
        command
            .arg("--pgdata")
            .arg(&staging)
            .arg("--pwfile")
            .arg(&password_file)
            .arg(format!("--wal-segsize={}", segment_size.mebibytes()))
            .args(["--username=conclave", "--auth=scram-sha-256", "--data-checksums"])
            .args(["--encoding=UTF8", "--locale=C.UTF-8"]);
        let outcome = run_program("initdb", command, INITDB_TIMEOUT).await;
        std::fs::remove_file(&password_file).map_err(DatabaseError::file("remove", &password_file))?;
        outcome?;
        self.swap_data_dir(&staging, kept_data::reusable_name(&self.layout.base))
    }

    /// Copies the current primary, which runs major version `version`, into a staging directory. See
    /// [`Self::swap_data_dir`].
    pub(crate) async fn base_backup(&self, version: u32) -> Result<std::path::PathBuf, DatabaseError> {
        let staging = self.reset_staging_dir("basebackup")?;
        let mut command = self.command_in(self.layout.installed.bin_dir(version)?, "pg_basebackup");
        command
            .arg("--pgdata")
            .arg(&staging)
            .arg("--host")
            .arg(&self.layout.socket_dir)
            .args([
                "--port",
                &COPY_PORT.to_string(),
                "--username=conclave_replication",
                "--no-password",
            ])
            .args(["--wal-method=stream", "--checkpoint=fast"]);
        run_program("pg_basebackup", command, COPY_TIMEOUT).await?;
        let signal = staging.join("standby.signal");
        std::fs::write(&signal, "").map_err(DatabaseError::file("write", &signal))?;
        self.account.chown(&signal)?;
        Ok(staging)
    }

    /// Runs `pg_rewind` to discard changes that are not in the current primary's history.
    pub(crate) async fn rewind(&self) -> Result<(), DatabaseError> {
        self.clean_up_stale_server().await?;
        let source = format!(
            "host={} port={COPY_PORT} user=conclave dbname=postgres passfile={} connect_timeout=5",
            self.layout.socket_dir.display(),
            self.layout.passfile().display(),
        );
        // The data directory is inconsistent until the rewind finishes. If the driver later finds this marker, it
        // re-clones.
        let marker = self.layout.rewind_marker();
        std::fs::File::create(&marker)
            .and_then(|file| file.sync_all())
            .map_err(DatabaseError::file("write", &marker))?;
        let clean = self.is_shut_down().await?;
        let mut command = self.command("pg_rewind");
        command
            .arg("--target-pgdata")
            .arg(&self.layout.data)
            .arg("--source-server")
            .arg(source);
        run_program("pg_rewind", command, COPY_TIMEOUT).await?;
        // Crash recovery wrote a WAL record that no primary has, and nothing was rewound. The source is now on the same
        // timeline, although it was not when the driver queried it.
        if !clean && self.is_shut_down().await? {
            return Err(DatabaseError::Unexpected(
                "pg_rewind found nothing to do in a directory that had to be recovered first".into(),
            ));
        }
        let signal = self.layout.standby_signal();
        std::fs::write(&signal, "").map_err(DatabaseError::file("write", &signal))?;
        self.account.chown(&signal)?;
        self.remove_rewind_marker()
    }

    /// Returns whether the server was shut down cleanly and needs no recovery. A rewound directory needs recovery.
    async fn is_shut_down(&self) -> Result<bool, DatabaseError> {
        Ok(self.control_data().await?.needs_no_recovery())
    }

    fn remove_rewind_marker(&self) -> Result<(), DatabaseError> {
        let marker = self.layout.rewind_marker();
        match std::fs::remove_file(&marker) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(DatabaseError::file("remove", &marker)(error))
            }
            _ => Ok(()),
        }
    }

    /// Replaces the data directory with a complete staging directory, and keeps the old one under the name `kept`. An
    /// earlier directory of that name is deleted only if there is a newer one to keep.
    #[expect(clippy::disallowed_methods, reason = "this is part of the step `DatabaseReplaced`")]
    pub(crate) fn swap_data_dir(&self, staging: &Path, kept: &str) -> Result<(), DatabaseError> {
        let data = &self.layout.data;
        let old = self.layout.base.join(kept);
        if data.exists() && old.exists() {
            std::fs::remove_dir_all(&old).map_err(DatabaseError::file("remove", &old))?;
        }
        if data.exists() {
            std::fs::rename(data, &old).map_err(DatabaseError::file("move aside", data))?;
        }
        std::fs::rename(staging, data).map_err(DatabaseError::file("move into place", staging))?;
        self.remove_rewind_marker()?;
        let base = &self.layout.base;
        std::fs::File::open(base)
            .and_then(|dir| dir.sync_all())
            .map_err(DatabaseError::file("sync", base))
    }

    #[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
    pub(crate) fn reset_staging_dir(&self, name: &str) -> Result<std::path::PathBuf, DatabaseError> {
        let staging = self.layout.base.join(name);
        if staging.exists() {
            std::fs::remove_dir_all(&staging).map_err(DatabaseError::file("remove", &staging))?;
        }
        Ok(staging)
    }

    /// Writes the password file for the server's own connections, so that passwords never appear on a command line.
    pub(crate) fn write_passfile(&self) -> Result<(), DatabaseError> {
        let text = format!(
            "*:*:*:conclave:{}\n*:*:*:conclave_replication:{}\n",
            self.password.expose(),
            self.replication_password.expose()
        );
        self.write_secret(&self.layout.passfile(), &text)
    }

    pub(crate) fn write_secret(&self, path: &Path, text: &str) -> Result<(), DatabaseError> {
        use std::io::Write;
        let write = || {
            let mut file = std::fs::OpenOptions::new()
                .create(true)
                .write(true)
                .truncate(true)
                .mode(0o600)
                .open(path)?;
            file.write_all(text.as_bytes())
        };
        write().map_err(DatabaseError::file("write", path))?;
        Ok(self.account.chown(path)?)
    }

    /// Starts the server in its own session, so that it outlives this process. The server may not accept connections
    /// yet when this returns.
    pub(crate) async fn start(&self) -> Result<(), DatabaseError> {
        self.clean_up_stale_server().await?;
        let path = self.layout.log_file();
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&path);
        let log = log.map_err(DatabaseError::file("open", &path))?;
        let errors = log.try_clone().map_err(DatabaseError::file("share", &path))?;
        self.account.chown(&path)?;
        let program = self.layout.bin().join("postgres");
        let mut command = self.launcher(self.layout.bin()).detached_server(&self.layout.base);
        command.arg("-D").arg(&self.layout.data).stdout(log).stderr(errors);
        let child = command.spawn().map_err(DatabaseError::file("start", &program))?;
        let server = Process::from_child(&child).map_err(DatabaseError::file("start", &program))?;
        self.wait_for_pid_file(&server).await
    }

    /// Returns the size of the server's log, which is the offset of its next line.
    pub(super) fn log_size(&self) -> u64 {
        self.layout.log_file().metadata().map_or(0, |metadata| metadata.len())
    }

    /// Returns the first lines that the server has logged after `offset`.
    pub(super) fn log_after(&self, offset: u64) -> Result<String, DatabaseError> {
        let path = self.layout.log_file();
        let mut bytes = Vec::new();
        let mut read = || {
            let mut file = std::fs::File::open(&path)?;
            file.seek(SeekFrom::Start(offset))?;
            file.take(START_LOG_BYTES).read_to_end(&mut bytes)
        };
        read().map_err(DatabaseError::file("read", &path))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Waits until the server has written `postmaster.pid`, which can take long on a busy machine. Until then the
    /// driver would find no postmaster and conclude that the start had failed.
    async fn wait_for_pid_file(&self, server: &Process) -> Result<(), DatabaseError> {
        let pid_file_written = async {
            while self.postmaster().is_none() && server.is_running() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        if let Err(stalled) = server.while_progressing(START_TIMEOUT, pid_file_written).await {
            // Without a PID file, the next start might not find this process and would run beside it.
            server.kill().await?;
            return Err(DatabaseError::Stalled("postgres", stalled));
        }
        Ok(())
    }

    /// Stops the server and waits for it to exit.
    pub(crate) async fn stop(&self, mode: ShutdownMode, timeout: Duration) -> Result<(), DatabaseError> {
        if let Some(server) = self.postmaster() {
            let signal = match mode {
                ShutdownMode::Fast => Signal::SIGINT,
                ShutdownMode::Immediate => Signal::SIGQUIT,
            };
            server.terminate(signal, timeout).await?;
        }
        self.kill_orphans().await
    }

    /// Prepares the data directory for a new server if none is running. A killed server leaves its lock files behind.
    /// The process ID in them stays in use until the process is reaped, and may later be reused by another process.
    async fn clean_up_stale_server(&self) -> Result<(), DatabaseError> {
        if self.postmaster().is_some() {
            return Ok(());
        }
        self.kill_orphans().await?;
        // Both files are in directories that only this server uses.
        let mut socket = self.layout.local_socket().into_os_string();
        socket.push(".lock");
        for lock in [self.layout.data.join("postmaster.pid"), socket.into()] {
            match std::fs::remove_file(&lock) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(DatabaseError::file("remove", &lock)(error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Kills server processes whose postmaster has exited. They normally exit when they notice, but one that is
    /// suspended or blocked on disk I/O could later write to files that belong to a new server.
    async fn kill_orphans(&self) -> Result<(), DatabaseError> {
        let Ok(data) = self.layout.data.canonicalize() else {
            return Ok(());
        };
        let is_ours = |process: &Process| {
            process.working_dir().is_some_and(|dir| dir == data) && process.name().as_deref() == Some("postgres")
        };
        Ok(kill_all(is_ours).await?)
    }

    pub(super) fn timelines(&self) -> Timelines<'_> {
        Timelines {
            wal: self.layout.data.join("pg_wal"),
            account: &self.account,
        }
    }

    /// Returns the highest timeline that has a history file. The first timeline has none.
    pub(crate) fn latest_timeline(&self) -> Result<u32, DatabaseError> {
        Ok(self.timelines().list()?.into_iter().max().unwrap_or(1))
    }

    /// Returns the position at which the latest timeline and each of its ancestors begins, oldest first.
    pub(crate) fn latest_timeline_starts(&self) -> Result<Vec<WalPosition>, DatabaseError> {
        self.timelines().starts(self.latest_timeline()?)
    }

    /// Returns the running postmaster of this data directory.
    pub(crate) fn postmaster(&self) -> Option<Process> {
        self.layout.postmaster()
    }

    pub(crate) async fn control_data(&self) -> Result<ControlData, DatabaseError> {
        self.launcher(self.layout.bin()).control_data(&self.layout.data).await
    }

    pub(crate) fn command(&self, program: &'static str) -> Command {
        self.command_in(self.layout.bin(), program)
    }

    fn command_in(&self, bin: &Path, program: &'static str) -> Command {
        let mut command = self.launcher(bin).command(program, &self.layout.base);
        command.env("PGPASSFILE", self.layout.passfile());
        command
    }

    fn launcher(&self, bin: &Path) -> Launcher {
        Launcher {
            bin: bin.to_owned(),
            account: self.account.clone(),
        }
    }
}
