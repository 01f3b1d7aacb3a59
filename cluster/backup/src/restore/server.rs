//! The temporary PostgreSQL server that performs a recovery.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use conclave_postgres::{ControlData, DatabaseError, output_tail, preload_option, run_program};
use conclave_runtime::Tasks;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Child;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls};

use super::wal_feed::{RESTORE_COMMAND, WalFeed};
use super::{RestoreOptions, RestoreProgress, RestoreSource, RestoredDatabase, remove_if_present};
use crate::BackupError;
use crate::create::{STALL_TIMEOUT, write_private};
use crate::plan::Target;

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const STOP_TIMEOUT: Duration = Duration::from_secs(300);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Port of the temporary server. It only forms part of the socket's name.
const PORT: u16 = 5432;

/// A server that has finished its recovery. It must be stopped with [`Self::finish`].
pub struct RecoveredServer {
    process: Child,
    options: RestoreOptions,
    restored: RestoredDatabase,
}

impl RecoveredServer {
    /// Runs a server on `data` until recovery has finished and the new passwords are set.
    pub(super) async fn start(
        target: Target,
        source: &RestoreSource,
        options: &RestoreOptions,
        data: PathBuf,
    ) -> Result<Self, BackupError> {
        let control = options.programs.control_data(&data).await?;
        configure(&data, &control, target, source, options)?;
        let may_prepare = control.limits["max_prepared_transactions"] > 0;
        let mut feed = WalFeed::new(source, options, &data, !may_prepare);
        let mut process = spawn(&data, options)?;
        let no_pipes = || BackupError::other("the server has no pipes");
        let (requests, mut responses) = process.stdout.take().zip(process.stdin.take()).ok_or_else(no_pipes)?;
        let recovery = async {
            let client = tokio::select! {
                client = wait_recovered(&mut process, source, options) => client?,
                Err(error) = feed.serve(requests, &mut responses) => return Err(error),
            };
            // PostgreSQL treats an invalid record as the end of the WAL.
            if let Some(segment) = feed.first_unrequested().filter(|_| target == Target::Latest) {
                return Err(BackupError::Damaged {
                    what: format!("the WAL before segment {}", segment.name()),
                    reason: "recovery stopped there, although the archive continues".into(),
                });
            }
            let restored = adopt_database(&client, &data, options).await?;
            let last_change = source.idle_since.filter(|_| target == Target::Latest);
            if let Some(lsn) = last_change.filter(|lsn| restored.reached < *lsn) {
                return Err(BackupError::Damaged {
                    what: format!("the WAL after {}", restored.reached),
                    reason: format!("recovery stopped there, although the last change is at {lsn}"),
                });
            }
            Ok(restored)
        };
        let outcome = tokio::time::timeout(RECOVERY_TIMEOUT, recovery).await;
        drop(responses);
        match outcome.unwrap_or(Err(BackupError::Timeout("the recovery"))) {
            Ok(restored) => Ok(Self {
                process,
                options: options.clone(),
                restored,
            }),
            Err(error) => stop(&mut process, Signal::SIGQUIT).await.and(Err(error)),
        }
    }

    /// Returns the point that the recovery has reached.
    pub fn restored(&self) -> &RestoredDatabase {
        &self.restored
    }

    /// Connects to a database as the superuser. Returns `None` if the database does not exist.
    ///
    /// # Errors
    /// Fails if the server has stopped.
    pub async fn connect(&self, database: &str) -> Result<Option<Client>, BackupError> {
        match connect(&self.options, database).await {
            Err(error) if error.code() == Some(&SqlState::INVALID_CATALOG_NAME) => Ok(None),
            connected => connected.map(Some).map_err(BackupError::query("connect")),
        }
    }

