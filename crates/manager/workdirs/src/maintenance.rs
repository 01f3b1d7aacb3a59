//! Removes the local directories of deleted deployments and blueprints. A directory that has neither a row nor a
//! recorded deletion is quarantined.

use std::collections::{HashMap, HashSet};
use std::io;
use std::time::Duration;

use conclave_filesync::{FileSyncError, run_blocking};
use conclave_operations::{Area, Directories, DirectoryName};
use conclave_runtime::Tasks;
use conclave_runtime::job::{Round, RoundResult, Work};
use conclave_store::FileOwner;

use crate::jobs::{MIN_PAUSE, file_store_changed, is_tenant_error, maintenance_job};
use crate::owner_cache::OwnerCache;
use crate::state_dir::StateDir;
use crate::storage::{DeploymentKey, database_error};
use crate::{Workdirs, quarantine};

/// The longest pause between two passes, and the time for which an unused working copy stays in memory.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Lengthens the pause for each directory, so that passes take a small share of a node's time.
const PAUSE_PER_DIRECTORY: Duration = Duration::from_millis(10);

/// A deployment's working directory on this node.
struct LocalDirectory {
    name: DirectoryName,
    number: Option<i64>,
}

/// The directories on this node, and the deployments and blueprints in the database.
struct Inventory {
    deployments: Vec<LocalDirectory>,
    blueprints: Vec<DirectoryName>,
    recorded: Vec<FileOwner>,
}

/// Runs a pass at the start and after changes of the file store, which include the deletion of a deployment.
struct Cleanup {
    workdirs: Workdirs,
    owners: OwnerCache,
    /// The version of the file store at the start of the last pass.
    seen: u64,
    /// The number of directories in the last pass, or `None` if they could not be listed.
    directories: Option<u32>,
}

impl Work for Cleanup {
    async fn round(&mut self) -> RoundResult {
        let workdirs = &self.workdirs;
        self.seen = workdirs.shared.files.watch_status().borrow().seen;
        self.directories = None;
        let Some(inventory) = workdirs.inventory(&mut self.owners).await? else {
            return Ok(Round::NotDue);
        };
        self.directories = Some(u32::try_from(inventory.deployments.len()).unwrap_or(u32::MAX));
        let result = workdirs.run_pass(inventory).await;
        workdirs.deployments.evict(IDLE_TIMEOUT);
        workdirs.blueprints.evict(IDLE_TIMEOUT);
        result
    }

    async fn wake(&mut self) {
        tokio::time::sleep(MIN_PAUSE + PAUSE_PER_DIRECTORY * self.directories.unwrap_or(0)).await;
        file_store_changed(&self.workdirs.shared.files, self.seen).await;
    }

    /// Retries the listing without backoff, so that the copies are compared as soon as the database is available.
    fn next_delay(&self) -> Option<Duration> {
        self.directories.is_none().then_some(MIN_PAUSE)
    }
}

impl Workdirs {
    pub(crate) fn start_cleanup(&self, tasks: &Tasks) {
        let job = maintenance_job("directory cleanup").every(IDLE_TIMEOUT).quiet();
        let cleanup = Cleanup {
            workdirs: self.clone(),
            owners: OwnerCache::default(),
            seen: 0,
            directories: None,
        };
        tasks.spawn_job(job, cleanup);
    }

    /// Reads the database after the disk, so that every directory of an existing deployment is found there. Returns
    /// `None` unless the database is current.
    async fn inventory(&self, owners: &mut OwnerCache) -> Result<Option<Inventory>, FileSyncError> {
        let store = &self.shared.store;
        if store.is_distrusted() {
            return Ok(None);
        }
        let mut inventory = self.with_directories("list", list).await?;
        if !inventory.deployments.is_empty() || !inventory.blueprints.is_empty() {
            self.shared.files.catch_up().await?;
            let copies = inventory
                .deployments
                .iter()
                .filter(|local| local.number.is_some() || !local.name.is_system());
            let numbers: Option<HashSet<i64>> = copies.map(|local| local.number).collect();
            let recorded = match numbers {
                Some(numbers) => owners.owners(store, numbers).await,
                // The directories of early releases have only a name, which may be shortened.
                None => store.file_owners_list().await,
            };
            inventory.recorded = recorded.map_err(database_error)?;
            if !store.proves_current().await.map_err(database_error)? {
                return Ok(None);
            }
        }
        Ok(Some(inventory))
    }

