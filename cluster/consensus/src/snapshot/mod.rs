//! Snapshots: files that contain the state as of one log ID.
//!
//! The directory holds one current snapshot. A new snapshot, whether built locally or received from the leader, is
//! written to a temporary file, synced and renamed into place, so a complete snapshot always exists. A transfer of the
//! old snapshot continues, because it holds the file open.

mod format;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::{ClusterState, codec};
use conclave_wal::{Disk, DiskFile};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::encoding::{pack, unpack};
use crate::types::{Group, LogId, SnapshotMeta};
use format::{BlockReader, BlockWriter};

pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<Group, SnapshotFile>;

const CURRENT_FILE: &str = "snapshot";
/// Suffix of temporary files. Files left by a crash are removed at startup.
const TEMP_SUFFIX: &str = ".part";
/// Delay between blocks while building a snapshot. Building competes for CPU and disk with proposals, which are
/// latency-sensitive, whereas a snapshot is not.
const BLOCK_DELAY: Duration = Duration::from_millis(2);

/// An open snapshot file, either current or not yet installed.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotFile {
    file: Arc<dyn DiskFile>,
    bytes: u64,
    /// Path of the temporary file, until the snapshot becomes the current one.
    temp_path: Option<PathBuf>,
    /// The decoded state, if the file has already been read.
    state: Option<ClusterState>,
}

impl SnapshotFile {
    /// Returns the file's length in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads a chunk of the file. The chunk is empty at the end of the file.
    pub(crate) fn chunk(&self, offset: u64, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut chunk = vec![0; bytes_max];
        let read = self.file.read_at(offset, &mut chunk)?;
        chunk.truncate(read);
        Ok(chunk)
    }

    /// Reads and verifies the entire file.
    fn read(&self) -> io::Result<(SnapshotMeta, ClusterState)> {
        read(&*self.file)
    }
}

/// Reads and verifies an entire file, and returns its metadata and state.
pub(crate) fn read<D: DeserializeOwned>(file: &dyn DiskFile) -> io::Result<(D, ClusterState)> {
    let (mut reader, description) = BlockReader::open(file)?;
    let metadata = unpack(&description)?;
    let state = codec::decode_state(&mut reader)?;
    reader.finish()?;
    Ok((metadata, state))
}

/// Manages the snapshot directory. Clones share the same directory.
#[derive(Clone)]
pub(crate) struct SnapshotStore {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    inner: Arc<Mutex<Inner>>,
    /// Whether building a snapshot pauses between blocks.
    throttled: bool,
}

#[derive(Default)]
struct Inner {
    current: Option<Snapshot>,
    temp_file_count: u64,
}