    /// Stops the server cleanly, and checks every page. The result is not synced to disk yet.
    ///
    /// # Errors
    /// Fails if the server does not stop or a page is damaged.
    #[tracing::instrument(name = "finish_restore", skip_all, fields(timeline = self.restored.timeline))]
    pub async fn finish(mut self) -> Result<RestoredDatabase, BackupError> {
        stop(&mut self.process, Signal::SIGINT).await?;
        let options = &self.options;
        let control = options.programs.control_data(&self.restored.data).await?;
        if !control.is_shut_down() {
            return Err(BackupError::Damaged {
                what: "the restored database".into(),
                reason: format!("it was left {}", control.state),
            });
        }
        if control.has_checksums {
            (options.report)(RestoreProgress::Checking);
            let mut command = options.programs.command("pg_checksums", &options.work);
            command.args(["--check", "--pgdata"]).arg(&self.restored.data);
            run_program("pg_checksums", command, STALL_TIMEOUT).await?;
        }
        Ok(self.restored)
    }
}

fn configure(
    data: &Path,
    control: &ControlData,
    target: Target,
    source: &RestoreSource,
    options: &RestoreOptions,
) -> Result<(), BackupError> {
    let target = match target {
        Target::Latest => String::new(),
        // PostgreSQL reads this file before it loads time zone names, and it would treat `Z` as one.
        Target::Time(time) => format!(
            "recovery_target_time = '{}'\n",
            time.strftime("%Y-%m-%d %H:%M:%S%.6f+00")
        ),
        Target::Lsn(lsn) => format!("recovery_target_lsn = '{lsn}'\n"),
    };
    let limits = control.limits.iter();
    let minimum_settings: String = limits.map(|(name, value)| format!("{name} = {value}\n")).collect();
    let text = format!(
        "listen_addresses = ''\nunix_socket_directories = '{socket_dir}'\nunix_socket_permissions = 0700\n\
         port = {PORT}\n\
         restore_command = '{RESTORE_COMMAND}'\nrecovery_target_timeline = '{timeline}'\n\
         recovery_target_action = promote\n\
         synchronous_standby_names = ''\nhot_standby = off\narchive_mode = off\nlogging_collector = off\n\
         log_destination = stderr\ntimezone = UTC\npassword_encryption = 'scram-sha-256'\n{minimum_settings}{target}",
        socket_dir = options.socket_dir.display(),
        timeline = source.plan.timeline,
    );
    for (name, text) in [
        ("postgresql.conf", text.as_str()),
        ("postgresql.auto.conf", ""),
        // Trust authentication is safe because only the server's account can reach the socket.
        ("pg_hba.conf", "local all all trust\n"),
        ("recovery.signal", ""),
    ] {
        let path = data.join(name);
        write_private(&path, text)?;
        options.programs.account.chown(&path)?;
    }
    remove_if_present(&data.join("standby.signal"))
}

fn log_file(options: &RestoreOptions) -> PathBuf {
    options.work.join("recovery.log")
}

fn spawn(data: &Path, options: &RestoreOptions) -> Result<Child, BackupError> {
    let log_path = log_file(options);
    let output = std::fs::File::create(&log_path).map_err(BackupError::file("create", &log_path))?;
    // A server that was killed leaves this file, and its process ID may be in use again.
    let socket_lock = options.socket_dir.join(format!(".s.PGSQL.{PORT}.lock"));
    remove_if_present(&socket_lock)?;
    let mut command = options.programs.command("postgres", &options.work);
    // These settings must not reach the node's server, so they are not in the file. An interrupted recovery starts
    // over, so nothing has to be synced before the end.
    command
        .arg("-D")
        .arg(data)
        .args(["-c", "fsync=off", "-c", "wal_recycle=off"])
        .arg(preload_option(&options.programs.bin));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(output);
    command.spawn().map_err(|error| server_failure(error.to_string()))
}

fn server_failure(output: String) -> BackupError {
    let program = "postgres";
    DatabaseError::Program { program, output }.into()
}

