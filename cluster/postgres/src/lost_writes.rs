//! The data directories that a node keeps because they hold writes that the cluster has lost, or may have lost.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use conclave_runtime::account::Account;
use conclave_runtime::clock;
use conclave_types::Credential;

use crate::driver::{Layout, Programs, Session, ShutdownMode};
use crate::{DATABASE, DatabaseError, SUPERUSER};

const PREFIX: &str = "lost-writes-";
/// The last directory with WAL that may have been acknowledged. An ordinary power failure can leave such WAL, so the
/// status does not report the directory, and the next one replaces it.
pub(crate) const UNCERTAIN: &str = "uncertain-writes";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for which the recovery of a kept directory may make no progress.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a name that no kept directory has, even if the clock has gone back.
pub(crate) fn new_name(layout: &Layout) -> String {
    let time = clock::now().strftime("%Y%m%dT%H%M%SZ");
    let mut name = format!("{PREFIX}{time}");
    while layout.base.join(&name).exists() {
        name.push_str("-2");
    }
    name
}

pub(crate) fn names(layout: &Layout) -> Result<Vec<String>, DatabaseError> {
    let base = &layout.base;
    let mut names = Vec::new();
    for entry in std::fs::read_dir(base).map_err(DatabaseError::file("list", base))? {
        let name = entry.map_err(DatabaseError::file("list", base))?.file_name();
        names.extend(name.into_string().ok().filter(|name| name.starts_with(PREFIX)));
    }
    names.sort();
    Ok(names)
}

/// A node's kept data directories. The node's manager may be running.
pub struct LostWrites {
    layout: Layout,
    account: Account,
}

impl LostWrites {
    /// Locates the directories.
    ///
    /// # Errors
    /// Fails if PostgreSQL is not installed or the node's directory cannot be used.
    pub fn open(data_dir: &Path, bin: Option<&Path>, account: Account) -> Result<Self, DatabaseError> {
        let layout = Layout::prepare(data_dir, bin, &account)?;
        Ok(Self { layout, account })
    }

    /// Returns the names of the directories.
    ///
    /// # Errors
    /// Fails if the node's directory cannot be read.
    pub fn list(&self) -> Result<Vec<String>, DatabaseError> {
        let mut kept = names(&self.layout)?;
        if self.layout.base.join(UNCERTAIN).exists() {
            kept.push(UNCERTAIN.to_owned());
        }
        Ok(kept)
    }

    /// Returns the path of a directory.
    ///
    /// # Errors
    /// Fails unless `name` is one of the names that [`Self::list`] returns.
    pub fn path(&self, name: &str) -> Result<PathBuf, DatabaseError> {
        if !self.list()?.iter().any(|kept| kept == name) {
            return Err(DatabaseError::Unexpected(format!(
                "this node keeps no directory named {name:?}: see `conclave database lost-writes list`"
            )));
        }
        Ok(self.layout.base.join(name))
    }

    /// Writes the manager's database in a kept directory to `output` as SQL. `password` is the superuser's password.
    ///
    /// # Errors
    /// Fails if the directory does not exist, its server does not start, or `pg_dump` fails.
    pub async fn dump(&self, name: &str, password: String, output: std::fs::File) -> Result<(), DatabaseError> {
        let programs = self.programs(name, password.into())?;
        with_server(&programs, run_dump(&programs, output)).await?
    }

    /// Starts a read-only server for a kept directory, and calls `reader` with the directory of its socket.
    ///
    /// # Errors
    /// Fails if the directory does not exist, or its server does not start or stop.
    pub async fn read<T>(
        &self,
        name: &str,
        password: String,
        reader: impl AsyncFnOnce(PathBuf) -> T,
    ) -> Result<T, DatabaseError> {
        let programs = self.programs(name, password.into())?;
        with_server(&programs, reader(programs.layout.socket_dir.clone())).await
    }

    /// Deletes a kept directory.
    ///
    /// # Errors
    /// Fails if the directory does not exist or cannot be removed.
    #[expect(clippy::disallowed_methods, reason = "this is part of the step `LostWritesReleased`")]
    pub async fn release(&self, name: &str) -> Result<(), DatabaseError> {
        let programs = self.programs(name, Credential::default())?;
        programs.stop(ShutdownMode::Immediate, STOP_TIMEOUT).await?;
        let data = &programs.layout.data;
        std::fs::remove_dir_all(data).map_err(DatabaseError::file("remove", data))
    }

