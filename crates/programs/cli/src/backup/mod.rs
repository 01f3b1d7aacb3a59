//! `conclave backup`: creates full backups and restores them to a point in time.
//!
//! Exit codes are the same as for `conclave cluster`: 0 for success, 1 for failure (standard error gives the cause and
//! the remedy), and 2 for incorrect usage.

mod claim;
mod claim_virtual_ip;
mod configure;
mod create;
mod hold;
mod list;
mod local_cluster;
mod progress;
mod prune;
mod restore;
mod target;
mod verify;

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;
use conclave_backup::{Manifest, Pruned, RetentionPolicy};
use conclave_config::NodeConfig;
use conclave_restore::target::{choose_database, configured_target};
use conclave_types::TargetRole;
use serde_json::{Value, json};

use crate::cluster::NodeArgs;

pub(crate) use hold::describe as describe_held_work;

pub(crate) const CLAIM_ADVICE: &str = "this cluster is a copy: it only reads the backups, and leaves the virtual IP, \
    the agents and the cluster's webhooks to its original. If that is permanently gone, run `conclave backup claim`";

/// Selects the target of a command.
#[derive(clap::Args, Clone, Copy)]
pub(crate) struct RoleArgs {
    /// Use the second backup target.
    #[arg(long)]
    second: bool,
}

impl RoleArgs {
    fn role(self) -> TargetRole {
        match self.second {
            true => TargetRole::Second,
            false => TargetRole::First,
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct TargetArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    target: RoleArgs,
}

#[derive(Subcommand)]
pub(crate) enum BackupCommand {
    /// Set up scheduled, encrypted backups on all nodes, without a restart.
    ///
    /// S3 credentials come from `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, and the passphrase from
    /// `CONCLAVE_BACKUP_PASSPHRASE`. If the cluster has no passphrase and none is given, the command generates one and
    /// prints it once. Options that you omit keep their values.
    #[command(after_help = "Example:\n  conclave backup configure s3://bucket/conclave --s3-region eu-west-1")]
    Configure(Box<configure::ConfigureCommand>),
    /// Back up the database, the files and the cluster state.
    ///
    /// It includes the cluster's keys. Together with the continuous archive, a
    /// backup can be restored to any later point in time. An external database is not included.
    #[command(after_help = "Example:\n  conclave backup create --keep 7")]
    Create {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        target: RoleArgs,
        /// Afterwards, keep only this many of the newest backups, their WAL, and the long-term backups.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        keep: Option<u64>,
        /// Do not read the stored backup back to verify it.
        #[arg(long)]
        no_verify: bool,
    },
    /// List the backups, the archived WAL and the time range of each timeline.
    List(TargetArgs),
    /// Prove that a backup can be restored, with a trial restore that changes nothing.
    ///
    /// It recovers the database to the latest archived point in a temporary directory, checks the contents of all
    /// files, and decrypts the secrets. The node may be running.
    #[command(after_help = "Example:\n  conclave backup verify")]
    Verify(verify::VerifyCommand),
    /// Delete all but the newest and the long-term backups, with the WAL and files that only they need.
    ///
    /// This needs no free space in the backup target.
    #[command(after_help = "Example:\n  conclave backup prune --keep 7")]
    Prune(prune::PruneCommand),
    /// Make this cluster the production one, in place of a cluster that is permanently gone.
    ///
    /// It takes over the backup target, the virtual IP, the agents and the cluster's webhooks, and releases the held
    /// work. If the other cluster still runs and reaches the target, it gives them up.
    #[command(after_help = "Example:\n  conclave backup claim --virtual-ip 198.51.100.10")]
    Claim(claim::ClaimCommand),
    /// Restore the database, the files and the cluster state on this stopped or new node.
    ///
    /// The node becomes a single-node cluster, and is held. On a new machine, configure `backup.target` and
    /// `backup.passphrase_file`, and do not run `conclave cluster init`. An external database keeps its data, and
    /// must be reachable.
    #[command(after_help = "Examples:\n  conclave backup restore\n  \
        conclave backup restore --to-time 2026-11-27T12:00:00Z --replace-database --give-up-other-nodes")]
    Restore(restore::RestoreCommand),
    /// List, release or cancel the work that a restored cluster holds back.
    #[command(subcommand)]
    Hold(hold::HoldCommand),
    /// Check that this node can use its backup target, and name the features that the target lacks.
    Check(TargetArgs),
    /// Make the target in this node's configuration the cluster's target.
    ///
    /// Change `backup.target` on all nodes first. Afterwards, run `conclave cluster restart --rolling` and
    /// `conclave backup create`. The previous target is not changed.
    ChangeTarget(TargetArgs),
    /// Make the content of this node's `backup.passphrase_file` the passphrase of all backups in both targets.
    ///
    /// Change the file on all nodes first. The previous passphrase is not needed.
    ChangePassphrase(NodeArgs),
    /// Make the cluster forget its backup target, after the `backup` section has been removed from all nodes.
    Disable(TargetArgs),
}

pub(crate) async fn run(command: BackupCommand) -> Result<ExitCode> {
    match command {
        BackupCommand::Create {
            node,
            target,
            keep,
            no_verify,
        } => create::run(&node, target.role(), keep, !no_verify).await?,
        BackupCommand::Configure(command) => configure::run(*command).await?,
        BackupCommand::List(args) => list::run(&args.node, args.target.role()).await?,
        BackupCommand::Prune(command) => prune::run(command).await?,
        BackupCommand::Claim(command) => claim::run(command).await?,
        BackupCommand::Verify(command) => verify::run(command).await?,
        BackupCommand::Restore(command) => restore::run(command).await?,
        BackupCommand::Hold(command) => hold::run(command).await?,
        BackupCommand::Check(args) => target::check(&args.node, args.target.role()).await?,
        BackupCommand::ChangeTarget(args) => target::change_target(&args.node, args.target.role()).await?,
        BackupCommand::ChangePassphrase(node) => target::change_passphrase(&node).await?,
        BackupCommand::Disable(args) => target::disable(&args.node, args.target.role()).await?,
    }
    Ok(ExitCode::SUCCESS)
}

fn manifest_json(manifest: &Manifest) -> Value {
    json!({
        "id": manifest.id,
        "system_id": manifest.system_id,
        "cluster_id": manifest.cluster_id,
        "made_by": manifest.made_by,
        "postgres_version": manifest.postgres_version,
        "has_database": manifest.has_database(),
        "began_at": manifest.began_at,
        "ended_at": manifest.ended_at,
        "timeline": manifest.timeline,
        "start_lsn": manifest.start_lsn.to_string(),
        "end_lsn": manifest.end_lsn.to_string(),
        "bytes": manifest.bytes,
        "stored_bytes": manifest.stored_bytes(),
    })
}

/// Returns the policy of `--keep`, which never deletes the long-term backups that the cluster is configured to keep.
fn retention_policy(config: &NodeConfig, keep: u64) -> Result<RetentionPolicy> {
    let configured = config.backup.as_ref().map(RetentionPolicy::of);
    Ok(RetentionPolicy {
        newest: usize::try_from(keep)?,
        ..configured.unwrap_or_default()
    })
}

fn describe_pruned(pruned: &Pruned) -> String {
    format!(
        "removed {} backups, {} incomplete backups and {} WAL segments",
        pruned.backups.len(),
        pruned.incomplete.len(),
        pruned.segments
    )
}
