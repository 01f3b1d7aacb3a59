//! Point-in-time restore of a database into a separate directory. Live data is never touched: the caller moves the
//! result into place after it has been fully verified.
//!
//! PostgreSQL itself performs the recovery, in a temporary server that listens on a socket in a private directory.
//! Recovery ends on a new timeline whose ID is higher than any used before, so that WAL archived afterwards has unique
//! names.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use conclave_cluster_state::database::Lsn;
use conclave_runtime::Tasks;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Child;
use tokio_postgres::{Client, NoTls};

use crate::create::{verify, write_private};
use crate::manifest::Manifest;
use crate::plan::{RestorePlan, Target};
use crate::programs::{Programs, control_value, run, tail};
use crate::wal::history_name;
use crate::{BackupError, BackupRepository, pack};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const STOP_TIMEOUT: Duration = Duration::from_secs(300);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Port of the temporary server. It only forms part of the socket's name.
const PORT: u16 = 5432;
/// Settings that must be at least as high during recovery as on the original primary, with their `pg_controldata`
/// labels.
const MINIMUM_SETTINGS: [(&str, &str); 5] = [
    ("max_connections", "max_connections setting"),
    ("max_worker_processes", "max_worker_processes setting"),
    ("max_wal_senders", "max_wal_senders setting"),
    ("max_prepared_transactions", "max_prepared_xacts setting"),
    ("max_locks_per_transaction", "max_locks_per_xact setting"),
];

/// Options for a restore.
#[derive(Debug, Clone)]
pub struct RestoreOptions {
    pub programs: Programs,
    /// Dedicated working directory, which is emptied first.
    pub work: PathBuf,
    /// Directory for the temporary server's socket. Only the server's account may have access to it.
    pub socket_dir: PathBuf,
    pub target: Target,
    /// Passwords of the superuser and the other roles in the cluster that will use the restored database.
    pub passwords: Vec<(String, String)>,
    /// An additional lower bound: the new timeline's ID is higher than this.
    pub above_timeline: u32,
}

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredDatabase {
    /// The data directory, after a clean shutdown.
    pub data: PathBuf,
    /// The new timeline.
    pub timeline: u32,
    /// Position up to which the WAL was replayed.
    pub reached: Lsn,
    /// Commit time of the last replayed transaction, or `None` if none was committed after the backup.
    pub last_commit: Option<jiff::Timestamp>,
}

/// Restores a database according to `plan`.
///
/// # Errors
/// Fails if anything is damaged or missing, or recovery does not reach the target. The contents of the working
/// directory are then unusable.
pub async fn restore(
    repository: &BackupRepository,
    manifest: &Manifest,
    plan: &RestorePlan,
    options: &RestoreOptions,
) -> Result<RestoredDatabase, BackupError> {
    let work = &options.work;
    crate::scratch::stop_orphans(work).await?;
    clear(work)?;
    let (data, wal_dir) = (work.join("data"), work.join("log"));
    for dir in [work, &data, &wal_dir] {
        use std::os::unix::fs::PermissionsExt;
        std::fs::create_dir_all(dir).map_err(BackupError::file("create", dir))?;
        let private = std::fs::Permissions::from_mode(0o700);
        std::fs::set_permissions(dir, private).map_err(BackupError::file("protect", dir))?;
    }
    pack::download(repository, manifest, &data).await?;
    options.programs.chown_recursive(work)?;
    verify(&options.programs, work, &data).await?;
    fetch_wal(repository, manifest, plan, &wal_dir).await?;
    reserve_used_timelines(&wal_dir, plan, options)?;
    options.programs.chown_recursive(&wal_dir)?;
    configure(&data, &wal_dir, plan, options).await?;
    let (restored, has_checksums) = recover(&data, options).await?;
    if has_checksums {
        let mut command = options.programs.command("pg_checksums", work);
        command.args(["--check", "--pgdata"]).arg(&data);
        run("pg_checksums", command, RECOVERY_TIMEOUT).await?;
    }
    std::fs::remove_dir_all(&wal_dir).map_err(BackupError::file("remove", &wal_dir))?;
    Ok(restored)
}

