//! Lets a worker commit while a hung manager holds the lock of a checkout.
//!
//! The manager may continue at any time, so the worker cannot change the checkout's state. It commits from a copy of
//! that state instead. The original is then older than the stored version, as after a power failure, which loses
//! nothing. The functions block.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use conclave_operations::{Area, Directories, DirectoryName};

use crate::quarantine::children;
use crate::state_dir::StateDir;

/// The subdirectory of a state directory that holds the copy.
pub(super) const COPY_DIR: &str = "takeover";
/// The file in the copy that identifies the state that it was made from.
const SOURCE_FILE: &str = "source";
/// The subdirectory that workers lock. A worker that has it knows that only a manager can hold the checkout's lock.
const TURN_DIR: &str = "worker-turn";

/// A worker's exclusive right to use a checkout, among the workers of its node.
pub(super) struct WorkerTurn {
    _lock: DirectoryLock,
    state_dirs: [PathBuf; 2],
}

struct DirectoryLock(File);

impl DirectoryLock {
    fn try_take(path: &Path) -> io::Result<Option<Self>> {
        std::fs::create_dir_all(path)?;
        let directory = File::open(path)?;
        match directory.try_lock() {
            Ok(()) => Ok(Some(Self(directory))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing the file is not enough while a forked child still has the descriptor.
        if let Err(error) = self.0.unlock() {
            tracing::warn!(%error, "failed to unlock a state directory");
        }
    }
}

impl WorkerTurn {
    pub(super) fn try_take(directories: &Directories, name: &DirectoryName) -> io::Result<Option<Self>> {
        let state_dir = |area| StateDir::of(directories, area, name).path().to_owned();
        let state_dirs = [Area::Work, Area::Resources].map(state_dir);
        let lock = DirectoryLock::try_take(&state_dirs[0].join(TURN_DIR))?;
        Ok(lock.map(|_lock| Self { _lock, state_dirs }))
    }

    /// Copies the state if a manager holds the checkout's lock, and returns whether one does.
    pub(super) fn copy_state_if_locked(&self) -> io::Result<bool> {
        if DirectoryLock::try_take(&self.state_dirs[0])?.is_some() {
            return Ok(false);
        }
        for state_dir in &self.state_dirs {
            copy_state(state_dir)?;
        }
        Ok(true)
    }
}

/// Keeps an earlier copy of the same state, because it includes the commits that were made from it.
#[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
fn copy_state(state_dir: &Path) -> io::Result<()> {
    let mut files = children(state_dir)?;
    files.retain(|path| path.is_file());
    files.sort();
    let mut source = String::new();
    for file in &files {
        let metadata = file.metadata()?;
        source += &format!("{} {}.{}\n", metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
    }
    let copy = state_dir.join(COPY_DIR);
    if std::fs::read_to_string(copy.join(SOURCE_FILE)).is_ok_and(|earlier| earlier == source) {
        return Ok(());
    }
    conclave_runtime::remove_tree(&copy)?;
    std::fs::create_dir_all(&copy)?;
    for file in &files {
        std::fs::copy(file, copy.join(file.file_name().unwrap_or_default()))?;
    }
    std::fs::write(copy.join(SOURCE_FILE), source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_is_copied_once_for_each_hang_of_the_manager() {
        let root = tempfile::tempdir().unwrap();
        let turn = WorkerTurn {
            _lock: DirectoryLock::try_take(root.path()).unwrap().unwrap(),
            state_dirs: ["work", "resources"].map(|name| root.path().join(name)),
        };
        assert!(!turn.copy_state_if_locked().unwrap());
        let state_dir = &turn.state_dirs[0];
        let copy = state_dir.join(COPY_DIR).join("baseline");
        let copied_baseline = || {
            assert!(turn.copy_state_if_locked().unwrap());
            std::fs::read_to_string(&copy).unwrap()
        };
        let _manager = DirectoryLock::try_take(state_dir).unwrap().unwrap();
        std::fs::write(state_dir.join("baseline"), "manager").unwrap();
        assert_eq!(copied_baseline(), "manager");
        std::fs::write(&copy, "worker").unwrap();
        assert_eq!(copied_baseline(), "worker");
        std::fs::write(state_dir.join("pending"), "the manager has continued").unwrap();
        assert_eq!(copied_baseline(), "manager");
    }
}
