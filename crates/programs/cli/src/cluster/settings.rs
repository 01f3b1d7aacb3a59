//! `conclave cluster settings`: manages PostgreSQL parameters for the whole cluster.

use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use conclave_cluster_state::Command as Proposal;
use conclave_config::NodeConfig;
use conclave_postgres::parameters::{PARAMETER_SETTING, check};
use serde_json::{Value, json};

use super::NodeArgs;
use super::status::fetch_status;

#[derive(Subcommand)]
pub(crate) enum SettingsCommand {
    /// List the parameters that are set, and those that need a restart.
    List(NodeArgs),
    /// Set a parameter on all nodes.
    ///
    /// If it needs a restart, run `conclave cluster restart --rolling --postgres-only`.
    #[command(after_help = "Example:\n  conclave cluster settings set max_connections 300")]
    Set {
        #[command(flatten)]
        node: NodeArgs,
        /// The parameter's name, such as `max_connections`.
        name: String,
        /// The new value, such as `300` or `64MB`.
        value: String,
    },
    /// Reset a parameter to its default.
    Unset {
        #[command(flatten)]
        node: NodeArgs,
        /// The parameter's name.
        name: String,
    },
}

pub(super) async fn run(command: SettingsCommand) -> Result<()> {
    match command {
        SettingsCommand::List(node) => list(&node).await,
        SettingsCommand::Set { node, name, value } => {
            check(&name, &value)?;
            validate_with_postgres(&node.load()?, &name, &value)?;
            put(&node, &name, Value::String(value)).await
        }
        SettingsCommand::Unset { node, name } => put(&node, &name, Value::Null).await,
    }
}

async fn put(node: &NodeArgs, name: &str, value: Value) -> Result<()> {
    if value.is_null() {
        // The value is a placeholder, because only the name needs to be validated.
        check(name, "1000")?;
    }
    let (_, admin) = node.connect()?;
    let key = format!("{PARAMETER_SETTING}{name}");
    let proposal = Proposal::PutSetting {
        key,
        value: value.clone(),
    };
    admin.propose(proposal).await?;
    let text = match value.as_str() {
        Some(value) => format!("{name} is {value}"),
        None => format!("{name} has its default value"),
    };
    let text = format!(
        "{text}; `conclave cluster settings list` shows whether this needs a restart, and `conclave cluster \
         restart --rolling --postgres-only` performs one"
    );
    node.print_result(&json!({"name": name, "value": value}), &text);
    Ok(())
}

/// Validates a value with the local `postgres` binary before it is committed. An invalid value would prevent every
/// server from starting.
fn validate_with_postgres(config: &NodeConfig, name: &str, value: &str) -> Result<()> {
    let bin = conclave_postgres::programs_dir(&config.data_dir, config.postgres_bin_dir.as_deref())?;
    let dir = config.data_dir.join("settings-check");
    std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    let file = dir.join("postgresql.conf");
    std::fs::write(&file, "").with_context(|| format!("write {}", file.display()))?;
    let output = Command::new(bin.join("postgres"))
        .args(["-C", name, "-c", &format!("{name}={value}"), "-D"])
        .arg(&dir)
        .output()
        .with_context(|| format!("run {}", bin.join("postgres").display()))?;
    std::fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let reason: Vec<&str> = stderr
            .lines()
            .filter_map(|line| line.split_once("FATAL:").or_else(|| line.split_once("HINT:")))
            .map(|(_, reason)| reason.trim())
            .collect();
        bail!("PostgreSQL rejected {name} = {value}: {}", reason.join(" "));
    }
    Ok(())
}

async fn list(node: &NodeArgs) -> Result<()> {
    let status = fetch_status(&node.load()?).await?;
    let mut lines = Vec::new();
    let mut nodes = Vec::new();
    let mut desired = Value::Null;
    for member in status["nodes"].as_array().into_iter().flatten() {
        let parameters = &member["report"]["parts"]["postgres"]["details"]["parameters"];
        if !parameters["wanted"].is_null() {
            desired = parameters["wanted"].clone();
        }
        let name = member["name"].as_str().unwrap_or("?");
        for pending in parameters["pending"].as_array().into_iter().flatten() {
            lines.push(format!(
                "! {name}: {} is {}, {} after a restart",
                pending["name"].as_str().unwrap_or("?"),
                pending["running"],
                pending["wanted"]
            ));
        }
        for pending in parameters["pending_restart"].as_array().into_iter().flatten() {
            lines.push(format!("! {name}: {} needs a restart", pending.as_str().unwrap_or("?")));
        }
        nodes.push(json!({
            "name": member["name"], "pending": parameters["pending"], "pending_restart": parameters["pending_restart"],
        }));
    }
    let set = desired.as_object().into_iter().flatten();
    let mut text: Vec<String> = set
        .map(|(name, value)| format!("{name:<28} {}", value.as_str().unwrap_or("?")))
        .collect();
    if text.is_empty() {
        text.push("no parameters are set: all have their default values".to_owned());
    }
    text.extend(lines);
    node.print_result(&json!({"parameters": desired, "nodes": nodes}), &text.join("\n"));
    Ok(())
}
