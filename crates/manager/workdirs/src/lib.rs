//! The directories of deployments (docs/applications/working-directories.md).
//!
//! Each version of a deployment's directories is one tree of `conclave-trees`, whose root is a row in the database
//! (`storage`). A node has local copies of the directories that its operations have recently used. [`Workdirs::run`]
//! brings them up to date before an operation, and commits their changes during and after it.
//!
//! Invariants:
//! * An operation starts with every change that an earlier operation has committed, on any node.
//! * An operation's result is recorded with its files or after them, never before.
//! * An operation can commit only while it has its lease.

mod blueprint;
mod cache;
mod checkout;
mod checkpoints;
mod conclusion;
mod deleted_tenants;
mod deployment;
mod failures;
mod jobs;
mod leases;
mod maintenance;
mod namespace;
mod old_directories;
mod operation;
mod owner_cache;
mod pacing;
mod quarantine;
mod registry;
mod remote;
mod repair;
mod salvage;
mod space;
mod state_dir;
mod storage;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::{Arc, Weak};

use conclave_filesync::{FileSync, Namespace, TreeCheck};
use conclave_operations::{Directories, DirectoryName};
use conclave_runtime::Tasks;
use conclave_status::Problem;
use conclave_status::details::SpaceUse;
use conclave_store::Store;
use conclave_trees::Result;
use tokio::sync::Notify;

use blueprint::Blueprint;
pub use conclave_trees::Quota;
pub use deleted_tenants::ReleaseTenant;
use deleted_tenants::TenantChecks;
use deployment::Deployment;
use failures::CommitFailures;
pub use jobs::is_tenant_error;
use leases::LeaseRenewal;
pub use leases::{Lease, RenewedLease};
pub use namespace::{DumpedDirectories, ResourceTree, SnapshotTrees};
pub use old_directories::{OldDirectories, UnstoredDirectory};
pub use operation::{Inherited, StoredAttempt};
pub use quarantine::quarantined_copies;
use registry::Registry;
pub use remote::{WorkerFiles, WorkerRequestError};
use repair::DirectoryCheck;
pub use salvage::Salvage;
pub use state_dir::{require_comparison, uncommitted_copies};
pub use storage::ArchivedDirectories;
use storage::Storage;

/// The top-level directory under which `conclave files` and snapshots show working directories. The file server does
/// not show it.
pub const AREA: &str = "workdirs";

/// The settings that a manager and its workers share.
#[derive(Debug, Clone)]
pub struct NodeSettings {
    /// The name of this node.
    pub name: String,
    pub data_dir: PathBuf,
    /// The limit for each directory of a deployment.
    pub quota: Quota,
}

/// The settings of [`Workdirs`].
pub struct WorkdirsOptions {
    pub node: NodeSettings,
    /// The file store, which holds the packs.
    pub files: FileSync,
    pub store: Store,
    /// The local directories.
    pub directories: Arc<Directories>,
    /// The size above which the least recently used local copies are deleted.
    pub cache_bytes: u64,
    /// The limit for a tenant's current files and history. The default is half of the file system.
    pub tenant_bytes: Option<u64>,
    pub release_tenant: ReleaseTenant,
}

/// The replicated directories of this node. Clones share their state.
#[derive(Clone)]
pub struct Workdirs {
    shared: Arc<WorkdirsOptions>,
    storage: Storage,
    tree: Arc<ResourceTree>,
    /// The file store has only a weak reference to this part of its check.
    _check: Arc<dyn TreeCheck>,
    deployments: Arc<Registry<DirectoryName, Deployment>>,
    blueprints: Arc<Registry<DirectoryName, Blueprint>>,
    leases: Arc<LeaseRenewal>,
    failures: Arc<CommitFailures>,
    tenant_checks: Arc<TenantChecks>,
    space_uses: Arc<parking_lot::Mutex<Vec<SpaceUse>>>,
    /// Notified when an operation has ended.
    used: Arc<Notify>,
}

impl Workdirs {
    /// Starts the tasks that renew leases and free disk space.
    ///
    /// # Errors
    /// Returns an error if the state directory cannot be created.
    pub fn start(options: WorkdirsOptions, tasks: &Tasks) -> std::io::Result<Self> {
        state_dir::initialize(&options.directories)?;
        let storage = Storage::new(&options.store, &options.files, &options.node.name);
        let tree = Arc::new(ResourceTree::new(storage.clone(), options.node.quota));
        options
            .files
            .serve_namespace(Arc::downgrade(&tree) as Weak<dyn Namespace>);
        let shared = Arc::new(options);
        let check: Arc<dyn TreeCheck> = Arc::new(DirectoryCheck {
            shared: Arc::clone(&shared),
            storage: storage.until_shutdown(tasks),
        });
        shared.files.copies().include_trees(Arc::downgrade(&check));
        let workdirs = Self {
            shared,
            _check: check,
            storage,
            tree,
            deployments: Arc::default(),
            blueprints: Arc::default(),
            leases: Arc::default(),
            failures: Arc::default(),
            tenant_checks: Arc::default(),
            space_uses: Arc::default(),
            used: Arc::default(),
        };
        workdirs.start_cleanup(tasks);
        workdirs.start_tenant_cleanup(tasks);
        workdirs.start_cache_eviction(tasks);
        workdirs.storage.start_collection(tasks);
        workdirs.leases.start(workdirs.shared.store.clone(), tasks);
        workdirs.start_space_budget(tasks);
        Ok(workdirs)
    }

    /// Returns the resource files together with the directories of all deployments.
    pub fn tree(&self) -> &ResourceTree {
        &self.tree
    }

    /// Describes the commits that wait on this node, or else the checkpoints that fail.
    pub fn commit_problem(&self) -> Option<Problem> {
        self.failures.problem()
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
