//! Replicates the directories of deployments through the file store (docs/working-directories.md).
//!
//! Each node has local copies of the directories that its operations have used. [`Workdirs::run`] brings the copies up
//! to date before an operation, and commits their changes during and after it.
//!
//! Invariants:
//! * An operation starts with every change that an earlier operation has committed, on any node.
//! * An operation reports its result only after its changes are on a majority of the nodes.
//! * A node cannot commit changes for an operation that another node has taken over.

mod blueprint;
mod deployment;
mod maintenance;
mod operation;
mod registry;
mod state_dir;

use std::sync::Arc;

use conclave_filesync::{FilePath, FileSync, FileSyncError, Quota, WorkingCopy, WorkingCopyOptions};
use conclave_operations::{Area, Directories, DirectoryName};
use conclave_runtime::Tasks;
use conclave_store::Store;

use blueprint::Blueprint;
pub use conclave_filesync::Writer;
use deployment::Deployment;
pub use operation::Owner;
use registry::Registry;
use state_dir::StateDir;

/// The area of the file store that holds working directories. The file server does not show it.
pub const AREA: &str = "workdirs";

/// Returns the path in the file store of a deployment's working directory and fence. The number keeps a deployment from
/// inheriting the files of a deleted one with the same ID.
pub fn stored_path(tenant: &str, deployment: &str, number: i64) -> String {
    format!("{AREA}/{tenant}/{deployment}/{number}")
}

/// The settings of [`Workdirs`].
pub struct WorkdirsOptions {
    /// The name of this node.
    pub me: String,
    /// The file store.
    pub files: FileSync,
    /// The database, which tells whether a deployment still exists.
    pub store: Store,
    /// The local directories.
    pub directories: Arc<Directories>,
    /// The limit for each directory of a deployment.
    pub quota: Quota,
}

/// The replicated directories of this node. Clones share their state.
#[derive(Clone)]
pub struct Workdirs {
    shared: Arc<WorkdirsOptions>,
    deployments: Arc<Registry<DirectoryName, Deployment>>,
    blueprints: Arc<Registry<DirectoryName, Blueprint>>,
}

impl Workdirs {
    /// Starts the task that adopts the directories of earlier releases and removes those of deleted deployments.
    ///
    /// # Errors
    /// When the state directory cannot be created.
    pub fn start(options: WorkdirsOptions, tasks: &Tasks) -> std::io::Result<Self> {
        state_dir::initialize(&options.directories)?;
        let workdirs = Self {
            shared: Arc::new(options),
            deployments: Arc::default(),
            blueprints: Arc::default(),
        };
        let (maintained, shutdown) = (workdirs.clone(), tasks.shutdown());
        tasks.spawn("working directory maintenance", async move {
            shutdown.run_until(maintained.maintain()).await;
        });
        Ok(workdirs)
    }

    /// Synchronizes a deployment's resource directory now, if one of its operations is running on this node. The
    /// operation then finds its own writes through the file server, and its uploads on disk.
    pub async fn sync_resources(&self, tenant: &str, deployment: &str) {
        let Some(open) = self.deployments.get(&DirectoryName::new(tenant, deployment)) else {
            return;
        };
        // The synchronization at the end of the operation reports a lasting failure to the user.
        if let Err(error) = open.sync_resources().await {
            tracing::info!(tenant, deployment, %error, "failed to synchronize a resource directory on demand");
        }
    }
}

impl WorkdirsOptions {
    fn working_copy(&self, area: Area, name: &DirectoryName, root: FilePath, fence: Option<FilePath>) -> WorkingCopy {
        let options = WorkingCopyOptions {
            directory: self.directories.path(area, name),
            state_dir: StateDir::of(&self.directories, area, name).path().to_owned(),
            root,
            fence,
            owner: self.directories.account().ids(),
            is_excluded: match area {
                Area::Work => conclave_operations::is_node_local,
                Area::Resources | Area::Blueprints => |_| false,
            },
            node: self.me.clone(),
        };
        WorkingCopy::new(&self.files, options)
    }
}

fn parse_path(path: String) -> Result<FilePath, FileSyncError> {
    FilePath::new(&path).map_err(|fault| FileSyncError::Path { path, fault })
}

fn io_error(what: &'static str, path: &std::path::Path) -> impl FnOnce(std::io::Error) -> FileSyncError + use<> {
    let path = path.to_owned();
    move |source| FileSyncError::System { what, path, source }
}

/// Runs `work` on a blocking thread. It completes even if the caller is dropped, so a commit is never left unrecorded.
async fn blocking<T, E>(work: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, E>
where
    T: Send + 'static,
    E: From<FileSyncError> + Send + 'static,
{
    let finished = tokio::task::spawn_blocking(work).await;
    finished.unwrap_or_else(|_panicked| Err(FileSyncError::CutOff.into()))
}
