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
pub use operation::{Inherited, Owner};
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
    pub node_name: String,
    /// The file store.
    pub files: FileSync,
    /// The database, which is used to check whether a deployment still exists.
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
    /// Returns an error if the state directory cannot be created.
    pub fn start(options: WorkdirsOptions, tasks: &Tasks) -> std::io::Result<Self> {
        state_dir::initialize(&options.directories)?;
        let workdirs = Self {
            shared: Arc::new(options),
            deployments: Arc::default(),
            blueprints: Arc::default(),
        };
        let (maintained, shutdown) = (workdirs.clone(), tasks.shutdown());
        tasks.spawn_critical("working directory maintenance", async move {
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
        // The synchronization at the end of the operation reports a persistent failure to the user.
        if let Err(error) = open.sync_resources().await {
            tracing::info!(tenant, deployment, %error, "failed to synchronize a resource directory on demand");
        }
    }
}

impl WorkdirsOptions {
    fn working_copy(
        &self,
        area: Area,
        name: &DirectoryName,
        root: FilePath,
        fence: Option<FilePath>,
    ) -> Result<WorkingCopy, FileSyncError> {
        let account = self.directories.accounts().get(name.tenant());
        let account = account.map_err(io_error("create", &self.directories.path(area, name)))?;
        let options = WorkingCopyOptions {
            directory: self.directories.path(area, name),
            state_dir: StateDir::of(&self.directories, area, name).path().to_owned(),
            root,
            fence,
            owner: account.ids(),
            is_excluded: exclusion(area),
            node: self.node_name.clone(),
        };
        Ok(WorkingCopy::new(&self.files, options))
    }
}

/// Returns whether a deployment's directories on this node may have changes that are not replicated. It blocks.
pub fn has_unreplicated_changes(directories: &Directories, tenant: &str, deployment: &str) -> bool {
    let name = DirectoryName::new(tenant, deployment);
    [Area::Work, Area::Resources].into_iter().any(|area| {
        let state = StateDir::of(directories, area, &name);
        conclave_filesync::has_local_changes(&directories.path(area, &name), state.path(), exclusion(area))
    })
}

fn exclusion(area: Area) -> fn(&[u8]) -> bool {
    match area {
        Area::Work => conclave_operations::is_node_local,
        Area::Resources | Area::Blueprints => |_| false,
    }
}

fn parse_path(path: String) -> Result<FilePath, FileSyncError> {
    FilePath::new(&path).map_err(|fault| FileSyncError::Path { path, fault })
}

fn io_error(action: &'static str, path: &std::path::Path) -> impl FnOnce(std::io::Error) -> FileSyncError + use<> {
    let path = path.to_owned();
    move |source| FileSyncError::System {
        what: action,
        path,
        source,
    }
}

/// Runs `work` on a blocking thread. It completes even if the caller is dropped, so a commit is never left unrecorded.
async fn blocking<T, E>(work: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, E>
where
    T: Send + 'static,
    E: From<FileSyncError> + Send + 'static,
{
    let finished = tokio::task::spawn_blocking(work).await;
    finished.unwrap_or_else(|_panicked| Err(FileSyncError::Interrupted.into()))
}
