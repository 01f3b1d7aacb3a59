//! A temporary directory for one backup or trial restore at a time.

use std::fs::{File, Permissions, TryLockError};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_runtime::account::Account;
use conclave_runtime::process::kill_all;

use crate::BackupError;

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// An empty directory that only PostgreSQL's account can access. It is locked until this value is dropped.
pub struct ScratchDirectory {
    path: PathBuf,
    _lock: File,
}

impl ScratchDirectory {
    /// Creates or empties the directory and locks it. Waits while another process holds the lock.
    #[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
    pub async fn lock(path: &Path, account: &Account) -> Result<Self, BackupError> {
        let lock = loop {
            match try_lock(path).map_err(BackupError::file("lock", path))? {
                Some(lock) => break lock,
                None => tokio::time::sleep(LOCK_POLL_INTERVAL).await,
            }
        };
        stop_orphans(path).await?;
        let empty = || {
            for entry in std::fs::read_dir(path)? {
                let entry = entry?;
                match entry.file_type()?.is_dir() {
                    true => std::fs::remove_dir_all(entry.path())?,
                    false => std::fs::remove_file(entry.path())?,
                }
            }
            std::fs::set_permissions(path, Permissions::from_mode(0o700))
        };
        empty().map_err(BackupError::file("empty", path))?;
        account.chown(path)?;
        let path = path.to_owned();
        Ok(Self { path, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Removes the directory.
    #[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
    pub fn remove(self) -> Result<(), BackupError> {
        std::fs::remove_dir_all(&self.path).map_err(BackupError::file("remove", &self.path))
    }
}

fn try_lock(path: &Path) -> std::io::Result<Option<File>> {
    std::fs::create_dir_all(path)?;
    let directory = File::open(path)?;
    match directory.try_lock() {
        // The previous user may have removed the directory since it was opened.
        Ok(()) => Ok((directory.metadata()?.nlink() > 0).then_some(directory)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Kills the PostgreSQL programs that a killed backup or restore left running in a directory.
pub(crate) async fn stop_orphans(directory: &Path) -> Result<(), BackupError> {
    let Ok(directory) = directory.canonicalize() else {
        return Ok(());
    };
    let killing = kill_all(|process| {
        let is_postgres = process
            .name()
            .is_some_and(|name| name == "postgres" || name.starts_with("pg_"));
        is_postgres
            && process
                .working_dir()
                .is_some_and(|working_dir| working_dir.starts_with(&directory))
    });
    killing.await.map_err(|error| BackupError::Other(error.to_string()))
}
