//! Stores trees in the cluster: roots and the object index in the database, and packs in the file store.
//!
//! The functions block unless they are `async`, and need a Tokio runtime.

mod archived;
mod check;
mod collection;
mod job;
mod manifest;
mod objects;
mod repository;
mod usage;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use conclave_filesync::{FilePath, FileSync, FileSyncError, parse_path, run_blocking};
use conclave_runtime::{Shutdown, Tasks, block_on};
use conclave_store::{DirectoryHead, Store, StoreError, Transient, retry_on_unavailable};
use conclave_trees::Tree;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};

use crate::{AREA, Result};
pub use archived::ArchivedDirectories;
pub(crate) use check::{damaged_roots, describe_damage};
pub(crate) use manifest::{ManifestChunks, manifest_copies, manifest_entries, manifest_roots};
pub(crate) use repository::StoredDirectories;
pub(crate) use usage::{DeploymentUsage, StoredUsage};

/// The top-level directory under which clients see resource directories.
pub(crate) const RESOURCES_AREA: &str = "deployments";
/// The names of the two directories in a deployment's tree.
pub(crate) const WORK: &str = "files";
pub(crate) const RESOURCES: &str = "resources";

/// Each of these threads may wait for another blocking thread, so they must leave most of the pool free.
const MAX_THREADS: usize = 64;

/// Identifies a deployment. The number keeps it from inheriting the files of a deleted one with the same ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeploymentKey {
    pub(crate) tenant: String,
    pub(crate) id: String,
    pub(crate) number: i64,
}

/// One of a deployment's two directories.
#[derive(Debug, Clone)]
pub(crate) struct Mount {
    /// The path under which clients see the directory. Version 0.3 stored it there in the manifest.
    pub(crate) public: FilePath,
    pub(crate) in_tree: FilePath,
}

impl DeploymentKey {
    pub(crate) fn new(tenant: &str, id: &str, number: i64) -> Self {
        Self {
            tenant: tenant.to_owned(),
            id: id.to_owned(),
            number,
        }
    }

    pub(crate) fn of(head: &DirectoryHead) -> Self {
        Self::new(&head.tenant, &head.id, head.deployment)
    }

    /// Returns the working directory and the resource directory.
    pub(crate) fn mounts(&self) -> Result<[Mount; 2]> {
        let Self { tenant, id, number } = self;
        let work = Mount {
            public: parse_path(format!("{AREA}/{tenant}/{id}/{number}/{WORK}"))?,
            in_tree: parse_path(WORK)?,
        };
        let resources = Mount {
            public: parse_path(format!("{RESOURCES_AREA}/{tenant}/{id}"))?,
            in_tree: parse_path(RESOURCES)?,
        };
        Ok([work, resources])
    }
}

/// This node's access to the stored trees. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Storage {
    pub(crate) store: Store,
    pub(crate) files: FileSync,
    pub(crate) node: Arc<str>,
    /// Whether this node's manifest has caught up with the cluster since the start.
    has_replayed_manifest: Arc<AtomicBool>,
    /// Notified when a reader finds that the manifest has a copy of a deployment's directories.
    pub(crate) import_requested: Arc<Notify>,
    verified_rows: Arc<check::VerifiedRows>,
    threads: Arc<Semaphore>,
    /// Interrupts background work.
    stop: Shutdown,
}

impl Storage {
    pub(crate) fn new(store: &Store, files: &FileSync, node: &str) -> Self {
        Self {
            store: store.clone(),
            files: files.clone(),
            node: node.into(),
            has_replayed_manifest: Arc::default(),
            import_requested: Arc::default(),
            verified_rows: Arc::default(),
            threads: Arc::new(Semaphore::new(MAX_THREADS)),
            stop: Shutdown::never(),
        }
    }

    /// Returns a handle whose work is interrupted when the tasks stop.
    pub(crate) fn until_shutdown(&self, tasks: &Tasks) -> Self {
        Self {
            stop: tasks.shutdown(),
            ..self.clone()
        }
    }

    /// Runs `work` on a blocking thread. It completes even if the caller is dropped.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let storage = self.clone();
        let permit = Arc::clone(&self.threads).acquire_owned().await;
        run_blocking(move || {
            let _permit = permit;
            work(&storage)
        })
        .await
    }

    pub(crate) fn wait<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let finished = block_on(&Handle::current(), self.stop.run_until(work))?;
        finished.unwrap_or(Err(FileSyncError::Interrupted))
    }

    /// Returns whether the database has the cluster's latest token. A deletion for a missing row needs this proof.
    pub(crate) fn is_database_current(&self) -> Result<bool> {
        self.wait(self.files.catch_up())?;
        self.query(|| self.store.proves_current())
    }

    /// Runs an idempotent database request, and retries it for the length of a failover.
    pub(crate) fn query<T, F>(&self, request: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, StoreError>>,
    {
        let deadline = std::time::Instant::now() + self.store.timeout();
        let attempt = || async {
            match request().await {
                Err(error) if std::time::Instant::now() < deadline => Err(error),
                last => Ok(last),
            }
        };
        self.wait(async { retry_on_unavailable(attempt).await.flatten().map_err(database_error) })
    }
}

pub(crate) fn database_error(error: StoreError) -> FileSyncError {
    match error.is_transient() {
        true => FileSyncError::Unavailable(error.to_string()),
        false => FileSyncError::Remote(error.to_string()),
    }
}

pub(crate) fn decode_tree(stored: &Value) -> Result<Tree> {
    Tree::deserialize(stored).map_err(|error| FileSyncError::Remote(format!("the root {stored} is invalid: {error}")))
}

/// Moves a path from below `from` to below `to`.
pub(crate) fn rebase(path: &FilePath, from: &FilePath, to: &FilePath) -> Result<FilePath> {
    let rebased = path.replace_prefix(from, to);
    rebased.ok_or_else(|| FileSyncError::Rejected(path.to_string(), "the path is too long"))
}
