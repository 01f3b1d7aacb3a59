//! Adopts the files that exist only on this node: the working directories of releases 1 and 2, which were not
//! replicated, and the files that release 3 left uncommitted.

use std::collections::HashMap;

use anyhow::{Context, Result, ensure};
use conclave_operations::DirectoryName;
use conclave_store::{FileOwner, Store};
use conclave_workdirs::{OldDirectories, UnstoredDirectory, is_tenant_error};

pub(super) struct LocalDirectories {
    store: Store,
    /// Whether a round has found nothing to adopt. Only an earlier release creates such directories.
    is_finished: bool,
}

impl LocalDirectories {
    pub(super) fn new(store: Store) -> Self {
        Self {
            store,
            is_finished: false,
        }
    }

    /// Attempts every adoption, even if one of them fails. A directory without a deployment stays, because a restore
    /// may bring the deployment back.
    pub(super) async fn adopt_all(&mut self, directories: &OldDirectories) -> Result<()> {
        if self.is_finished {
            return Ok(());
        }
        let unstored = directories.unstored().await?;
        if unstored.is_empty() {
            self.is_finished = true;
            return Ok(());
        }
        let deployments = self.deployments().await?;
        let mut result = Ok(());
        for local in unstored {
            let Some(deployment) = deployments.get(&local.name) else {
                continue;
            };
            if local.number.is_none_or(|number| number == deployment.row_id) {
                result = result.and(self.adopt(directories, &local, deployment).await);
            }
        }
        result
    }

    async fn deployments(&self) -> Result<HashMap<DirectoryName, FileOwner>> {
        let owners = self.store.file_owners_list().await?;
        ensure!(self.store.proves_current().await?, "the database may be outdated");
        let deployments = owners.into_iter().filter(|owner| owner.kind == "deployments");
        Ok(deployments
            .map(|owner| (DirectoryName::new(&owner.tenant, &owner.id), owner))
            .collect())
    }

    async fn adopt(
        &self,
        directories: &OldDirectories,
        local: &UnstoredDirectory,
        deployment: &FileOwner,
    ) -> Result<()> {
        let FileOwner { tenant, id, .. } = deployment;
        // The uncommitted files of a working copy may belong to an operation that is still running.
        if local.is_working_copy && self.store.directory_is_in_use(deployment.row_id).await? {
            return Ok(());
        }
        match directories.adopt(deployment).await {
            Ok(warnings) => {
                for warning in warnings {
                    tracing::warn!(%tenant, deployment = id, warning, "adopted a working directory with a warning");
                }
                Ok(())
            }
            Err(error) => {
                tracing::warn!(%tenant, deployment = id, %error, "failed to adopt a working directory; retrying");
                if is_tenant_error(&error) {
                    return Ok(());
                }
                Err(error).with_context(|| format!("adopt the working directory of deployment {tenant}/{id}"))
            }
        }
    }
}
