//! `conclave backup verify`.

use std::path::PathBuf;

use anyhow::Result;
use conclave_backup::BackupRepository;
use conclave_cluster_state::backup::{BackupVerification, TargetSettings};
use conclave_node::{Trial, TrialOptions};
use conclave_runtime::clock;
use conclave_types::TargetRole;
use serde_json::json;

use super::local_cluster::LocalCluster;
use super::{RoleArgs, choose_database, configured_target, progress};
use crate::cluster::NodeArgs;

#[derive(clap::Args)]
pub(crate) struct VerifyCommand {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    target: RoleArgs,
    /// Start from this base backup [default: the latest one].
    #[arg(long)]
    backup: Option<String>,
    /// System identifier of the database, if the backup target holds several.
    #[arg(long)]
    database: Option<String>,
    /// Directory for the temporary copy, which is as large as the database [default: below `data_dir`].
    #[arg(long)]
    spool: Option<PathBuf>,
}

pub(super) async fn run(command: VerifyCommand) -> Result<()> {
    let node = &command.node;
    let config = node.load()?;
    let role = command.target.role();
    let target = configured_target(&config, role)?;
    let repository = target.open().await?;
    // Verification also works on a machine that has no cluster.
    let local = LocalCluster::read(node, &config).await.ok();
    let own_database = local.as_ref().and_then(|local| local.system_id.as_deref());
    let system_id = choose_database(&repository, command.database, own_database).await?;
    // A node with another target or passphrase proves nothing about the cluster's backups.
    let local = match local.as_ref() {
        Some(local) if local.open(&target, role).await.is_ok() => Some(local),
        _ => None,
    };
    // The status describes the latest backup of the cluster's own database.
    let is_for_status = command.backup.is_none() && own_database == Some(&system_id);
    let options = TrialOptions {
        system_id: system_id.clone(),
        backup: command.backup,
        spool: command.spool.map(|spool| spool.join("conclave-verify")),
        owner: local.map(|local| local.incarnation.clone()),
        report: progress::printer(node),
    };
    let trial = conclave_node::trial_restore(&config, repository.clone(), options).await;
    if let Some(local) = local.filter(|_| is_for_status)
        && let Err(error) = record(local, role, &repository, trial.is_ok()).await
    {
        eprintln!("warning: failed to record the result in the cluster's status: {error:#}");
    }
    print(node, &system_id, &trial?);
    Ok(())
}

async fn record(local: &LocalCluster, role: TargetRole, repository: &BackupRepository, passed: bool) -> Result<()> {
    let target = local.target(role).filter(|known| repository.id() == Some(&known.id));
    let Some((target, admin)) = target.zip(local.admin.as_ref()) else {
        return Ok(());
    };
    let verification = BackupVerification {
        target_id: target.id.clone(),
        at: clock::now(),
        node: local.identity.name.clone(),
        passed,
    };
    admin
        .propose(TargetSettings::of(role).verification.put(&verification))
        .await?;
    Ok(())
}

fn print(node: &NodeArgs, system_id: &str, trial: &Trial) {
    let keys = match trial.has_keys {
        true => "the passphrase decrypts the cluster's keys, and they decrypt all secrets",
        false => "the cluster's keys were not checked, because `backup.passphrase_file` is not set",
    };
    let reached = trial.database.as_ref().map(|database| database.reached.to_string());
    let last_commit = trial.database.as_ref().and_then(|database| database.last_commit);
    let extent = match &reached {
        Some(position) => format!("up to {position}"),
        None => "beside its external database".to_owned(),
    };
    let mut text = format!(
        "backup {} can be restored {extent}, with {} files; {keys}",
        trial.backup, trial.files
    );
    if trial.skipped_keys > 0 {
        text = format!(
            "{text}\nwarning: {}",
            conclave_restore::describe_skipped(trial.skipped_keys)
        );
    }
    let value = json!({
        "system_id": system_id, "backup": trial.backup, "reached_lsn": reached,
        "last_commit": last_commit, "files": trial.files, "keys_verified": trial.has_keys,
        "skipped_keys": trial.skipped_keys,
    });
    node.print_result(&value, &text);
}
