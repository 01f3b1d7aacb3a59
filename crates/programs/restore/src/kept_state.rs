//! Checks whether an existing node may keep its cluster state.
//!
//! A restore on such a node replaces the database, the files and the Consul keys, but not the settings and the history.
//! Only a restore in an empty `data_dir` takes those from the target.

use anyhow::{Result, bail, ensure};
use conclave_backup::{BackupError, BackupRepository, state, unfinished_owner};
use conclave_cluster_state::ClusterState;
use conclave_cluster_state::backup::Unclaimed;
use conclave_cluster_state::settings::UNCLAIMED;
use conclave_consensus::{Backup, cluster_incarnation, is_former_incarnation};
use conclave_net::ClusterKey;
use conclave_settings::ClusterSettings;

use crate::procedure::Restore;
use crate::settings::is_target_access_or_passphrase;
use crate::stopped_node::identity;

/// The steps of a restore that takes the cluster state from the target too.
pub const EMPTY_DATA_DIR_ADVICE: &str = "move data_dir away, set `backup.target` and `backup.passphrase_file` in the \
    node's configuration file, and run `conclave backup restore` with an empty data_dir";

/// Returns the owner of a database's backups, unless that is this cluster, before or after it gave up nodes.
pub(crate) async fn other_owner(
    repository: &BackupRepository,
    system_id: &str,
    state: &ClusterState,
) -> Result<Option<String>> {
    let is_other = |owner: &String| {
        let name = owner.strip_suffix(&unfinished_owner("")).unwrap_or(owner);
        name != cluster_incarnation(state) && !is_former_incarnation(state, name)
    };
    Ok(repository.owner(system_id).await?.filter(is_other))
}

/// Returns the cluster state that a restore in an empty `data_dir` would use, or `None` if that restore is impossible.
pub(crate) async fn archived_state(repository: &BackupRepository, system_id: &str) -> Result<Option<Backup>> {
    if !repository.has_passphrase() || !state::has_keys(repository, system_id).await? {
        return Ok(None);
    }
    match state::read_keys(repository, system_id).await {
        // The node's own state is then the best that is left, and the restore checks its keys.
        Err(BackupError::Passphrase { .. } | BackupError::Damaged { .. }) => Ok(None),
        keys => Ok(Some(keys?.backup)),
    }
}

/// Returns the keys of the cluster settings whose archived values a node lacks.
pub(crate) fn outdated_settings(
    own: &ClusterState,
    cluster_key: &ClusterKey,
    archived: &Backup,
) -> Result<Vec<String>> {
    let own_settings = ClusterSettings::read(own, cluster_key)?;
    let archived_settings = ClusterSettings::read(&archived.state, &archived.cluster_key()?)?;
    // The revisions of an original and its copy advance independently, so they have no order.
    if !own.is_copy() && own_settings.revision >= archived_settings.revision {
        return Ok(Vec::new());
    }
    let mut keys = archived_settings.changed_keys(&own_settings);
    // A restored node keeps the access with which it has read the target.
    keys.retain(|key| !is_target_access_or_passphrase(key));
    Ok(keys)
}

impl Restore<'_> {
    /// Fails if the restore would combine the archived data with the outdated cluster state of this node.
    pub(crate) async fn check_kept_state(&mut self, system_id: &str, own: &ClusterState) -> Result<()> {
        if self.request.database_only {
            return Ok(());
        }
        let Some(archived) = archived_state(&self.repository, system_id).await? else {
            return Ok(());
        };
        // Such a node has its state from an earlier restore, which the operator may repeat.
        let is_restored_copy = own.setting(&UNCLAIMED)? == Some(Unclaimed::Restored);
        let is_same_cluster = archived.about.cluster_id == identity(self.config)?.cluster_id;
        if !(is_restored_copy && is_same_cluster)
            && let Some(owner) = self.successor(system_id, own, is_same_cluster).await?
        {
            bail!(
                "the backups belong to cluster {owner}, and a restore on this node would forget that cluster's \
                 settings and history: {EMPTY_DATA_DIR_ADVICE}"
            );
        }
        let outdated = outdated_settings(own, &identity(self.config)?.cluster_key, &archived)?;
        if outdated.is_empty() {
            return Ok(());
        }
        let problem = format!(
            "the backups have other values of {} than this node",
            outdated.join(", ")
        );
        // To go back after a finalized upgrade, an operator combines a state backup with a point of the same time.
        let wants_earlier_point = self.request.to_time.is_some() || self.request.to_lsn.is_some();
        ensure!(
            is_restored_copy && wants_earlier_point,
            "{problem}, and a restore on this node would forget them: {EMPTY_DATA_DIR_ADVICE}"
        );
        self.warnings.push(format!("{problem}, which keeps its own"));
        Ok(())
    }

    /// Returns the cluster that has taken this node's place. The database from before an upgrade of PostgreSQL keeps
    /// its owner of that time, so the node's current database decides for its own cluster.
    async fn successor(&self, system_id: &str, own: &ClusterState, is_same_cluster: bool) -> Result<Option<String>> {
        let stored = self.repository.databases().await?;
        let current = own.archive_id(self.config.external_database.is_some());
        let current = current.filter(|current| is_same_cluster && stored.contains(current));
        other_owner(&self.repository, current.as_deref().unwrap_or(system_id), own).await
    }
}
