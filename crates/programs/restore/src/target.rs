//! Finds a node's backup target, and a database in it.

use anyhow::{Result, bail};
use conclave_backup::{BackupRepository, BackupTarget, Manifest};
use conclave_config::NodeConfig;
use conclave_types::TargetRole;

/// Returns a target in a node's configuration.
pub fn configured_target(config: &NodeConfig, role: TargetRole) -> Result<BackupTarget> {
    // An account that cannot read the node's state would see an empty target instead of an error.
    let state = config.data_dir.join("raft");
    if let Err(error) = state.read_dir()
        && error.kind() == std::io::ErrorKind::PermissionDenied
    {
        bail!(
            "failed to read {}: {error}; run this as root or as the manager's account",
            state.display()
        );
    }
    let Some(backup) = &config.backup_target(role) else {
        if role == TargetRole::Second {
            bail!("no second backup target is configured: run `conclave backup configure --second TARGET`");
        }
        bail!(
            "no backup target is configured: run `conclave backup configure`, or set `backup.target` in the \
             configuration file of a new machine (docs/operations/backup.md)"
        );
    };
    Ok(BackupTarget::new(backup)?)
}

/// Describes a database by its newest backup. Each upgrade of PostgreSQL begins a new database in the target.
async fn describe_database(repository: &BackupRepository, system_id: &str) -> String {
    let contents = match repository.base_backups(system_id).await {
        Ok(contents) => contents,
        Err(error) => return error.to_string(),
    };
    match contents.inventory.backups.values().max_by_key(|backup| backup.ended_at) {
        Some(newest) => format!(
            "cluster {}, PostgreSQL {}, newest backup {}",
            newest.cluster_id, newest.postgres_version, newest.id
        ),
        None => "no complete backup".to_owned(),
    }
}

pub(crate) async fn newest_backup(repository: &BackupRepository, system_id: &str) -> Result<Option<Manifest>> {
    let backups = repository.base_backups(system_id).await?.inventory.backups;
    Ok(backups.into_values().max_by_key(|backup| backup.ended_at))
}

/// Returns the database that has replaced this one in its cluster, by an upgrade of PostgreSQL.
pub(crate) async fn later_database(repository: &BackupRepository, system_id: &str) -> Result<Option<String>> {
    let Some(mut newest) = newest_backup(repository, system_id).await? else {
        return Ok(None);
    };
    let mut others = repository.databases().await?;
    others.retain(|other| other != system_id);
    for other in others {
        let is_later = |backup: &Manifest| backup.cluster_id == newest.cluster_id && backup.ended_at > newest.ended_at;
        if let Some(later) = newest_backup(repository, &other).await?.filter(is_later) {
            newest = later;
        }
    }
    Ok(Some(newest.system_id).filter(|newest| newest != system_id))
}

/// Returns the system identifier of the database to use: the requested one, this cluster's, or the only one in the
/// repository.
pub async fn choose_database(
    repository: &BackupRepository,
    requested: Option<String>,
    current: Option<&str>,
) -> Result<String> {
    let stored = repository.databases().await?;
    if let Some(requested) = requested {
        if !stored.contains(&requested) {
            bail!(
                "the backup target has no database {requested}; it has: {}",
                stored.join(", ")
            );
        }
        return Ok(requested);
    }
    if let Some(current) = current.filter(|current| stored.iter().any(|stored| stored == current)) {
        return Ok(current.to_owned());
    }
    match stored.as_slice() {
        [] => bail!("the backup target is empty: check `backup.target`, and that it is mounted"),
        [only] => Ok(only.clone()),
        several => {
            let mut choices = String::new();
            for system_id in several {
                let description = describe_database(repository, system_id).await;
                choices.push_str(&format!("\n  {system_id}: {description}"));
            }
            bail!("the backup target holds several databases: use --database to choose one of these:{choices}")
        }
    }
}
