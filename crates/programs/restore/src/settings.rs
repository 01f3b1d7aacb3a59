//! Chooses the cluster settings with which a restored node starts.

use std::path::Path;

use anyhow::Result;
use conclave_cluster_state::ClusterState;
use conclave_cluster_state::backup::TargetSettings;
use conclave_cluster_state::settings::CONFIGURATION;
use conclave_config::{ConfigFile, NodeConfig, SettingsCopy};
use conclave_consensus::StoppedNode;
use conclave_settings::ClusterSettings;
use conclave_settings::sources::{import_from_file, is_target_access};
use conclave_types::TargetRole;

use crate::RestoreRequest;
use crate::procedure::Restore;
use crate::stopped_node::identity;

const PASSPHRASE: &str = "backup.passphrase_file";

pub(crate) fn is_target_access_or_passphrase(key: &str) -> bool {
    is_target_access(key) || key == PASSPHRASE
}

pub(crate) fn warn_about_ignored_target(request: &RestoreRequest, effective: &NodeConfig) -> Result<()> {
    let file = ConfigFile::read(&request.config_file)?;
    if let Some((own, used)) = file.config().backup.as_ref().zip(effective.backup.as_ref())
        && own.target != used.target
    {
        (request.warn)(&format!(
            "using the cluster's backup target {}. To use {}, add `local_overrides: [backup]` to the file",
            used.target, own.target
        ));
    }
    Ok(())
}

/// Exchanges the cluster's two targets if this node's configuration has the restore's target in the other role. A new
/// site usually names the surviving target in `backup.target`, although it was the second one.
pub(crate) fn follow_file_roles(restore: &Restore<'_>, stopped: &mut StoppedNode) -> Result<()> {
    let state = stopped.state().clone();
    let archived_role = restore.repository.id().and_then(|id| state.target_role(id));
    if archived_role != Some(restore.role.other()) {
        return Ok(());
    }
    for role in TargetRole::ALL {
        let setting = TargetSettings::of(role).known;
        let other = state.known_target(role.other())?;
        stopped.apply(other.map_or_else(|| setting.clear(), |known| setting.put(&known)))?;
    }
    let archived = ClusterSettings::read(&state, &identity(restore.config)?.cluster_key)?;
    let mut settings = archived.clone();
    let values = archived.values.iter();
    settings.values = values
        .map(|(key, value)| (key_in_other_role(key), value.clone()))
        .collect();
    if settings.values != archived.values {
        let stored = settings.seal(&archived, &format!("the restore on {}", restore.config.node.name))?;
        stopped.apply(CONFIGURATION.put(&stored))?;
    }
    Ok(())
}

fn key_in_other_role(key: &str) -> String {
    match TargetRole::ALL.into_iter().find(|role| role.has_access_key(key)) {
        Some(role) => key.replacen(role.section(), role.other().section(), 1),
        None => key.to_owned(),
    }
}

/// Returns a warning if the restored cluster has a target that the restore had no way to compare.
pub(crate) fn describe_unread_target(config: &NodeConfig, state: &ClusterState) -> Option<String> {
    let has_second = matches!(state.known_target(TargetRole::Second), Ok(Some(_)));
    let warning = "the cluster has another backup target, which is now its second one. If that still exists, it may \
        have newer data: compare `conclave backup list --second`. Otherwise, remove it once the node runs";
    (has_second && config.backup_target(TargetRole::Second).is_none()).then(|| warning.to_owned())
}

/// Returns the settings with which a restored node starts. A new machine keeps the target and the credentials that the
/// restore has used, because the archived ones may have expired, or may name the original of a copied target.
pub(crate) fn for_restored_node(config_file: &Path, stopped: &mut StoppedNode) -> Result<ClusterSettings> {
    let file = ConfigFile::read(config_file)?;
    let config = file.config();
    let cluster_key = identity(config)?.cluster_key;
    let archived = ClusterSettings::read(stopped.state(), &cluster_key)?;
    let is_new_machine = SettingsCopy::read(&config.data_dir)?.revision == 0;
    let has_archived_access = archived.values.keys().any(|key| is_target_access_or_passphrase(key));
    if !is_new_machine || config.backup.is_none() || !has_archived_access {
        return Ok(archived);
    }
    let mut settings = archived.clone();
    for role in TargetRole::ALL
        .into_iter()
        .filter(|role| config.backup_target(*role).is_some())
    {
        settings.values.retain(|key, _| !role.has_access_key(key));
    }
    if file.value(PASSPHRASE).is_some() {
        settings.values.remove(PASSPHRASE);
    }
    import_from_file(&mut settings, &file, is_target_access_or_passphrase)?;
    if settings.values != archived.values {
        let stored = settings.seal(&archived, &format!("the restore on {}", config.node.name))?;
        stopped.apply(CONFIGURATION.put(&stored))?;
    }
    ClusterSettings::read(stopped.state(), &cluster_key)
}
