//! The records that wait on a node's disk for the database, one in each file. All functions block.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use conclave_runtime::durable::{self, Durability, FileOptions};
use conclave_store::{AuditRecord, KeyedAuditRecord};

/// The queue's directory in the data directory.
const QUEUE_DIR: &str = "audit";
/// The extensions of a record's files. The start of a command sorts before its result.
const START: &str = "begin";
const RESULT: &str = "end";
const LOCK: &str = "lock";

/// The queue of one node. Commands and the manager add to it, and only the manager removes from it.
#[derive(Debug, Clone)]
pub struct AuditQueue {
    data_dir: PathBuf,
    dir: PathBuf,
}

impl AuditQueue {
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        Self {
            data_dir: data_dir.to_owned(),
            dir: data_dir.join(QUEUE_DIR),
        }
    }

    /// Adds a final record durably.
    ///
    /// # Errors
    /// Fails if the data directory is missing or cannot be written.
    pub fn push(&self, keyed: &KeyedAuditRecord) -> io::Result<()> {
        self.create_dir()?;
        self.write(keyed, RESULT)
    }

    /// Records the start of a command. Unless the command finishes, its entry becomes an interrupted one when the
    /// process ends, also after a power cut.
    ///
    /// # Errors
    /// Fails like [`Self::push`].
    pub fn start_command(&self, mut keyed: KeyedAuditRecord) -> io::Result<RunningCommand> {
        self.create_dir()?;
        let mut options = OpenOptions::new();
        let lock_path = self.path(&keyed, LOCK);
        let lock = options.write(true).create_new(true).mode(0o644).open(lock_path)?;
        lock.lock()?;
        keyed.record.status = AuditRecord::STARTED;
        self.write(&keyed, START)?;
        keyed.record.status = AuditRecord::INTERRUPTED;
        self.write(&keyed, RESULT)?;
        Ok(RunningCommand {
            queue: self.clone(),
            keyed,
            _lock: lock,
        })
    }

    /// Returns the files that can be delivered, with the oldest first. It omits the results of running commands.
    pub(crate) fn ready_files(&self) -> io::Result<Vec<QueuedFile>> {
        let entries = match self.dir.read_dir() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut paths = Vec::new();
        for entry in entries {
            let path = entry?.path();
            let has_extension = |extension: &str| path.extension().is_some_and(|found| found == extension);
            if has_extension(START) || (has_extension(RESULT) && !is_locked(&path.with_extension(LOCK))?) {
                paths.push(path);
            }
        }
        paths.sort();
        Ok(paths.into_iter().map(QueuedFile).collect())
    }

    fn path(&self, keyed: &KeyedAuditRecord, extension: &str) -> PathBuf {
        let time = keyed.at.as_microsecond();
        self.dir.join(format!("{time}-{}.{extension}", keyed.key))
    }

    /// Returns the account of the manager, which must be able to deliver the records of a command that root ran.
    fn owner(&self) -> io::Result<(u32, u32)> {
        let data_dir = self.data_dir.metadata()?;
        Ok((data_dir.uid(), data_dir.gid()))
    }

    fn create_dir(&self) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
            created => created?,
        }
        let (user, group) = self.owner()?;
        if self.dir.metadata()?.uid() != user {
            std::os::unix::fs::lchown(&self.dir, Some(user), Some(group))?;
        }
        File::open(&self.data_dir)?.sync_all()
    }

    fn write(&self, keyed: &KeyedAuditRecord, extension: &str) -> io::Result<()> {
        // The directory keeps other accounts out, and this mode lets the manager read the files of root.
        let options = FileOptions::new(0o644, Durability::Synced);
        durable::write_with(&self.path(keyed, extension), &serde_json::to_vec(keyed)?, options)
    }
}

fn is_locked(path: &Path) -> io::Result<bool> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        opened => opened?,
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// A command whose start is recorded. The manager does not deliver its result while this value exists.
#[derive(Debug)]
pub struct RunningCommand {
    queue: AuditQueue,
    keyed: KeyedAuditRecord,
    _lock: File,
}

impl RunningCommand {
    /// Returns whether the manager has stored the command's start in the database.
    #[must_use]
    pub fn is_start_delivered(&self) -> bool {
        !self.queue.path(&self.keyed, START).exists()
    }

    /// Records the result as an HTTP status.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The command then appears as interrupted.
    pub fn finish(mut self, status: u16) -> io::Result<()> {
        self.keyed.record.status = status;
        self.queue.write(&self.keyed, RESULT)
    }
}

pub(crate) struct QueuedFile(PathBuf);

impl QueuedFile {
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// The inner error means that the file is damaged.
    pub(crate) fn read(&self) -> io::Result<serde_json::Result<KeyedAuditRecord>> {
        Ok(serde_json::from_slice(&std::fs::read(&self.0)?))
    }

    pub(crate) fn remove(self) -> io::Result<()> {
        if self.0.extension().is_some_and(|extension| extension == RESULT) {
            match std::fs::remove_file(self.0.with_extension(LOCK)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
        std::fs::remove_file(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use conclave_runtime::clock;

    use super::*;

    fn start(queue: &AuditQueue) -> RunningCommand {
        let record = AuditRecord::new("node1:root", "drain node", "cluster", Ipv4Addr::LOCALHOST.into());
        queue
            .start_command(KeyedAuditRecord::new(record, clock::now()))
            .unwrap()
    }

    fn deliver(queue: &AuditQueue) -> Vec<u16> {
        let mut statuses = Vec::new();
        for file in queue.ready_files().unwrap() {
            statuses.push(file.read().unwrap().unwrap().record.status);
            file.remove().unwrap();
        }
        statuses
    }

    #[test]
    fn result_of_a_command_is_delivered_only_after_its_end() {
        let data_dir = tempfile::tempdir().unwrap();
        let queue = AuditQueue::new(data_dir.path());
        assert!(deliver(&queue).is_empty());
        let command = start(&queue);
        assert!(!command.is_start_delivered());
        assert_eq!(deliver(&queue), [AuditRecord::STARTED]);
        assert!(command.is_start_delivered());
        command.finish(200).unwrap();
        assert_eq!(deliver(&queue), [200]);
        assert_eq!(queue.dir.read_dir().unwrap().count(), 0);
    }

    #[test]
    fn command_that_does_not_finish_is_recorded_as_interrupted() {
        let data_dir = tempfile::tempdir().unwrap();
        let queue = AuditQueue::new(data_dir.path());
        drop(start(&queue));
        assert_eq!(deliver(&queue), [AuditRecord::STARTED, AuditRecord::INTERRUPTED]);
    }
}
