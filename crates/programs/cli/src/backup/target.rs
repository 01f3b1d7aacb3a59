//! The commands that check and change the cluster's backup target.

use anyhow::{Result, bail, ensure};
use conclave_cluster_state::backup::TargetSettings;
use conclave_types::TargetRole;
use serde_json::json;

use super::configured_target;
use super::local_cluster::LocalCluster;
use crate::cluster::NodeArgs;

pub(super) async fn check(node: &NodeArgs, role: TargetRole) -> Result<()> {
    let config = node.load()?;
    let target = configured_target(&config, role)?;
    // The check also works before the cluster exists.
    let repository = match conclave_node::check_config(&config)? {
        Some(_) => LocalCluster::read(node, &config).await?.open(&target, role).await?,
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

/// Makes the configured target the cluster's. Returns whether that is a change.
pub(super) async fn adopt_configured_target(node: &NodeArgs, role: TargetRole) -> Result<bool> {
    let target = configured_target(&node.load()?, role)?;
    let mut local = LocalCluster::running(node).await?;
    let known = target.adopt(local.user()?).await?;
    let is_changed = local.remember(role, known).await?;
    if is_changed {
        local
            .admin()?
            .propose(TargetSettings::of(role).prune_error.clear())
            .await?;
    }
    Ok(is_changed)
}

pub(super) async fn change_target(node: &NodeArgs, role: TargetRole) -> Result<()> {
    let is_changed = adopt_configured_target(node, role).await?;
    let target = configured_target(&node.load()?, role)?;
    let is_encrypted = target.open().await?.is_encrypted();
    let text = format!(
        "the cluster's {}backup target is now {}, which is {}encrypted\nrun `conclave cluster restart --rolling` if \
         you have changed the configuration, and then `conclave backup create{}`",
        role.pick("", "second "),
        target.location(),
        if is_encrypted { "" } else { "not " },
        role.pick("", " --second"),
    );
    let value = json!({"changed": is_changed, "target": target.location(), "encrypted": is_encrypted});
    node.print_result(&value, &text);
    Ok(())
}

/// Gives every target the configured passphrase. Returns whether that is a change.
pub(super) async fn adopt_configured_passphrase(node: &NodeArgs) -> Result<bool> {
    let config = node.load()?;
    let mut local = LocalCluster::running(node).await?;
    let mut roles = vec![TargetRole::First];
    roles.extend(local.target(TargetRole::Second).map(|_| TargetRole::Second));
    let mut is_changed = false;
    for role in roles {
        let target = configured_target(&config, role)?;
        let known = target.change_passphrase(local.target(role), local.user()?).await?;
        is_changed |= local.remember(role, known).await?;
    }
    Ok(is_changed)
}

pub(super) async fn change_passphrase(node: &NodeArgs) -> Result<()> {
    let is_changed = adopt_configured_passphrase(node).await?;
    let target = configured_target(&node.load()?, TargetRole::First)?;
    let text = "the cluster's backups now use the passphrase in this node's file; the status names nodes whose file \
        differs\nkeep the previous passphrase until `conclave backup verify` succeeds with the new one";
    node.print_result(&json!({"changed": is_changed, "target": target.location()}), text);
    Ok(())
}

/// The second target cannot exist without the first, so disabling the first disables both.
pub(super) async fn disable(node: &NodeArgs, role: TargetRole) -> Result<()> {
    let (config, admin) = node.connect()?;
    let status = crate::cluster::fetch_status(&config).await?;
    let has_section =
        |report: &&conclave_status::NodeReport| report.archive_of(role).is_some_and(|archive| archive.files.is_some());
    let names: Vec<&str> = status
        .reports()
        .filter(has_section)
        .map(|report| report.name.as_str())
        .collect();
    if !names.is_empty() {
        let section = role.section();
        bail!(
            "these nodes still have a `{section}` section: {}. Run `conclave cluster settings unset {section}`, or \
             remove it from their files and run `conclave cluster restart --rolling`",
            names.join(", ")
        );
    }
    let local = LocalCluster::running(node).await?;
    let mut is_changed = false;
    for disabled in [TargetRole::Second, role] {
        is_changed |= local.target(disabled).is_some();
        let settings = TargetSettings::of(disabled);
        admin.propose(settings.prune_error.clear()).await?;
        admin.propose(settings.known.clear()).await?;
    }
    let text = format!(
        "the cluster has no {}backup target now; the existing backups were not changed",
        role.pick("", "second ")
    );
    node.print_result(&json!({"changed": is_changed, "target": null}), &text);
    Ok(())
}
