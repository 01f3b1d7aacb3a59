//! The handle: what others ask of snapshots.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_filesync::{Expected, FileReader, FileSync, FileSyncError};
use conclave_runtime::{Tasks, compute};
use conclave_secrets::Secrets;
use conclave_store::{NewSnapshot, NewSnapshotJob, Own, Store, StoreError};
use conclave_types::ExecutionId;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use uuid::Uuid;

use crate::{SnapshotError, archive, place};

/// How long somebody waits for an archive that this node does not know yet.
const BEHIND: Duration = Duration::from_secs(10);

/// What snapshots need.
pub struct SnapshotOptions {
    /// This manager's name.
    pub me: String,
    /// The record.
    pub store: Store,
    /// The resource files.
    pub files: FileSync,
    /// Looks whether restored secrets can be opened.
    pub secrets: Secrets,
    /// Where archives are packed and unpacked.
    pub work_dir: PathBuf,
    /// Names of the managers that are alive, this one among them.
    pub live: watch::Receiver<Vec<String>>,
}

/// What a snapshot is to have besides what it always has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wishes {
    /// Lines of logs.
    pub logs: bool,
    /// Events.
    pub events: bool,
}

impl Wishes {
    pub(crate) fn stored(parameters: &Value) -> Self {
        let wanted = |name: &str| parameters[name].as_bool().unwrap_or(true);
        Self {
            logs: wanted("include_logs"),
            events: wanted("include_events"),
        }
    }

    /// The types of events that it does not have.
    pub(crate) fn left_out(self) -> Vec<&'static str> {
        let types = [("cloudify_log", self.logs), ("cloudify_event", self.events)];
        let out = types.into_iter().filter(|(_, wanted)| !wanted);
        out.map(|(name, _)| name).collect()
    }
}

/// Snapshots on this node. Cheap to clone.
#[derive(Clone)]
pub struct Snapshots {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) me: String,
    pub(crate) store: Store,
    pub(crate) files: FileSync,
    pub(crate) secrets: Secrets,
    pub(crate) work_dir: PathBuf,
    pub(crate) live: watch::Receiver<Vec<String>>,
    /// Something is to be done.
    pub(crate) news: Notify,
}

impl Snapshots {
    /// Starts looking for snapshots to make or restore.
    pub fn start(options: SnapshotOptions, tasks: &Tasks) -> Self {
        let snapshots = Self {
            inner: Arc::new(Inner {
                me: options.me,
                store: options.store,
                files: options.files,
                secrets: options.secrets,
                work_dir: options.work_dir,
                live: options.live,
                news: Notify::new(),
            }),
        };
        tasks.spawn("snapshots", Arc::clone(&snapshots.inner).work(tasks.shutdown()));
        snapshots
    }

    /// Orders a snapshot. The execution that makes it; `creator` is the user's row.
    ///
    /// # Errors
    /// When the id is taken.
    pub async fn create(&self, new: &NewSnapshot, creator: i32, wishes: Wishes) -> Result<ExecutionId, SnapshotError> {
        let parameters = json!({"snapshot_id": new.id, "include_logs": wishes.logs, "include_events": wishes.events});
        let job = order(creator, parameters);
        self.inner.store.snapshot_create(new, Some(&job)).await?;
        self.inner.news.notify_one();
        Ok(job.execution)
    }

    /// Takes an archive that lies in a file.
    ///
    /// # Errors
    /// When the id is taken, or the file is no snapshot.
    pub async fn take(&self, new: &NewSnapshot, packed: &Path) -> Result<(), SnapshotError> {
        let open = || std::fs::File::open(packed).map_err(SnapshotError::system("read", packed));
        let (looked_at, archive) = (open()?, open()?);
        let is_snapshot = compute(move || archive::open(looked_at).map(drop)).await;
        is_snapshot.map_err(|failed| SnapshotError::Archive(failed.to_string()))??;
        if self.inner.store.snapshot_exists(&new.id).await? {
            return Err(StoreError::Conflict(format!("Snapshot with id={} already exists", new.id)).into());
        }
        let path = place::archive(&new.id);
        let expected = place::present(&self.inner.files, &path);
        let version = self.inner.files.put_file(&path, archive, 0o600, None, expected).await?;
        let stored = self.inner.store.snapshot_create(new, None).await;
        if let Err(StoreError::Conflict(_)) = &stored {
            // Somebody was faster, who may have put another one there by now.
            let ours = Expected::Version(version);
            if let Err(error) = self.inner.files.remove_if(&path, ours).await {
                tracing::debug!(snapshot = new.id, %error, "failed to remove an unused snapshot archive");
            }
        }
        Ok(stored?)
    }

    /// Opens the archive of a snapshot.
    ///
    /// # Errors
    /// When there is none.
    pub async fn open(&self, id: &str) -> Result<FileReader, SnapshotError> {
        let (files, path) = (&self.inner.files, place::archive(id));
        match files.open(&path).await {
            // Another node has just put it there.
            Err(FileSyncError::NotFound(_)) => files.barrier(BEHIND).await?,
            found => return Ok(found?),
        }
        Ok(files.open(&path).await?)
    }

    /// Deletes a snapshot.
    ///
    /// # Errors
    /// While it is made or restored.
    pub async fn delete(&self, own: &Own) -> Result<(), SnapshotError> {
        self.inner.store.snapshot_delete(own).await?;
        if let Err(error) = self.inner.files.remove(place::folder(own.id())).await {
            // The next snapshot of this id takes its place.
            tracing::warn!(snapshot = own.id(), %error, "failed to remove the archive of a deleted snapshot");
        }
        Ok(())
    }

    /// Orders that a snapshot is restored: the execution that does it. `creator` is the user's row.
    ///
    /// # Errors
    /// When it cannot be restored now; says why.
    pub async fn restore(&self, id: &str, force: bool, creator: i32) -> Result<ExecutionId, SnapshotError> {
        let job = order(creator, json!({"snapshot_id": id, "force": force}));
        self.inner.store.snapshot_restore(id, force, &job).await?;
        self.inner.news.notify_one();
        Ok(job.execution)
    }
}

fn order(creator: i32, parameters: Value) -> NewSnapshotJob {
    NewSnapshotJob {
        execution: ExecutionId(Uuid::now_v7()),
        creator,
        parameters,
    }
}