async fn stop(server: &mut Child, signal: Signal) -> Result<(), BackupError> {
    let Some(pid) = server.id().and_then(|pid| i32::try_from(pid).ok()) else {
        return Ok(());
    };
    // The server may already have exited.
    let _ignored = kill(Pid::from_raw(pid), signal);
    match tokio::time::timeout(STOP_TIMEOUT, server.wait()).await {
        Ok(_) => Ok(()),
        Err(_) => Err(BackupError::Timeout("stopping the restored database")),
    }
}

/// Waits until the server accepts a connection, which it does only after recovery has finished.
async fn wait_recovered(
    server: &mut Child,
    source: &RestoreSource,
    options: &RestoreOptions,
) -> Result<Client, BackupError> {
    loop {
        if let Ok(Some(status)) = server.try_wait() {
            let output = output_tail(&std::fs::read(log_file(options)).unwrap_or_default());
            if output.contains("before configured recovery target was reached") {
                return Err(target_not_reached(source, &output));
            }
            return Err(server_failure(format!("{status}: {output}")));
        }
        if let Ok(client) = connect(options, "postgres").await {
            return Ok(client);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn target_not_reached(source: &RestoreSource, output: &str) -> BackupError {
    let target = source.target;
    let timeline = source.plan.timeline;
    match source.plan.gap {
        Some(segment) => BackupError::MissingWal {
            from: source.plan.until,
            segment: segment.name(),
            wanted: target.to_string(),
        },
        None => BackupError::TargetNotReached(format!(
            "the archive has no commit after {target}, so recovery cannot confirm that it is complete up to that \
             point. Omit --to-time and --to-lsn, and add `--timeline {timeline}`, to restore everything that is \
             archived of that timeline. PostgreSQL reported: {output}"
        )),
    }
}

async fn connect(options: &RestoreOptions, database: &str) -> Result<Client, tokio_postgres::Error> {
    let mut config = tokio_postgres::Config::new();
    config
        .host_path(&options.socket_dir)
        .port(PORT)
        .user(conclave_postgres::SUPERUSER)
        .dbname(database)
        .connect_timeout(PROBE_TIMEOUT);
    let (client, connection) = config.connect(NoTls).await?;
    Tasks::new("restore").spawn("restored server's session", async move {
        // An error is expected, because the server is stopped while the connection is open.
        let _ignored = connection.await;
    });
    Ok(client)
}

/// Prepares the restored database for its new cluster: sets the role passwords and drops the old physical replication
/// slots.
async fn adopt_database(
    client: &Client,
    data: &Path,
    options: &RestoreOptions,
) -> Result<RestoredDatabase, BackupError> {
    let query = BackupError::query("inspect the restored database");
    let sql = "SELECT ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int,
        coalesce(pg_last_wal_replay_lsn(), pg_current_wal_lsn())::text,
        (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000000)::bigint";
    let row = client.query_one(sql, &[]).await.map_err(query)?;
    let timeline: i32 = row.get(0);
    let reached: &str = row.get(1);
    let last: Option<i64> = row.get(2);
    let restored = RestoredDatabase {
        data: data.to_owned(),
        timeline: u32::try_from(timeline).unwrap_or(0),
        reached: reached.parse().map_err(|_| {
            BackupError::Other(format!(
                "the restored database reported an invalid WAL position: {reached}"
            ))
        })?,
        last_commit: last.and_then(|micros| jiff::Timestamp::from_microsecond(micros).ok()),
    };
    for (role, password) in &options.passwords {
        let role = role.replace('"', "\"\"");
        let password = password.replace('\'', "''");
        let sql = format!("ALTER ROLE \"{role}\" PASSWORD '{password}'");
        let altering = client.batch_execute(&sql).await;
        altering.map_err(BackupError::query("set the passwords of the restored database"))?;
    }
    let slots = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_type = 'physical'";
    let dropping = client.batch_execute(slots).await;
    dropping.map_err(BackupError::query("drop the slots of the old cluster"))?;
    Ok(restored)
}
