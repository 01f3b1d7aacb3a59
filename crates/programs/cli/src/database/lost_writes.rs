//! `conclave database lost-writes`: reads and deletes the data that a node keeps after the cluster has lost writes.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use conclave_config::NodeConfig;
use conclave_consensus::{IrreversibleStep, StepKind};
use conclave_postgres::{LostWrites, superuser_password};
use conclave_runtime::account::Account;
use serde_json::json;

use crate::cluster::{NodeArgs, fetch_status, identity};

#[derive(Subcommand)]
pub(crate) enum LostWritesCommand {
    /// List the data directories that this node keeps.
    List(NodeArgs),
    /// Write the database in a kept directory to an SQL file.
    #[command(after_help = "Example:\n  conclave database lost-writes dump lost-writes-20270102T030405Z lost.sql")]
    Dump {
        #[command(flatten)]
        node: NodeArgs,
        /// Name of the directory.
        name: String,
        /// Path of the new file. It will contain password hashes and encrypted secrets.
        file: PathBuf,
    },
    /// Delete a kept directory, which ends the report in the status.
    Release {
        #[command(flatten)]
        node: NodeArgs,
        /// Name of the directory.
        name: String,
        /// Confirm that the only copy of the lost writes is deleted.
        #[arg(long)]
        delete_data: bool,
    },
}

pub(super) async fn run(command: LostWritesCommand) -> Result<()> {
    match command {
        LostWritesCommand::List(node) => list(&node),
        LostWritesCommand::Dump { node, name, file } => dump(&node, &name, &file).await,
        LostWritesCommand::Release {
            node,
            name,
            delete_data,
        } => release(&node, &name, delete_data).await,
    }
}

fn open(config: &NodeConfig) -> Result<LostWrites> {
    // Only the manager's account can read the identity.
    identity(config)?;
    ensure!(
        config.external_database.is_none(),
        "this cluster uses an external database, so its nodes keep no copies"
    );
    let account = Account::for_children(&config.accounts.postgres)?;
    Ok(LostWrites::open(
        &config.data_dir,
        config.postgres_bin_dir.as_deref(),
        account,
    )?)
}

fn list(node: &NodeArgs) -> Result<()> {
    let names = open(&node.load()?)?.list()?;
    let text = if names.is_empty() {
        "this node keeps no lost writes".to_owned()
    } else {
        names.join("\n")
    };
    node.print_result(&json!({"lost_writes": names}), &text);
    Ok(())
}

async fn dump(node: &NodeArgs, name: &str, file: &Path) -> Result<()> {
    let config = node.load()?;
    let kept = open(&config)?;
    let password = superuser_password(&identity(&config)?);
    let path = file.display().to_string();
    let output = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file);
    let output = output.with_context(|| format!("failed to create {path}"))?;
    if let Err(error) = kept.dump(name, password, output).await {
        std::fs::remove_file(file).with_context(|| format!("{error}; failed to remove the incomplete {path}"))?;
        return Err(error.into());
    }
    node.print_result(
        &json!({"file": path}),
        &format!("wrote the database in {name} to {path}"),
    );
    Ok(())
}

async fn release(node: &NodeArgs, name: &str, is_confirmed: bool) -> Result<()> {
    let (config, admin) = node.connect()?;
    let kept = open(&config)?;
    let path = kept.path(name)?;
    ensure!(
        is_confirmed,
        "{} may be the only copy of the lost writes: dump it, and then pass `--delete-data`",
        path.display()
    );
    let status = fetch_status(&config).await?;
    let primary = status
        .primary()
        .and_then(|primary| primary.report.as_ref()?.managed_postgres());
    ensure!(
        primary.is_some_and(|primary| primary.observation.serving.is_some()),
        "the cluster has no working primary, so this copy may still be needed: see `conclave cluster status`"
    );
    let node_name = identity(&config)?.name.clone();
    let action = format!("{node_name} deleted postgres/{name}");
    let evidence = "an operator confirmed it, and the cluster has a working primary";
    let step = IrreversibleStep::new(StepKind::LostWritesReleased, &node_name, &action, evidence);
    admin.propose(step.command()).await?;
    kept.release(name).await?;
    node.print_result(&json!({"released": name}), &format!("deleted {}", path.display()));
    Ok(())
}
