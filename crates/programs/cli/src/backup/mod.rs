//! `conclave backup`: creates full backups and restores them to a point in time.
//!
//! Exit codes are the same as for `conclave cluster`: 0 for success, 1 for failure (standard error gives the cause and
//! the remedy), and 2 for incorrect usage.

mod create;
mod list;
mod restore;
mod verify;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Subcommand;
use conclave_backup::{BackupRepository, Manifest, Pruned};
use conclave_config::NodeConfig;
use conclave_consensus::{StoppedNode, cluster_incarnation};
use serde_json::{Value, json};

use crate::cluster::{NodeArgs, lock_stopped_data_dir};

#[derive(Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the database, the files and the cluster state.
    ///
    /// The cluster's keys are included if `backup.passphrase_file` is set. Together with the continuous archive, a
    /// backup can be restored to any later point in time.
    #[command(after_help = "Example:\n  conclave backup create --keep 7")]
    Create {
        #[command(flatten)]
        node: NodeArgs,
        /// Afterwards, keep only this many of the newest backups, and their WAL.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        keep: Option<u64>,
        /// Do not read the stored backup back to verify it.
        #[arg(long)]
        no_verify: bool,
        /// Directory for the temporary copy, which is as large as the database [default: below `data_dir`].
        #[arg(long)]
        spool: Option<PathBuf>,
    },
    /// List the backups and the archived WAL.
    List(NodeArgs),
    /// Prove that a backup can be restored, with a trial restore that changes nothing.
    ///
    /// It recovers the database to the latest archived point in a temporary directory, checks the contents of all
    /// files, and decrypts the keys. The node may be running.
    #[command(after_help = "Example:\n  conclave backup verify")]
    Verify(verify::VerifyCommand),
    /// Delete all but the newest backups, with the WAL and files that only they need.
    #[command(after_help = "Example:\n  conclave backup prune --keep 7")]
    Prune {
        #[command(flatten)]
        node: NodeArgs,
        /// Number of backups to keep.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        keep: u64,
        /// System identifier of the database, if the backup target holds several.
        #[arg(long)]
        database: Option<String>,
    },
    /// Take ownership of the backup target from a cluster that is permanently gone.
    Claim {
        #[command(flatten)]
        node: NodeArgs,
        /// System identifier of the database [default: this cluster's].
        #[arg(long)]
        database: Option<String>,
    },
    /// Restore the database, the files and the cluster state on this stopped or new node.
    ///
    /// The node becomes a single-node cluster. On a new machine, configure `backup.target` and
    /// `backup.passphrase_file`, and do not run `conclave cluster init`.
    #[command(after_help = "Examples:\n  conclave backup restore\n  \
        conclave backup restore --to-time 2026-11-27T12:00:00Z --replace-database --give-up-other-nodes")]
    Restore(restore::RestoreCommand),
}

pub(crate) async fn run(command: BackupCommand) -> Result<ExitCode> {
    match command {
        BackupCommand::Create {
            node,
            keep,
            no_verify,
            spool,
        } => create::run(&node, keep, !no_verify, spool).await?,
        BackupCommand::List(node) => list::run(&node).await?,
        BackupCommand::Prune { node, keep, database } => prune(&node, keep, database).await?,
        BackupCommand::Claim { node, database } => claim(&node, database).await?,
        BackupCommand::Verify(command) => verify::run(command).await?,
        BackupCommand::Restore(command) => restore::run(command).await?,
    }
    Ok(ExitCode::SUCCESS)
}

fn open_repository(config: &NodeConfig) -> Result<BackupRepository> {
    let Some(backup) = &config.backup else {
        bail!(
            "no backup target is configured: set `backup.target` to the same value on all nodes \
             (docs/configuration.md)"
        );
    };
    Ok(BackupRepository::open(&backup.target, &backup.s3)?)
}

fn manifest_json(manifest: &Manifest) -> Value {
    json!({
        "id": manifest.id, "system_id": manifest.system_id, "cluster_id": manifest.cluster_id, "made_by": manifest.made_by,
        "postgres_version": manifest.postgres_version, "began_at": manifest.began_at, "ended_at": manifest.ended_at,
        "timeline": manifest.timeline, "start_lsn": manifest.start_lsn.to_string(), "end_lsn": manifest.end_lsn.to_string(),
        "bytes": manifest.bytes, "stored_bytes": manifest.stored_bytes(),
    })
}

async fn prune(node: &NodeArgs, keep: u64, database: Option<String>) -> Result<()> {
    let config = node.load()?;
    let repository = open_repository(&config)?;
    let local = local_cluster_ids(node, &config).await?;
    let system_id = choose_database(&repository, database, local.system_id.as_deref()).await?;
    let pruned = conclave_backup::prune(&repository, &system_id, &local.incarnation, usize::try_from(keep)?).await?;
    node.print_result(&serde_json::to_value(&pruned)?, &describe_pruned(&pruned));
    Ok(())
}

async fn claim(node: &NodeArgs, database: Option<String>) -> Result<()> {
    let config = node.load()?;
    let repository = open_repository(&config)?;
    let local = local_cluster_ids(node, &config).await?;
    let system_id = choose_database(&repository, database, local.system_id.as_deref()).await?;
    let previous_owner = repository.owner(&system_id).await?;
    repository.take_over(&system_id, &local.incarnation).await?;
    let text = format!(
        "this cluster now owns the backups of database {system_id}; {}",
        match &previous_owner {
            Some(previous_owner) if *previous_owner != local.incarnation =>
                format!("cluster {previous_owner} can only read them"),
            _ => "they had no other owner".to_owned(),
        }
    );
    let value = json!({"system_id": system_id, "owner": local.incarnation, "former_owner": previous_owner});
    node.print_result(&value, &text);
    Ok(())
}

/// The identifiers by which a backup repository knows this cluster.
struct LocalClusterIds {
    incarnation: String,
    system_id: Option<String>,
}

/// Reads the cluster's identifiers from the running node, or from its data directory if the node is stopped.
async fn local_cluster_ids(node: &NodeArgs, config: &NodeConfig) -> Result<LocalClusterIds> {
    let unavailable = match node.connect()?.1.inspect().await {
        Ok(inspection) => {
            return Ok(LocalClusterIds {
                incarnation: inspection.incarnation,
                system_id: inspection.database.system_id,
            });
        }
        Err(error) => error,
    };
    // This fails if the manager is running but unresponsive, because it still holds the directory lock.
    let Ok(_dir) = lock_stopped_data_dir(config).await else {
        return Err(unavailable.into());
    };
    let stopped = StoppedNode::open(&config.data_dir).await?;
    Ok(LocalClusterIds {
        incarnation: cluster_incarnation(stopped.state()),
        system_id: stopped.state().database().system_id.clone(),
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

/// Returns the system identifier of the database to use: the requested one, this cluster's, or the only one in the
/// repository.
async fn choose_database(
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
        [] => bail!("the backup target is empty: create a backup with `conclave backup create`"),
        [only] => Ok(only.clone()),
        several => bail!(
            "the backup target holds several databases: use --database to choose one of {}",
            several.join(", ")
        ),
    }
}