impl SnapshotStore {
    /// Opens the directory and reads the current snapshot. Like the other methods of this type, it blocks.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        throttled: bool,
    ) -> io::Result<(Self, Option<(SnapshotMeta, ClusterState)>)> {
        disk.create_dir(dir)?;
        for name in disk.list(dir)? {
            if name.ends_with(TEMP_SUFFIX) {
                disk.remove(&dir.join(name))?;
            }
        }
        let store = Self {
            disk,
            dir: dir.to_owned(),
            inner: Arc::default(),
            throttled,
        };
        let file = match store.disk.open(&dir.join(CURRENT_FILE)) {
            Ok(file) => Arc::<dyn DiskFile>::from(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((store, None)),
            Err(error) => return Err(error),
        };
        let snapshot = SnapshotFile {
            bytes: file.len()?,
            file,
            temp_path: None,
            state: None,
        };
        let (meta, state) = snapshot.read()?;
        store.lock().current = Some(Snapshot {
            meta: meta.clone(),
            snapshot,
        });
        Ok((store, Some((meta, state))))
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Returns the current snapshot. This method does no I/O.
    pub(crate) fn current(&self) -> Option<Snapshot> {
        self.lock().current.clone()
    }

    fn create_temp_file(&self) -> io::Result<(PathBuf, Arc<dyn DiskFile>)> {
        let number = {
            let mut inner = self.lock();
            inner.temp_file_count += 1;
            inner.temp_file_count
        };
        let path = self.dir.join(format!("{number}{TEMP_SUFFIX}"));
        let file = self.disk.create(&path)?;
        Ok((path, file.into()))
    }

    /// Writes `state` to a file and makes it the current snapshot, unless a newer one has become current in the
    /// meantime.
    pub(crate) fn build(&self, meta: &SnapshotMeta, state: &ClusterState) -> io::Result<Snapshot> {
        let mut temp_file = self.write(meta, state)?;
        let snapshot = Snapshot {
            meta: meta.clone(),
            snapshot: SnapshotFile {
                file: Arc::clone(&temp_file.file),
                bytes: temp_file.bytes,
                temp_path: temp_file.path.take(),
                state: None,
            },
        };
        self.make_current(snapshot)
    }

    /// Writes `state` to a temporary file next to the current snapshot. The caller either makes it current or sends it
    /// as a backup.
    pub(crate) fn write(&self, metadata: &impl Serialize, state: &ClusterState) -> io::Result<TempSnapshot> {
        let mut temp_file = self.new_temp_snapshot()?;
        let mut pause = || {
            if self.throttled {
                std::thread::sleep(BLOCK_DELAY);
            }
        };
        let mut writer = BlockWriter::new(&*temp_file.file, &pack(metadata)?, &mut pause)?;
        codec::encode_state(state, &mut writer)?;
        temp_file.bytes = writer.finish()?;
        Ok(temp_file)
    }

    /// Makes `snapshot` the current one. If the current one is newer, the file of `snapshot` is deleted instead, but
    /// its open handle stays readable.
    fn make_current(&self, mut snapshot: Snapshot) -> io::Result<Snapshot> {
        // The lock is held across the rename, so that an older snapshot cannot overwrite a newer one.
        let mut inner = self.lock();
        let Some(temp_path) = snapshot.snapshot.temp_path.take() else {
            return Ok(snapshot);
        };
        snapshot.snapshot.state = None;
        let newest: Option<LogId> = inner.current.as_ref().and_then(|current| current.meta.last_log_id);
        if newest > snapshot.meta.last_log_id {
            self.disk.remove(&temp_path)?;
            return Ok(snapshot);
        }
        self.disk.rename(&temp_path, &self.dir.join(CURRENT_FILE))?;
        self.disk.sync_dir(&self.dir)?;
        inner.current = Some(snapshot.clone());
        Ok(snapshot)
    }

    /// Creates a temporary file for a new snapshot.
    pub(crate) fn new_temp_snapshot(&self) -> io::Result<TempSnapshot> {
        let (path, file) = self.create_temp_file()?;
        Ok(TempSnapshot {
            store: self.clone(),
            path: Some(path),
            file,
            bytes: 0,
        })
    }

    /// Makes a received snapshot the current one and returns its state.
    pub(crate) fn install(&self, meta: &SnapshotMeta, mut snapshot: SnapshotFile) -> io::Result<ClusterState> {
        let state = match snapshot.state.take() {
            Some(state) => state,
            None => snapshot.read()?.1,
        };
        if snapshot.temp_path.is_none() {
            // The file is another store's current snapshot, so it must be copied rather than renamed.
            snapshot = self.copy(&snapshot)?;
        }
        self.make_current(Snapshot {
            meta: meta.clone(),
            snapshot,
        })?;
        Ok(state)
    }

    fn copy(&self, snapshot: &SnapshotFile) -> io::Result<SnapshotFile> {
        let mut temp_file = self.new_temp_snapshot()?;
        loop {
            let chunk = snapshot.chunk(temp_file.bytes, format::BLOCK_BYTES)?;
            if chunk.is_empty() {
                return temp_file.finish().map(|(_, file)| file);
            }
            temp_file.write(&chunk)?;
        }
    }
}

/// A temporary snapshot file that is being received, built or sent as a backup. Dropping it deletes the file.
pub(crate) struct TempSnapshot {
    store: SnapshotStore,
    path: Option<PathBuf>,
    file: Arc<dyn DiskFile>,
    bytes: u64,
}

impl TempSnapshot {
    /// Appends a chunk to the file.
    pub(crate) fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.file.write_at(self.bytes, chunk)?;
        self.bytes += chunk.len() as u64;
        Ok(())
    }

    /// Reads a chunk of the data written so far. The chunk is empty at the end of the file.
    pub(crate) fn chunk(&self, offset: u64, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut chunk = vec![0; bytes_max];
        let read = self.file.read_at(offset, &mut chunk)?;
        chunk.truncate(read);
        Ok(chunk)
    }

    /// Returns the number of bytes written so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Syncs the file, then reads and verifies all of it.
    pub(crate) fn finish(mut self) -> io::Result<(SnapshotMeta, SnapshotFile)> {
        self.file.sync()?;
        let mut snapshot = SnapshotFile {
            file: Arc::clone(&self.file),
            bytes: self.bytes,
            temp_path: None,
            state: None,
        };
        let (meta, state) = snapshot.read()?;
        snapshot.state = Some(state);
        snapshot.temp_path = self.path.take();
        Ok((meta, snapshot))
    }
}

impl Drop for TempSnapshot {
    fn drop(&mut self) {
        if let Some(path) = self.path.take()
            && let Err(error) = self.store.disk.remove(&path)
        {
            tracing::debug!(%error, "failed to remove an unfinished snapshot; the next start will remove it");
        }
    }
}