/// Removes the leftovers of an earlier restore.
///
/// # Errors
/// Fails on a file system error.
pub fn clear(work: &Path) -> Result<(), BackupError> {
    match std::fs::remove_dir_all(work) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(BackupError::file("remove", work)(error)),
        _ => Ok(()),
    }
}

async fn fetch_wal(
    repository: &BackupRepository,
    manifest: &Manifest,
    plan: &RestorePlan,
    wal_dir: &Path,
) -> Result<(), BackupError> {
    let write = |name: String, content: bytes::Bytes| {
        let path = wal_dir.join(name);
        std::fs::write(&path, content).map_err(BackupError::file("write", &path))
    };
    for segment in &plan.segments {
        write(segment.name(), repository.segment(&manifest.system_id, *segment).await?)?;
    }
    if plan.timeline > 1 {
        let text = repository.history_text(&manifest.system_id, plan.timeline).await?;
        write(history_name(plan.timeline), text)?;
    }
    Ok(())
}

/// Writes placeholder history files for the timeline IDs that are already in use. PostgreSQL searches upwards from the
/// target timeline and chooses the first ID that has no history file.
fn reserve_used_timelines(wal_dir: &Path, plan: &RestorePlan, options: &RestoreOptions) -> Result<(), BackupError> {
    let last = plan.last_timeline.max(options.above_timeline);
    for timeline in plan.timeline + 1..=last {
        let path = wal_dir.join(history_name(timeline));
        let text = format!("{}\t0/1\ttaken\n", plan.timeline);
        std::fs::write(&path, text).map_err(BackupError::file("write", &path))?;
    }
    Ok(())
}

async fn configure(
    data: &Path,
    wal_dir: &Path,
    plan: &RestorePlan,
    options: &RestoreOptions,
) -> Result<(), BackupError> {
    let mut command = options.programs.command("pg_controldata", &options.work);
    command.arg(data);
    let control = run("pg_controldata", command, PROBE_TIMEOUT).await?;
    let target = match options.target {
        Target::Latest => String::new(),
        // PostgreSQL reads this file before it loads time zone names, and it would treat `Z` as one.
        Target::Time(time) => format!(
            "recovery_target_time = '{}'\n",
            time.strftime("%Y-%m-%d %H:%M:%S%.6f+00")
        ),
        Target::Lsn(lsn) => format!("recovery_target_lsn = '{lsn}'\n"),
    };
    let minimum_settings: String = MINIMUM_SETTINGS
        .iter()
        .filter_map(|(name, key)| Some(format!("{name} = {}\n", control_value(&control, key)?)))
        .collect();
    let text = format!(
        "listen_addresses = ''\nunix_socket_directories = '{socket_dir}'\nunix_socket_permissions = 0700\nport = {PORT}\n\
         restore_command = 'cp \"{log}/%f\" \"%p\"'\nrecovery_target_timeline = '{timeline}'\nrecovery_target_action = promote\n\
         synchronous_standby_names = ''\nhot_standby = off\narchive_mode = off\nlogging_collector = off\n\
         log_destination = stderr\ntimezone = UTC\npassword_encryption = 'scram-sha-256'\n{minimum_settings}{target}",
        socket_dir = options.socket_dir.display(),
        log = wal_dir.display(),
        timeline = plan.timeline,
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
    let standby = data.join("standby.signal");
    match std::fs::remove_file(&standby) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(BackupError::file("remove", standby)(error)),
        _ => Ok(()),
    }
}

