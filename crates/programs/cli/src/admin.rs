//! `conclave admin`: gives an operator access with a node's own keys.

use anyhow::{Context, Result};
use clap::Subcommand;
use serde_json::json;

use crate::cluster::{NodeArgs, identity};

pub(crate) const PASSWORD_LENGTH: usize = 20;

#[derive(Subcommand)]
pub(crate) enum AdminCommand {
    /// Give a user a new password, and print it once.
    ///
    /// The command also unlocks and activates the user, and revokes the user's console sessions and API tokens.
    #[command(after_help = "Example:\n  conclave admin reset-password")]
    ResetPassword {
        #[command(flatten)]
        node: NodeArgs,
        /// Name of the user.
        #[arg(long, default_value = "admin")]
        user: String,
    },
    /// Print the address and login of this node's RabbitMQ management API.
    ///
    /// The password changes when the cluster rotates its keys.
    BrokerLogin(NodeArgs),
}

pub(crate) async fn run(command: AdminCommand) -> Result<()> {
    match command {
        AdminCommand::ResetPassword { node, user } => {
            let config = node.load()?;
            let password = conclave_auth::new_secret(PASSWORD_LENGTH);
            conclave_node::reset_password(&config, &identity(&config)?, &user, &password).await?;
            let text = format!("user {user}, password {password} (shown only once)");
            node.print_change(true, json!({"username": user, "password": password}), &text);
        }
        AdminCommand::BrokerLogin(node) => {
            let config = node.load()?;
            let user = conclave_messaging::MANAGER_USER;
            let password = conclave_messaging::current_password(&identity(&config)?);
            let port = config
                .ports
                .broker_management
                .context("ports.broker_management: the management API is turned off")?;
            let url = format!("https://{}:{port}", config.loopback());
            let text = format!("{url}\nuser {user}, password {password}");
            node.print_result(&json!({"url": url, "username": user, "password": password}), &text);
        }
    }
    Ok(())
}