    fn programs(&self, name: &str, password: Credential) -> Result<Programs, DatabaseError> {
        let data = self.path(name)?;
        let layout = Layout {
            base: data.clone(),
            data,
            socket_dir: self.layout.socket_dir.join("kept"),
            installed: self.layout.installed.clone(),
        };
        Ok(Programs {
            layout,
            account: self.account.clone(),
            archive_timeout: None.into(),
            password,
            replication_password: Credential::default(),
        })
    }
}

async fn with_server<T>(programs: &Programs, work: impl Future<Output = T>) -> Result<T, DatabaseError> {
    // An interrupted command leaves its server running.
    programs.stop(ShutdownMode::Fast, STOP_TIMEOUT).await?;
    let result = match start_server(programs).await {
        Ok(()) => Ok(work.await),
        Err(error) => Err(error),
    };
    let stopped = programs.stop(ShutdownMode::Fast, STOP_TIMEOUT).await;
    let value = result?;
    stopped.map(|()| value)
}

/// Starts a read-only server that has its own socket and no primary.
async fn start_server(programs: &Programs) -> Result<(), DatabaseError> {
    let layout = &programs.layout;
    let sockets = &layout.socket_dir;
    std::fs::create_dir_all(sockets).map_err(DatabaseError::file("create", sockets))?;
    programs.account.chown(sockets)?;
    let quoted = sockets.display().to_string().replace('\'', "''");
    let settings = format!("unix_socket_directories = '{quoted}'\nprimary_conninfo = ''\nshared_buffers = 32MB\n");
    programs.write_secret(&layout.data.join("postgresql.auto.conf"), &settings)?;
    programs.write_secret(&layout.standby_signal(), "")?;
    programs.write_passfile()?;
    programs.start().await?;
    let server = programs.postmaster().ok_or_else(|| exit_error(layout))?;
    let recovered = server
        .while_progressing(RECOVERY_TIMEOUT, wait_for_replay(programs))
        .await;
    recovered.map_err(|stalled| DatabaseError::Stalled("postgres", stalled))?
}

async fn run_dump(programs: &Programs, output: std::fs::File) -> Result<(), DatabaseError> {
    let mut command = programs.command("pg_dump");
    command.arg("--host").arg(&programs.layout.socket_dir);
    command.args(["--port=5432", "--no-password", "--no-owner", "--no-privileges"]);
    command.args(["--username", SUPERUSER, DATABASE]);
    command.stdout(output).stderr(Stdio::piped());
    let child = command.spawn().map_err(DatabaseError::file("start", "pg_dump"))?;
    let result = child
        .wait_with_output()
        .await
        .map_err(DatabaseError::file("wait for", "pg_dump"))?;
    if result.status.success() {
        return Ok(());
    }
    Err(DatabaseError::Program {
        program: "pg_dump",
        output: String::from_utf8_lossy(&result.stderr).trim().to_owned(),
    })
}

/// Waits until the server has replayed all of its WAL. It accepts connections before that.
async fn wait_for_replay(programs: &Programs) -> Result<(), DatabaseError> {
    let layout = &programs.layout;
    while programs.postmaster().is_some() {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !layout.local_socket().exists() {
            continue;
        }
        let (session, connection_closed) = match Session::connect(layout, programs.password.expose(), "postgres").await
        {
            Ok(connected) => connected,
            Err(DatabaseError::NotAcceptingConnections(_) | DatabaseError::Timeout(_)) => continue,
            Err(error) => return Err(error),
        };
        let has_replayed = tokio::select! {
            is_waiting = session.is_waiting_for_wal() => is_waiting?,
            () = connection_closed => false,
        };
        if has_replayed {
            return Ok(());
        }
    }
    Err(exit_error(layout))
}

fn exit_error(layout: &Layout) -> DatabaseError {
    DatabaseError::Unexpected(format!("postgres exited; see {}", layout.log_file().display()))
}