/// Runs the temporary server until recovery has finished and the new passwords are set, then stops it cleanly. Also
/// returns whether data checksums are enabled.
async fn recover(data: &Path, options: &RestoreOptions) -> Result<(RestoredDatabase, bool), BackupError> {
    let log_path = options.work.join("recovery.log");
    let output = std::fs::File::create(&log_path).map_err(BackupError::file("create", &log_path))?;
    // A server that was killed leaves this file, and its process ID may be in use again.
    let socket_lock = options.socket_dir.join(format!(".s.PGSQL.{PORT}.lock"));
    if let Err(error) = std::fs::remove_file(&socket_lock)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        return Err(BackupError::file("remove", socket_lock)(error));
    }
    let mut command = options.programs.command("postgres", &options.work);
    command.arg("-D").arg(data).stdout(Stdio::null()).stderr(output);
    let mut server = command.spawn().map_err(|error| BackupError::Program {
        program: "postgres",
        output: error.to_string(),
    })?;
    let recovery = async {
        let client = wait_recovered(&mut server, options, &log_path).await?;
        adopt_database(&client, data, options).await
    };
    let outcome = tokio::time::timeout(RECOVERY_TIMEOUT, recovery)
        .await
        .unwrap_or(Err(BackupError::Timeout("the recovery")));
    stop(&mut server).await?;
    let restored = outcome?;
    let mut command = options.programs.command("pg_controldata", &options.work);
    command.arg(data);
    let control = run("pg_controldata", command, PROBE_TIMEOUT).await?;
    let has_checksums = control_value(&control, "Data page checksum version") != Some("0");
    match control_value(&control, "Database cluster state") {
        Some("shut down") => Ok((restored, has_checksums)),
        state => Err(BackupError::Damaged {
            what: "the restored database".into(),
            reason: format!("it was left {}", state.unwrap_or("in an unknown state")),
        }),
    }
}

async fn stop(server: &mut Child) -> Result<(), BackupError> {
    let Some(pid) = server.id().and_then(|pid| i32::try_from(pid).ok()) else {
        return Ok(());
    };
    // The server may already have exited.
    let _ignored = kill(Pid::from_raw(pid), Signal::SIGINT);
    match tokio::time::timeout(STOP_TIMEOUT, server.wait()).await {
        Ok(_) => Ok(()),
        Err(_) => Err(BackupError::Timeout("stopping the restored database")),
    }
}

/// Waits until the server accepts a connection, which it does only after recovery has finished.
async fn wait_recovered(server: &mut Child, options: &RestoreOptions, log_path: &Path) -> Result<Client, BackupError> {
    loop {
        if let Ok(Some(status)) = server.try_wait() {
            let output = tail(&std::fs::read(log_path).unwrap_or_default());
            return Err(if output.contains("before configured recovery target was reached") {
                BackupError::TargetNotReached(format!(
                    "the archive has no commit after {}, so recovery cannot confirm that it is complete up to that \
                     point. Omit --to-time and --to-lsn to restore everything that is archived. PostgreSQL \
                     reported: {output}",
                    options.target
                ))
            } else {
                BackupError::Program {
                    program: "postgres",
                    output: format!("{status}: {output}"),
                }
            });
        }
        if let Ok(client) = connect(options).await {
            return Ok(client);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn connect(options: &RestoreOptions) -> Result<Client, BackupError> {
    let mut config = tokio_postgres::Config::new();
    config
        .host_path(&options.socket_dir)
        .port(PORT)
        .user(conclave_postgres::SUPERUSER)
        .dbname("postgres")
        .connect_timeout(PROBE_TIMEOUT);
    let (client, connection) = config.connect(NoTls).await.map_err(BackupError::query("connect"))?;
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
    let (timeline, reached, last): (i32, &str, Option<i64>) = (row.get(0), row.get(1), row.get(2));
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
        let (role, password) = (role.replace('"', "\"\""), password.replace('\'', "''"));
        let sql = format!("ALTER ROLE \"{role}\" PASSWORD '{password}'");
        let altering = client.batch_execute(&sql).await;
        altering.map_err(BackupError::query("set the passwords of the restored database"))?;
    }
    let slots = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_type = 'physical'";
    let dropping = client.batch_execute(slots).await;
    dropping.map_err(BackupError::query("drop the slots of the old cluster"))?;
    Ok(restored)
}
