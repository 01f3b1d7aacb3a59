//! The `Snapshots` handle, which is the public API of this crate.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use conclave_consensus::SharedStateLog;
use conclave_filesync::{FileReader, FileSync, FileSyncError};
use conclave_model::SnapshotId;
use conclave_runtime::{Tasks, compute};
use conclave_secrets::Secrets;
use conclave_store::{NewSnapshot, NewSnapshotJob, Store, WritableCluster, request_transaction};
use conclave_types::ExecutionId;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use uuid::Uuid;

use crate::{SnapshotError, archive, paths};

/// Maximum time to wait for an archive that has not been replicated to this node yet.
const FILE_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Configuration and dependencies of the snapshot service.
pub struct SnapshotOptions {
    /// This manager's name.
    pub node_name: String,
    pub store: Store,
    /// The replicated resource files.
    pub files: FileSync,
    /// The same files, together with the directories of deployments.
    pub tree: conclave_workdirs::ResourceTree,
    /// The secrets service, which checks whether restored secrets can be decrypted.
    pub secrets: Secrets,
    /// The cluster state, which has the cluster's ID and its hold.
    pub state_log: SharedStateLog,
    /// The directory in which archives are built and unpacked.
    pub work_dir: PathBuf,
    /// Names of the live managers, including this one.
    pub live: watch::Receiver<Vec<String>>,
}

/// The optional contents of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotContents {
    /// Whether to include execution logs.
    pub logs: bool,
    /// Whether to include events.
    pub events: bool,
}

impl SnapshotContents {
    pub(crate) fn from_parameters(parameters: &Value) -> Self {
        let is_included = |name: &str| parameters[name].as_bool().unwrap_or(true);
        Self {
            logs: is_included("include_logs"),
            events: is_included("include_events"),
        }
    }

    /// Returns the event types that the snapshot excludes.
    pub(crate) fn excluded_event_types(self) -> Vec<&'static str> {
        let types = [("cloudify_log", self.logs), ("cloudify_event", self.events)];
        let excluded = types.into_iter().filter(|(_, is_included)| !is_included);
        excluded.map(|(name, _)| name).collect()
    }
}

/// This node's snapshot service. Cheap to clone.
#[derive(Clone)]
pub struct Snapshots {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) node_name: String,
    pub(crate) store: Store,
    pub(crate) files: FileSync,
    pub(crate) tree: conclave_workdirs::ResourceTree,
    pub(crate) secrets: Secrets,
    pub(crate) state_log: SharedStateLog,
    pub(crate) work_dir: PathBuf,
    pub(crate) live: watch::Receiver<Vec<String>>,
    /// Wakes the worker when a job has been created.
    pub(crate) job_created: Notify,
}

impl Snapshots {
    /// Starts the worker that polls for snapshots to create or restore.
    pub fn start(options: SnapshotOptions, tasks: &Tasks) -> Self {
        let snapshots = Self {
            inner: Arc::new(Inner {
                node_name: options.node_name,
                store: options.store,
                files: options.files,
                tree: options.tree,
                secrets: options.secrets,
                state_log: options.state_log,
                work_dir: options.work_dir,
                live: options.live,
                job_created: Notify::new(),
            }),
        };
        snapshots.inner.start_worker(tasks);
        snapshots
    }

    /// Queues the creation of a snapshot and returns the ID of its execution. `creator` is the user's row ID.
    ///
    /// # Errors
    /// Fails if the snapshot ID is already in use.
    pub async fn create(&self, new: &NewSnapshot, contents: SnapshotContents) -> Result<ExecutionId, SnapshotError> {
        let parameters =
            json!({"snapshot_id": new.id, "include_logs": contents.logs, "include_events": contents.events});
        let job = new_job(new.tenant.user_id(), parameters);
        self.inner.store.snapshot_create(new, Some(&job)).await?;
        self.wake_worker_after_commit().await;
        Ok(job.execution)
    }

    /// Stores an uploaded archive as a snapshot. The caller must be in a request's transaction, whose rollback frees
    /// the ID if the upload fails.
    ///
    /// # Errors
    /// Fails if the snapshot ID is already in use or the file is not a snapshot.
    pub async fn upload(&self, new: &NewSnapshot, zip_path: &Path) -> Result<(), SnapshotError> {
        let open = || std::fs::File::open(zip_path).map_err(SnapshotError::system("read", zip_path));
        let to_check = open()?;
        let archive = open()?;
        compute(move || archive::verify(to_check)).await??;
        let Inner { store, files, .. } = &*self.inner;
        // The uncommitted row makes a concurrent upload wait, so that it cannot replace the archive.
        store.snapshot_create(new, None).await?;
        let path = paths::archive_path(&new.id);
        let expected = paths::expect_current_version(files, &path);
        files.put_file(&path, archive, 0o600, None, expected).await?;
        Ok(store.snapshot_upload_finish(new).await?)
    }

    /// Returns the path of a snapshot's archive in the replicated files.
    pub fn archive_path(id: &str) -> String {
        paths::archive_path(id)
    }

    /// Returns the directory that contains a snapshot's archive.
    pub fn directory(id: &str) -> String {
        paths::snapshot_dir(id)
    }

    /// Opens the archive of a snapshot.
    ///
    /// # Errors
    /// Fails if the archive does not exist.
    pub async fn open(&self, id: &str) -> Result<FileReader, SnapshotError> {
        let files = &self.inner.files;
        let path = paths::archive_path(id);
        match files.open(&path).await {
            // Another node may have just written the archive, so this node catches up and retries.
            Err(FileSyncError::NotFound(_)) => files.barrier(FILE_SYNC_TIMEOUT).await?,
            result => return Ok(result?),
        }
        Ok(files.open(&path).await?)
    }

    /// Queues the restore of a snapshot and returns the ID of its execution. `creator` is the user's row ID.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be restored now. The error gives the reason.
    pub async fn restore(
        &self,
        cluster: &WritableCluster,
        id: &SnapshotId,
        force: bool,
    ) -> Result<ExecutionId, SnapshotError> {
        let job = new_job(cluster.user_id(), json!({"snapshot_id": id, "force": force}));
        self.inner.store.snapshot_restore(cluster, id, force, &job).await?;
        self.wake_worker_after_commit().await;
        Ok(job.execution)
    }

    async fn wake_worker_after_commit(&self) {
        let inner = Arc::clone(&self.inner);
        request_transaction::after_commit(async move { inner.job_created.notify_one() }).await;
    }
}

fn new_job(creator: i32, parameters: Value) -> NewSnapshotJob {
    NewSnapshotJob {
        execution: ExecutionId(Uuid::now_v7()),
        creator,
        parameters,
    }
}