    /// Attempts every comparison and removal, even if one of them fails.
    async fn run_pass(&self, inventory: Inventory) -> RoundResult {
        let mut outcome = Ok(Round::Done);
        let of_kind = |kind: &'static str| inventory.recorded.iter().filter(move |entry| entry.kind == kind);
        let deployments: HashMap<DirectoryName, &FileOwner> = of_kind("deployments")
            .map(|entry| (DirectoryName::new(&entry.tenant, &entry.id), entry))
            .collect();
        for local in inventory.deployments {
            let recorded = deployments.get(&local.name);
            let name = local.name.clone();
            let result = match recorded.filter(|entry| local.number.is_none_or(|number| number == entry.row_id)) {
                Some(deployment) => self.compare_after_acceptance(&name, deployment).await,
                // Hooks may use this directory for as long as its tenant exists.
                None if name.is_system() => Ok(()),
                None => self.remove_deployment(local).await,
            };
            if let Err(error) = result {
                let tenant = name.tenant();
                let deployment = name.id();
                tracing::warn!(
                    tenant,
                    deployment,
                    %error,
                    "failed to check or remove a working directory; retrying later"
                );
                if !is_tenant_error(&error) {
                    outcome = Err(error.into());
                }
            }
        }
        // The copy of a global blueprint is stored under the tenant that uses it, so only the ID is compared.
        let blueprints: Vec<DirectoryName> = of_kind("blueprints")
            .map(|entry| DirectoryName::new(&entry.tenant, &entry.id))
            .collect();
        let ids: HashSet<&str> = blueprints.iter().map(DirectoryName::id).collect();
        for name in inventory.blueprints {
            if !ids.contains(name.id())
                && let Err(error) = self.remove_blueprint(name).await
            {
                tracing::warn!(%error, "failed to remove the copy of a deleted blueprint; retrying later");
                outcome = Err(error.into());
            }
        }
        outcome
    }

    async fn compare_after_acceptance(&self, name: &DirectoryName, owner: &FileOwner) -> Result<(), FileSyncError> {
        let lineage = self.shared.store.lineage();
        if StateDir::of(&self.shared.directories, Area::Work, name).has_lineage(lineage) {
            return Ok(());
        }
        let key = DeploymentKey::new(&owner.tenant, &owner.id, owner.row_id);
        let compared = self.open_deployment(&key)?.compare_with_database().await;
        self.deployments.close(name, || ());
        compared
    }

    /// Removes all directories of deployments, hooks and blueprints under a deleted tenant's name.
    pub(crate) async fn remove_copies_of(&self, tenant: &str) -> Result<(), FileSyncError> {
        let inventory = self.with_directories("list", list).await?;
        for local in inventory.deployments {
            if local.name.tenant() == tenant {
                self.remove_deployment(local).await?;
            }
        }
        for name in inventory.blueprints {
            if name.tenant() == tenant {
                self.remove_blueprint(name).await?;
            }
        }
        Ok(())
    }

    /// Keeps a legacy directory that has files, because it is their only copy.
    async fn remove_deployment(&self, local: LocalDirectory) -> Result<(), FileSyncError> {
        let state = StateDir::of(&self.shared.directories, Area::Work, &local.name);
        let is_deleted =
            quarantine::has_recorded_deletion(&self.shared.store, &state, &local.name, local.number).await?;
        let workdirs = self.clone();
        run_blocking(move || {
            let directories = &workdirs.shared.directories;
            let name = &local.name;
            let path = directories.path(Area::Work, name);
            let remove = || {
                if state.is_legacy() && path.read_dir()?.next().is_some() {
                    return Ok(());
                }
                if !is_deleted && directories.number(name)? == local.number {
                    quarantine::move_in(directories, name)?;
                }
                if directories.remove_deployment(name, local.number)? {
                    StateDir::of(directories, Area::Work, name).remove()?;
                    StateDir::of(directories, Area::Resources, name).remove()?;
                }
                Ok(())
            };
            let removed = workdirs.deployments.close(name, remove);
            removed
                .unwrap_or(Ok(()))
                .map_err(FileSyncError::system("remove", &path))
        })
        .await
    }

    async fn remove_blueprint(&self, name: DirectoryName) -> Result<(), FileSyncError> {
        let workdirs = self.clone();
        run_blocking(move || {
            let directories = &workdirs.shared.directories;
            let remove = || {
                StateDir::of(directories, Area::Blueprints, &name).remove()?;
                directories.remove_blueprint(&name)
            };
            let removed = workdirs.blueprints.close(&name, remove);
            let path = directories.path(Area::Blueprints, &name);
            removed
                .unwrap_or(Ok(()))
                .map_err(FileSyncError::system("remove", &path))
        })
        .await
    }
}

fn list(directories: &Directories) -> io::Result<Inventory> {
    let local = |name: DirectoryName| {
        Ok(LocalDirectory {
            number: directories.number(&name)?,
            name,
        })
    };
    let names = directories.list(Area::Work)?;
    Ok(Inventory {
        deployments: names.into_iter().map(local).collect::<io::Result<_>>()?,
        blueprints: directories.list(Area::Blueprints)?,
        recorded: Vec::new(),
    })
}
