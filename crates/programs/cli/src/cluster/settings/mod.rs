//! `conclave cluster settings`: manages configuration keys and PostgreSQL parameters for the whole cluster.

mod change;
mod document;
mod new_node;
mod postgres;
mod rollout;
mod show;

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use conclave_config::Key;
use conclave_settings::sources::{self, import_from_file};
use serde_json::{Value, json};

use super::{NodeArgs, identity};
pub(crate) use change::{Change, ChangeArgs, TargetCheck};
pub(crate) use new_node::{after_join, after_state_restore};

#[derive(Subcommand)]
pub(crate) enum SettingsCommand {
    /// Show this node's effective settings, and where each value comes from.
    ///
    /// This also works while the node is stopped. Secrets are hidden.
    Show {
        #[command(flatten)]
        node: NodeArgs,
        /// Show only this key or section, such as `retention`.
        name: Option<String>,
    },
    /// List the PostgreSQL parameters that are set, and those that need a restart.
    List(NodeArgs),
    /// Set configuration keys or a PostgreSQL parameter on all nodes.
    ///
    /// The cluster stores the content of a key that ends in `_file`. Its value is a path, `env:VARIABLE`, or `-` for
    /// standard input. If a PostgreSQL parameter needs a restart, run `conclave cluster restart --rolling
    /// --postgres-only`.
    #[command(after_help = "Examples:\n  conclave cluster settings set max_connections 300\n  \
        conclave cluster settings set workflows.task_retries=10 trusted_proxies=192.0.2.5,192.0.2.6")]
    Set {
        #[command(flatten)]
        args: ChangeArgs,
        /// A key such as `retention.audit_days`, a PostgreSQL parameter such as `max_connections`, or NAME=VALUE.
        name: String,
        /// The new value, or further NAME=VALUE pairs.
        #[arg(allow_negative_numbers = true)]
        value: Vec<String>,
    },
    /// Remove the cluster's value, so that each node's file or the default applies.
    Unset {
        #[command(flatten)]
        args: ChangeArgs,
        /// A key, a section such as `tls`, or a PostgreSQL parameter.
        name: String,
    },
    /// Print the settings that the cluster stores as YAML, without their secrets.
    Export(NodeArgs),
    /// Set all keys of a YAML file together.
    #[command(after_help = "Example:\n  conclave cluster settings apply settings.yaml --dry-run")]
    Apply {
        #[command(flatten)]
        args: ChangeArgs,
        /// A file in the format of `export`, or `-` for standard input.
        file: PathBuf,
        /// Unset the keys and parameters that the file does not contain.
        #[arg(long)]
        prune: bool,
    },
    /// Store the cluster-wide keys of this node's configuration file in the cluster.
    Import(ChangeArgs),
}

pub(super) async fn run(command: SettingsCommand) -> Result<()> {
    match command {
        SettingsCommand::Show { node, name } => show::show(&node, name.as_deref()).await,
        SettingsCommand::List(node) => postgres::list(&node).await,
        SettingsCommand::Set { args, name, value } => set(&args, &name, &value).await,
        SettingsCommand::Unset { args, name } => unset(&args, &name).await,
        SettingsCommand::Export(node) => document::export(&node).await,
        SettingsCommand::Apply { args, file, prune } => document::apply(&args, &file, prune).await,
        SettingsCommand::Import(args) => {
            let mut change = Change::begin(&args.node).await?;
            import_from_file(&mut change.settings, &change.file, |key| {
                !sources::is_reloaded_file(key)
            })?;
            change.finish(&args).await
        }
    }
}

/// Returns whether a name can only mean a PostgreSQL parameter.
fn is_parameter(name: &str) -> bool {
    !name.contains('.') && Key::within(name).next().is_none()
}

/// Returns the key that the cluster can store under this name.
fn cluster_key(name: &str) -> Result<&'static Key> {
    let Some(key) = Key::find(name) else {
        let section = name.rsplit_once('.').map_or(name, |(section, _)| section);
        let similar: Vec<&str> = Key::within(section).map(|key| key.name.as_str()).collect();
        ensure!(
            !similar.is_empty(),
            "{name}: unknown key; `conclave cluster settings show` lists the keys"
        );
        bail!("{name}: unknown key; this section has {}", similar.join(", "));
    };
    ensure!(
        key.scope.is_cluster,
        "{name}: this key belongs to each node; set it in the node's configuration file"
    );
    Ok(key)
}

fn assignments<'a>(first: &'a str, rest: &'a [String]) -> Result<Vec<(&'a str, &'a str)>> {
    if let [value] = rest
        && !first.contains('=')
    {
        return Ok(vec![(first, value)]);
    }
    let mut pairs: Vec<(&str, &str)> = Vec::new();
    for argument in [first].into_iter().chain(rest.iter().map(String::as_str)) {
        let pair = argument.split_once('=');
        let (name, value) = pair.context("give NAME VALUE, or NAME=VALUE pairs; quote a value that contains spaces")?;
        ensure!(
            pairs.iter().all(|(other, _)| *other != name),
            "{name}: it is given twice"
        );
        pairs.push((name, value));
    }
    Ok(pairs)
}

async fn set(args: &ChangeArgs, first: &str, rest: &[String]) -> Result<()> {
    identity(&args.node.load()?)?;
    let pairs = assignments(first, rest)?;
    if let [(name, value)] = pairs[..]
        && is_parameter(name)
        && !args.dry_run
    {
        return postgres::put(&args.node, name, Some(value)).await;
    }
    let mut change = Change::begin(&args.node).await?;
    for (name, text) in pairs {
        if is_parameter(name) {
            change.set_parameter(name, Some(text))?;
        } else {
            change.set(name, cluster_key(name)?.parse_argument(text))?;
        }
    }
    change.finish(args).await
}

async fn unset(args: &ChangeArgs, name: &str) -> Result<()> {
    if is_parameter(name) && !args.dry_run {
        return postgres::put(&args.node, name, None).await;
    }
    let mut change = Change::begin(&args.node).await?;
    if is_parameter(name) {
        change.set_parameter(name, None)?;
    } else {
        change.unset(name)?;
    }
    change.finish(args).await
}

/// Sets keys for another command, and waits until the running nodes have applied them. Returns whether any
/// value has changed.
pub(crate) async fn set_values(node: &NodeArgs, values: &[(&str, Value)]) -> Result<bool> {
    let mut change = Change::begin(node).await?;
    for (name, value) in values {
        change.set(name, value.clone())?;
    }
    change.validate(false).await?;
    let committed = change.commit().await?;
    for note in change.wait(committed.revision).await? {
        eprintln!("note: {note}");
    }
    Ok(committed.is_changed)
}

/// Runs `conclave cluster certificates install`.
pub(super) async fn install_certificate(node: &NodeArgs, certificate: &str, key: &str) -> Result<()> {
    let files = [
        ("tls.certificate_file", json!(certificate)),
        ("tls.key_file", json!(key)),
    ];
    let is_changed = set_values(node, &files).await?;
    let text =
        "installed the certificate for all nodes, including those that join later; repeat this command to renew it";
    node.print_change(is_changed, json!({"installed": true}), text);
    Ok(())
}
