//! The commands that check and change the cluster's backup target.

use anyhow::{Result, bail, ensure};
use conclave_backup::BackupTarget;
use conclave_cluster_state::settings::{BACKUP_PRUNE_ERROR, BACKUP_TARGET};
use serde_json::json;

use super::configured_target;
use super::local_cluster::LocalCluster;
use crate::cluster::NodeArgs;

pub(super) async fn check(node: &NodeArgs) -> Result<()> {
    let config = node.load()?;
    let target = configured_target(&config)?;
    // The check also works before the cluster exists.
    let repository = match conclave_node::check_config(&config)? {
        Some(_) => LocalCluster::read(node, &config).await?.open(&target).await?,
        None => target.open().await?,
    };
    target.check_encryption().await?;
    let missing = target.missing_features().await?;
    let is_usable = !missing.iter().any(|missing| missing.is_required);
    let mut lines: Vec<String> = missing.iter().map(ToString::to_string).collect();
    if is_usable {
        lines.push(format!("this node can use {}", target.location()));
    }
    let value = json!({
        "target": target.location(), "usable": is_usable, "encrypted": repository.is_encrypted(),
        "missing_features": missing,
    });
    node.print_result(&value, &lines.join("\n"));
    ensure!(is_usable, "{} cannot be used as a backup target", target.location());
    Ok(())
}

/// Makes the configured target the cluster's. Returns it, and whether it is encrypted.
pub(super) async fn adopt_configured_target(node: &NodeArgs) -> Result<(BackupTarget, bool)> {
    let target = configured_target(&node.load()?)?;
    let mut local = LocalCluster::running(node).await?;
    let known = target.adopt(local.user()?).await?;
    let is_encrypted = known.sealed_key.is_some();
    let is_changed = local.target.as_ref().is_none_or(|previous| previous.id != known.id);
    local.remember(known).await?;
    if is_changed {
        local.admin()?.propose(BACKUP_PRUNE_ERROR.clear()).await?;
    }
    Ok((target, is_encrypted))
}

pub(super) async fn change_target(node: &NodeArgs) -> Result<()> {
    let (target, is_encrypted) = adopt_configured_target(node).await?;
    let text = format!(
        "the cluster's backup target is now {}, which is {}encrypted\nrun `conclave cluster restart --rolling` if you \
         have changed the configuration, and then `conclave backup create`",
        target.location(),
        if is_encrypted { "" } else { "not " }
    );
    node.print_result(&json!({"target": target.location(), "encrypted": is_encrypted}), &text);
    Ok(())
}

pub(super) async fn adopt_configured_passphrase(node: &NodeArgs) -> Result<BackupTarget> {
    let target = configured_target(&node.load()?)?;
    let mut local = LocalCluster::running(node).await?;
    let known = target.change_passphrase(local.target.as_ref(), local.user()?).await?;
    local.remember(known).await?;
    Ok(target)
}

pub(super) async fn change_passphrase(node: &NodeArgs) -> Result<()> {
    let target = adopt_configured_passphrase(node).await?;
    let text = "the cluster's backups now use the passphrase in this node's file; the status names nodes whose file \
        differs\nkeep the previous passphrase until `conclave backup verify` succeeds with the new one";
    node.print_result(&json!({"target": target.location()}), text);
    Ok(())
}

pub(super) async fn disable(node: &NodeArgs) -> Result<()> {
    let (config, admin) = node.connect()?;
    let status = crate::cluster::fetch_status(&config).await?;
    let has_section =
        |report: &&conclave_status::NodeReport| report.archive().is_some_and(|archive| archive.files.is_some());
    let names: Vec<&str> = status
        .reports()
        .filter(has_section)
        .map(|report| report.name.as_str())
        .collect();
    if !names.is_empty() {
        bail!(
            "these nodes still have a `backup` section: {}. Run `conclave cluster settings unset backup`, or remove \
             it from their files and run `conclave cluster restart --rolling`",
            names.join(", ")
        );
    }
    admin.propose(BACKUP_PRUNE_ERROR.clear()).await?;
    admin.propose(BACKUP_TARGET.clear()).await?;
    let text = "the cluster has no backup target now; the existing backups were not changed";
    node.print_result(&json!({"target": null}), text);
    Ok(())
}
