//! Chooses the cluster settings with which a restored node starts.

use std::path::Path;

use anyhow::Result;
use conclave_cluster_state::settings::CONFIGURATION;
use conclave_config::{ConfigFile, NodeConfig, SettingsCopy};
use conclave_consensus::StoppedNode;
use conclave_settings::ClusterSettings;
use conclave_settings::sources::{import_from_file, is_target_access};

use crate::RestoreRequest;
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
    settings.values.retain(|key, _| !is_target_access(key));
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
