//! `conclave config`: checks a node's configuration file, and applies it to the running node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use conclave_cluster_state::RequestTopic;
use conclave_config::NodeConfig;
use conclave_consensus::AdminClient;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::cluster::{NodeArgs, fetch_status};

/// Timeout for the manager to hand over, stop and start.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(120);
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Subcommand)]
pub(crate) enum ConfigCommand {
    /// Check the configuration and the files that it names, without changing anything.
    #[command(after_help = "Example:\n  conclave config check --config /etc/conclave/node.yaml.new")]
    Check(NodeArgs),
    /// Check the configuration, and restart this node's manager with it.
    ///
    /// An active node hands over first. An invalid configuration leaves the manager running.
    Reload(NodeArgs),
}

pub(crate) async fn run(command: ConfigCommand) -> Result<()> {
    let (ConfigCommand::Check(node) | ConfigCommand::Reload(node)) = &command;
    let config = node.load()?;
    let file = node.config_file().display();
    if let Some(identity) = conclave_node::check_config(&config)? {
        conclave_node::check_known_address(&config, &identity)?;
    }
    if let ConfigCommand::Reload(_) = command {
        reload(&config).await?;
        node.print_change(
            true,
            json!({"reloaded": true}),
            "the manager has restarted with the new configuration",
        );
    } else {
        node.print_result(&json!({"valid": true}), &format!("{file} is valid"));
    }
    Ok(())
}

async fn record_reload(config: &NodeConfig) -> Result<()> {
    let origin = conclave_consensus::process_origin().unwrap_or_default();
    let record = RequestTopic::Reload(&config.node.name).record(origin, conclave_runtime::clock::now());
    let admin = AdminClient::new(
        crate::cluster::identity(config)?,
        &config.node.address,
        config.ports.peer,
    )?;
    let proposed = tokio::time::timeout(RECORD_TIMEOUT, admin.propose(record)).await;
    proposed.context("the cluster is not responding")??;
    Ok(())
}

async fn reload(config: &NodeConfig) -> Result<()> {
    let manager = || conclave_node::running_manager(&config.data_dir);
    let (pid, started) = manager()?.context("this node's manager is not running")?;
    // A reload may be the repair of a node that has no quorum, so it does not depend on the record.
    if let Err(error) = record_reload(config).await {
        eprintln!("warning: the cluster's history will not name your account: {error:#}");
    }
    kill(Pid::from_raw(pid), Signal::SIGHUP).context("failed to signal the manager")?;
    let restarted = async {
        while manager()?.is_none_or(|(_, time)| time == started) || fetch_status(config).await.is_err() {
            ensure!(
                kill(Pid::from_raw(pid), None).is_ok(),
                "the manager has exited: see its log"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    tokio::time::timeout(RELOAD_TIMEOUT, restarted)
        .await
        .context("timed out waiting for the manager to restart: see its log")?
}
