//! Manages PostgreSQL parameters for the whole cluster.

use anyhow::{Context, Result, bail, ensure};
use conclave_cluster_state::settings::POSTGRES_PARAMETER;
use conclave_cluster_state::{ClusterState, Command, Rejection};
use conclave_config::NodeConfig;
use conclave_consensus::ConsensusError;
use conclave_postgres::parameters::check;
use conclave_status::NodeReport;
use serde_json::json;

use crate::cluster::{NodeArgs, fetch_status};
use crate::state_copy::fetch_state;

pub(super) fn validate(config: &NodeConfig, name: &str, value: Option<&str>) -> Result<()> {
    if config.external_database.is_some() && value.is_some() {
        bail!("{name}: this cluster uses an external database, so set PostgreSQL's parameters with its own tools");
    }
    // Without a value, only the name needs to be validated.
    check(name, value.unwrap_or("1000"))?;
    value.map_or(Ok(()), |value| validate_with_postgres(config, name, value))
}

/// Stores a parameter that was read in `state`. Returns `false` if it already had the value, or if a concurrent command
/// has stored the same one.
pub(super) async fn store(node: &NodeArgs, state: &ClusterState, name: &str, value: Option<&str>) -> Result<bool> {
    let key = POSTGRES_PARAMETER.of(name).key().to_owned();
    let stored_in = |state: &ClusterState| state.settings().get(&key).cloned().unwrap_or_default();
    let value = json!(value);
    if stored_in(state) == value {
        return Ok(false);
    }
    let command = Command::SwapSetting {
        key: key.clone(),
        expected: stored_in(state),
        value: value.clone(),
    };
    let (_, admin) = node.connect()?;
    match admin.propose(command).await {
        Ok(_) => Ok(true),
        Err(ConsensusError::Rejected(Rejection::SettingChanged(_))) => {
            ensure!(
                stored_in(&fetch_state(node).await?) == value,
                "another command changed {name} at the same time; repeat this one"
            );
            Ok(false)
        }
        Err(error) => Err(error).with_context(|| format!("failed to store {name}; repeat the command")),
    }
}

pub(super) async fn put(node: &NodeArgs, name: &str, value: Option<&str>) -> Result<()> {
    validate(&node.load()?, name, value)?;
    let is_changed = store(node, &fetch_state(node).await?, name, value).await?;
    let text = match &value {
        Some(value) => format!("{name} is {value}"),
        None => format!("{name} has its default value"),
    };
    let text = format!(
        "{text}; `conclave cluster settings list` shows whether this needs a restart, and `conclave cluster \
         restart --rolling --postgres-only` performs one"
    );
    node.print_change(is_changed, json!({"name": name, "value": value}), &text);
    Ok(())
}

/// Validates a value with the local `postgres` binary before it is committed. An invalid value would prevent every
/// server from starting.
fn validate_with_postgres(config: &NodeConfig, name: &str, value: &str) -> Result<()> {
    let bin = conclave_postgres::programs_dir(&config.data_dir, config.postgres_bin_dir.as_deref())?;
    let dir = tempfile::tempdir_in(&config.data_dir).context("create a directory in data_dir")?;
    let file = dir.path().join("postgresql.conf");
    std::fs::write(&file, "").with_context(|| format!("write {}", file.display()))?;
    let output = conclave_postgres::server_inquiry(&bin)
        .args(["-C", name, "-c", &format!("{name}={value}"), "-D"])
        .arg(dir.path())
        .output()
        .with_context(|| format!("run {}", bin.join("postgres").display()))?;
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

pub(super) async fn list(node: &NodeArgs) -> Result<()> {
    let status = fetch_status(&node.load()?).await?;
    let mut lines = Vec::new();
    let mut nodes = Vec::new();
    let mut desired = None;
    for member in &status.nodes {
        let name = &member.name;
        let server = member.report.as_ref().and_then(NodeReport::managed_postgres);
        let parameters = server.map(|server| &server.parameters);
        if let Some(parameters) = parameters {
            desired = Some(&parameters.wanted);
            for pending in &parameters.pending {
                lines.push(format!(
                    "! {name}: {} is {}, {} after a restart",
                    pending.name, pending.running, pending.wanted
                ));
            }
            lines.extend(
                parameters
                    .pending_restart
                    .iter()
                    .map(|pending| format!("! {name}: {pending} needs a restart")),
            );
        }
        nodes.push(json!({
            "name": name,
            "pending": parameters.map(|parameters| &parameters.pending),
            "pending_restart": parameters.map(|parameters| &parameters.pending_restart),
        }));
    }
    let set = desired.into_iter().flatten();
    let mut text: Vec<String> = set.map(|(name, value)| format!("{name:<28} {value}")).collect();
    if text.is_empty() {
        text.push("no parameters are set: all have their default values".to_owned());
    }
    text.extend(lines);
    node.print_result(&json!({"parameters": desired, "nodes": nodes}), &text.join("\n"));
    Ok(())
}
