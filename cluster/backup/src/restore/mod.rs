//! Point-in-time restore of a database into a separate directory. Live data is never touched: the caller moves the
//! result into place after it has been fully verified.
//!
//! PostgreSQL itself performs the recovery, in a temporary server that listens on a socket in a private directory.
//! Recovery ends on a new timeline whose ID is higher than any used before, so that WAL archived afterwards has unique
//! names.

mod server;
mod source;
mod wal_feed;

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use conclave_cluster_state::database::Lsn;
use conclave_postgres::{Launcher, run_program};
use conclave_runtime::account::Account;

use crate::create::STALL_TIMEOUT;
use crate::plan::Target;
use crate::{BackupError, pack};
pub use server::RecoveredServer;
pub use source::RestoreSource;

/// The space that a restore needs in addition to the database: a few WAL segments, and the server's temporary files.
const WORKING_BYTES: u64 = 128 << 20;

/// A step of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreProgress {
    /// The numbers are bytes of the base backup.
    Downloading { done: u64, total: u64 },
    /// The numbers are WAL segments. A restore to a time may stop before the last one.
    Replaying { done: usize, total: usize },
    /// The checksums of the restored pages are being checked.
    Checking,
    /// The numbers are bytes of files.
    Files { done: u64, total: u64 },
}

/// Receives the progress of a restore.
pub type ProgressFn = dyn Fn(RestoreProgress) + Send + Sync;

/// Options for a restore.
#[derive(Clone)]
pub struct RestoreOptions {
    /// The programs of the backup's PostgreSQL version.
    pub programs: Launcher,
    /// Dedicated working directory, which is emptied first.
    pub work: PathBuf,
    /// Directory for the temporary server's socket. Only the server's account may have access to it.
    pub socket_dir: PathBuf,
    /// Passwords of the superuser and the other roles in the cluster that will use the restored database.
    pub passwords: Vec<(String, String)>,
    /// An additional lower bound: the new timeline's ID is higher than this.
    pub above_timeline: u32,
    /// The space that must stay free for a node that is running on the same disk.
    pub reserved_bytes: u64,
    pub report: Arc<ProgressFn>,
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

/// Downloads a backup and replays its WAL. The server keeps running until [`RecoveredServer::finish`].
///
/// # Errors
/// Fails if anything is damaged or missing, the disk is too small, or recovery does not reach the target. The contents
/// of the working directory are then unusable.
#[tracing::instrument(
    name = "restore_database",
    skip_all,
    fields(backup = source.manifest.id.as_str(), restore_target = %source.target)
)]
pub async fn recover(source: &RestoreSource, options: &RestoreOptions) -> Result<RecoveredServer, BackupError> {
    match recover_to(source.target, source, options).await {
        // The health probes usually commit during an idle period, but not while commits are blocked.
        Err(BackupError::TargetNotReached(_)) if source.idle_since.is_some() => {
            recover_to(Target::Latest, source, options).await
        }
        outcome => outcome,
    }
}

async fn recover_to(
    target: Target,
    source: &RestoreSource,
    options: &RestoreOptions,
) -> Result<RecoveredServer, BackupError> {
    let work = &options.work;
    crate::scratch::stop_orphans(work).await?;
    clear(work)?;
    let data = work.join("data");
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&data);
    created.map_err(BackupError::file("create", &data))?;
    let needed = source.manifest.bytes + WORKING_BYTES + options.reserved_bytes;
    check_space(work, needed, "restoring the database")?;
    pack::download(&source.repository, &source.manifest, &data, &*options.report).await?;
    chown_recursive(&options.programs.account, work)?;
    let mut verify = options.programs.command("pg_verifybackup", work);
    verify.arg("--quiet").arg(&data);
    run_program("pg_verifybackup", verify, STALL_TIMEOUT).await?;
    RecoveredServer::start(target, source, options, data).await
}

fn chown_recursive(account: &Account, path: &Path) -> Result<(), BackupError> {
    account.chown(path)?;
    let is_dir = path.symlink_metadata().is_ok_and(|meta| meta.is_dir());
    if !is_dir {
        return Ok(());
    }
    for entry in std::fs::read_dir(path).map_err(BackupError::file("list", path))? {
        chown_recursive(account, &entry.map_err(BackupError::file("list", path))?.path())?;
    }
    Ok(())
}

/// Checks that the disk of a directory has enough free space.
///
/// # Errors
/// [`BackupError::NoSpace`] if it has not.
pub fn check_space(directory: &Path, needed: u64, purpose: &'static str) -> Result<(), BackupError> {
    let free = conclave_runtime::free_bytes(directory).map_err(BackupError::file("inspect", directory))?;
    if free >= needed {
        return Ok(());
    }
    Err(BackupError::NoSpace {
        path: directory.to_owned(),
        purpose,
        free,
        needed,
    })
}

/// Removes the leftovers of an earlier restore.
#[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
pub fn clear(work: &Path) -> Result<(), BackupError> {
    match std::fs::remove_dir_all(work) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(BackupError::file("remove", work)(error)),
        _ => Ok(()),
    }
}

fn remove_if_present(file: &Path) -> Result<(), BackupError> {
    match std::fs::remove_file(file) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(BackupError::file("remove", file)(error)),
        _ => Ok(()),
    }
}
