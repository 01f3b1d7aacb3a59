//! `conclave database lost-writes`: reads and deletes the data that a node keeps after the cluster has lost writes.

use std::fs::OpenOptions;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use conclave_config::NodeConfig;
use conclave_consensus::{IrreversibleStep, StepKind};
use conclave_node::Salvage;
use conclave_postgres::{DATABASE, LostWrites, SUPERUSER, superuser_password};
use conclave_runtime::account::Account;
use conclave_store::{Store, StoreOptions};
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
    /// Copy a deployment's working and resource directories out of a kept directory.
    #[command(after_help = "Example:\n  conclave database lost-writes extract lost-writes-20270102T030405Z shop found")]
    Extract(ExtractCommand),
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

#[derive(clap::Args)]
pub(crate) struct ExtractCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// Name of the kept directory.
    name: String,
    /// ID of the deployment.
    deployment: String,
    /// The directory to create.
    destination: PathBuf,
    /// The deployment's tenant.
    #[arg(long, default_value = "default_tenant")]
    tenant: String,
}

pub(super) async fn run(command: LostWritesCommand) -> Result<()> {
    match command {
        LostWritesCommand::List(node) => list(&node),
        LostWritesCommand::Dump { node, name, file } => dump(&node, &name, &file).await,
        LostWritesCommand::Extract(command) => command.run().await,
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

impl ExtractCommand {
    async fn run(&self) -> Result<()> {
        let config = self.node.load()?;
        let kept = open(&config)?;
        let password = superuser_password(&identity(&config)?);
        let reader = async |socket_dir: PathBuf| self.extract(&config, &socket_dir).await;
        let missing = kept.read(&self.name, password, reader).await??;
        let path = self.destination.display().to_string();
        ensure!(
            missing.is_empty(),
            "wrote {path} without these files, whose contents are gone: {}",
            missing.join(", ")
        );
        let text = format!("copied the directories of {} into {path}", self.deployment);
        self.node.print_result(&json!({"directory": path}), &text);
        Ok(())
    }

    async fn extract(&self, config: &NodeConfig, socket_dir: &Path) -> Result<Vec<String>> {
        let identity = identity(config)?;
        let (_never_paused, pause) = tokio::sync::watch::channel(false);
        let kept = Store::open(&StoreOptions {
            host: socket_dir.display().to_string(),
            port: 5432,
            user: SUPERUSER.into(),
            password: superuser_password(&identity).into(),
            database: DATABASE.into(),
            connections: 1,
            timeout: Duration::from_secs(30),
            pause,
        })?;
        let Self {
            name,
            deployment,
            tenant,
            ..
        } = self;
        let heads = kept.directory_heads(Some(&tenant.as_str().into())).await?;
        let head = heads.into_iter().find(|head| head.id == *deployment);
        let head = head.with_context(|| format!("{name} has no deployment {deployment:?} in tenant {tenant:?}"))?;
        // The cluster may have moved older objects into other packs, which only its own database knows.
        let current = conclave_node::open_store(config, &identity)?;
        let salvage = Salvage::new(vec![kept, current], &config.data_dir)?;
        let destination = self.destination.clone();
        let created = std::fs::DirBuilder::new().mode(0o700).create(&destination);
        created.with_context(|| format!("failed to create {}", destination.display()))?;
        Ok(tokio::task::spawn_blocking(move || salvage.extract(&head, &destination)).await??)
    }
}

async fn release(node: &NodeArgs, name: &str, is_confirmed: bool) -> Result<()> {
    let (config, admin) = node.connect()?;
    let kept = open(&config)?;
    if !kept.list()?.iter().any(|other| other == name) {
        let text = format!("this node keeps no directory named {name:?}");
        node.print_change(false, json!({"released": name}), &text);
        return Ok(());
    }
    let path = kept.path(name)?;
    ensure!(
        is_confirmed,
        "{} may be the only copy of the lost writes: use `dump` and `extract`, and then pass `--delete-data`",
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
    node.print_change(true, json!({"released": name}), &format!("deleted {}", path.display()));
    Ok(())
}
