//! The private directory of one management worker, `workers/ID` in the data directory.
//!
//! ```text
//! socket    accepts the manager's connections
//! process   the worker's process ID and start time
//! watched   is rewritten while the manager waits for a worker that does not respond
//! *.result  results that no manager has stored yet
//! ```
//!
//! A worker locks its directory for as long as it runs.

use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use conclave_runtime::process::Process;

const ROOT: &str = "workers";
const PROCESS: &str = "process";

#[derive(Debug)]
pub(crate) struct WorkerDirectory {
    path: PathBuf,
    handle: File,
}

/// Returns the running management workers of a node.
pub fn worker_processes(data_dir: &Path) -> Vec<Process> {
    let directories = WorkerDirectory::list(data_dir).unwrap_or_default();
    directories.iter().filter_map(WorkerDirectory::process).collect()
}

/// Deletes the results that the exited workers of a stopped node have not delivered. A restore makes them invalid.
///
/// # Errors
/// Returns an error if a file system operation fails.
#[expect(clippy::disallowed_methods, reason = "a worker's spool is not a replica")]
pub fn discard_results(data_dir: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(data_dir.join(ROOT)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

impl WorkerDirectory {
    /// Creates a directory for this process, and locks it.
    pub(crate) fn create(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(ROOT).join(uuid::Uuid::now_v7().simple().to_string());
        DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        let directory = Self::open(path)?;
        directory.handle.lock()?;
        let process = Process::current().ok_or_else(|| io::Error::other("/proc is not mounted"))?;
        process.write_pid_file(&directory.path.join(PROCESS))?;
        Ok(directory)
    }

    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        let handle = File::open(&path)?;
        Ok(Self { path, handle })
    }

    /// Returns the directories of all workers of a node, including those that have exited.
    pub(crate) fn list(data_dir: &Path) -> io::Result<Vec<Self>> {
        let mut directories = Vec::new();
        let entries = match std::fs::read_dir(data_dir.join(ROOT)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(directories),
            entries => entries?,
        };
        for entry in entries {
            match Self::open(entry?.path()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                opened => directories.push(opened?),
            }
        }
        Ok(directories)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a path of the socket that fits into a socket address, however long the data directory's path is.
    pub(crate) fn socket(&self) -> PathBuf {
        format!("/proc/self/fd/{}/socket", self.handle.as_raw_fd()).into()
    }

    pub(crate) fn watch_file(&self) -> PathBuf {
        self.path.join("watched")
    }

    pub(crate) fn process(&self) -> Option<Process> {
        Process::read_pid_file(&self.path.join(PROCESS))
    }

    /// Locks the directory if its worker has exited, and returns whether it has.
    pub(crate) fn lock_if_abandoned(&self) -> io::Result<bool> {
        match self.handle.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}
