//! Decides whether a cluster may begin to use a target.

use conclave_cluster_state::ClusterState;
use conclave_types::TargetRole;

use crate::claim::cluster_id;
use crate::{BackupError, BackupTarget};

const SHARING_ADVICE: &str = "To add this machine to that cluster, wipe it and run `conclave setup --join`. To replace \
    that cluster, run `conclave backup restore` with an empty data_dir. Otherwise, choose another directory or prefix";

impl BackupTarget {
    /// Checks that the target would be encrypted if it is new. One that an earlier release has set up stays as it is.
    ///
    /// # Errors
    /// Fails if the target is new and has no passphrase, or cannot be opened.
    pub async fn check_encryption(&self) -> Result<(), BackupError> {
        let repository = self.open().await?;
        if repository.has_passphrase() || repository.id().is_some() || !repository.databases().await?.is_empty() {
            return Ok(());
        }
        Err(self.unusable(
            "a new target must be encrypted: run `conclave backup configure`, or set backup.passphrase_file".into(),
        ))
    }

    /// Checks that this is not the cluster's other target under another name, or a copy of it.
    ///
    /// # Errors
    /// Fails if it is, or cannot be opened.
    pub async fn check_not_in_use(&self, state: &ClusterState, role: TargetRole) -> Result<(), BackupError> {
        let id = self.id().await?;
        if id.and_then(|id| state.target_role(&id)) != Some(role.other()) {
            return Ok(());
        }
        Err(self.unusable("it is the cluster's other target, or a copy of that: choose an empty one".into()))
    }

    /// Checks that the target is empty, or already has backups of this cluster. A second cluster in one target would
    /// make a restore ambiguous, and is usually a machine that was set up again by mistake.
    ///
    /// # Errors
    /// Fails if it has only the backups of other clusters, or cannot be opened.
    pub async fn check_not_shared(&self, system_id: &str, owner: &str) -> Result<(), BackupError> {
        let databases = self.databases().await?;
        if databases.is_empty() || databases.iter().any(|database| database == system_id) {
            return Ok(());
        }
        let repository = match self.open().await {
            Err(error @ BackupError::Passphrase { .. }) => {
                let reason = format!("it has backups that may be another cluster's ({error}). {SHARING_ADVICE}");
                return Err(self.unusable(reason));
            }
            opened => opened?,
        };
        let mut clusters = Vec::new();
        for database in &databases {
            let database_owner = repository.owner(database).await?;
            clusters.extend(database_owner.map(|name| cluster_id(&name).to_owned()));
        }
        match clusters.first() {
            Some(other) if !clusters.iter().any(|cluster| cluster == cluster_id(owner)) => Err(self.unusable(format!(
                "it has the backups of another cluster, {other}. {SHARING_ADVICE}"
            ))),
            _ => Ok(()),
        }
    }
}
