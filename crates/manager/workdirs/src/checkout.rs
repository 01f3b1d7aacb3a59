//! Opens and commits the local directories of a deployment. Managers and workers share this.

use conclave_filesync::{FilePath, FileSyncError};
use conclave_operations::{Area, Directories, DirectoryName};
use conclave_trees::{Checkout, Commit, CommitReport, Pauser, Purpose, Repository, WorkingCopy, WorkingCopyOptions};

use crate::state_dir::StateDir;
use crate::storage::DeploymentKey;
use crate::{NodeSettings, Result};

impl NodeSettings {
    pub(crate) fn working_copy(
        &self,
        directories: &Directories,
        area: Area,
        name: &DirectoryName,
        public_path: FilePath,
    ) -> Result<WorkingCopy> {
        let directory = directories.path(area, name);
        let account = directories.accounts().get(name.tenant());
        let account = account.map_err(FileSyncError::system("create", &directory))?;
        Ok(WorkingCopy::new(WorkingCopyOptions {
            directory,
            state_dir: StateDir::of(directories, area, name).path().to_owned(),
            public_path,
            owner: account.ids(),
            is_excluded: match area {
                Area::Work => conclave_operations::is_node_local,
                Area::Resources | Area::Blueprints => |_| false,
            },
            node: self.name.clone(),
        }))
    }

    pub(crate) fn checkout(&self, directories: &Directories, key: &DeploymentKey) -> Result<Checkout> {
        let name = DirectoryName::new(&key.tenant, &key.id);
        let mut copies = Vec::new();
        for (area, mount) in [Area::Work, Area::Resources].into_iter().zip(key.mounts()?) {
            copies.push((
                mount.in_tree,
                self.working_copy(directories, area, &name, mount.public)?,
            ));
        }
        let state = StateDir::of(directories, Area::Work, &name);
        Ok(Checkout::new(copies, state.path().to_owned(), self.name.clone()))
    }

    pub(crate) fn commit(
        &self,
        key: &DeploymentKey,
        checkout: &mut Checkout,
        repository: &dyn Repository,
        purpose: Purpose,
    ) -> Result<CommitReport> {
        let pauser = WorkerPauser {
            node: self,
            deployment_number: key.number,
        };
        checkout.commit(
            repository,
            &Commit {
                purpose,
                quota: self.quota,
                pauser: &pauser,
            },
        )
    }
}

struct WorkerPauser<'a> {
    node: &'a NodeSettings,
    deployment_number: i64,
}

impl Pauser for WorkerPauser<'_> {
    fn while_paused(&self, work: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        let paused = conclave_worker::while_paused(&self.node.data_dir, self.deployment_number, work);
        paused
            .map_err(|error| FileSyncError::Unavailable(format!("failed to pause the running operations: {error}")))?
    }
}
