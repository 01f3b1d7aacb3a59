//! `conclave consul`: the Consul-compatible API of the cluster.

mod tokens;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Subcommand, ValueEnum};
use conclave_cluster_state::settings::CONSUL_ACL;
use serde_json::json;

use crate::cluster::{NodeArgs, identity};

const DEFAULT_ACL_MODE: &str = "enabled";

#[derive(Subcommand)]
pub(crate) enum ConsulCommand {
    /// Print the management token, which can also remove nodes. It changes when a node is removed.
    Token(NodeArgs),
    /// Manage the tokens of applications, for `CONSUL_HTTP_TOKEN` or Patroni's `consul.token`.
    #[command(subcommand)]
    AppToken(tokens::TokenCommand),
    /// Enable or disable token authentication.
    Acl {
        #[command(flatten)]
        node: NodeArgs,
        /// Whether requests need a token.
        mode: AclMode,
    },
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum AclMode {
    /// Require a token for everything except the cluster status.
    Enabled,
    /// Allow all requests without a token.
    Disabled,
}

pub(crate) async fn run(command: ConsulCommand) -> Result<ExitCode> {
    match command {
        ConsulCommand::Token(node) => {
            let token = conclave_consul_api::token(&identity(&node.load()?)?);
            node.print_result(&json!({"token": token}), &token);
        }
        ConsulCommand::AppToken(command) => tokens::run(command).await?,
        ConsulCommand::Acl { node, mode } => set_acl(&node, mode).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn set_acl(node: &NodeArgs, mode: AclMode) -> Result<()> {
    let (_, admin) = node.connect()?;
    let value = match mode {
        AclMode::Enabled => "enabled",
        AclMode::Disabled => "disabled",
    };
    let stored = crate::state_copy::fetch_state(node)
        .await?
        .settings()
        .get(CONSUL_ACL.key())
        .cloned();
    let is_changed = stored.unwrap_or_else(|| DEFAULT_ACL_MODE.into()) != value;
    admin.propose(CONSUL_ACL.put(&value.to_owned())).await?;
    node.print_change(
        is_changed,
        json!({"acl": value}),
        &format!("Consul API token authentication: {value}"),
    );
    Ok(())
}
