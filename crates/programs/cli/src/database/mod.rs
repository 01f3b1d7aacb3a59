//! `conclave database`: manages database users, accepts or rebuilds a database, and upgrades PostgreSQL.

mod accept;
mod lost_writes;
mod rebuild;
mod upgrade;

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Subcommand;
use conclave_auth::new_secret;
use conclave_postgres::{DATABASE, DEFAULT_LOGIN_CONNECTIONS, Login, Logins};
use serde_json::json;

use crate::cluster::{NodeArgs, identity};

const PASSWORD_LENGTH: usize = 24;

#[derive(Subcommand)]
pub(crate) enum DatabaseCommand {
    /// Manage database users, for example for `psql`.
    ///
    /// These users can read all tables, including password hashes and encrypted secrets.
    #[command(subcommand)]
    Login(LoginCommand),
    /// Read or delete the data that this node keeps because the cluster has lost writes.
    #[command(subcommand)]
    LostWrites(lost_writes::LostWritesCommand),
    /// Accept a database that was restored to an earlier time, or replaced.
    ///
    /// Lists the affected files and the held work. With --confirm, the cluster quarantines the files that the database
    /// does not know, and ends the hold.
    #[command(after_help = "Example:\n  conclave database accept --confirm")]
    Accept(accept::AcceptCommand),
    /// Replace a node's copy of the database with a copy of the primary's.
    ///
    /// If the node is the primary, another one takes over first. The old data stays in `postgres/data.before-rebuild`.
    /// A node with a damaged page is rebuilt automatically.
    #[command(after_help = "Example:\n  conclave database rebuild node2")]
    Rebuild {
        #[command(flatten)]
        node: NodeArgs,
        /// Name of the node.
        name: String,
        /// Withdraw a request whose copy has not been completed.
        #[arg(long)]
        cancel: bool,
    },
    /// Upgrade to the newest PostgreSQL major version that all nodes have installed.
    ///
    /// Clients wait while the data is copied. In a single-node cluster, stop the node first.
    Upgrade(NodeArgs),
}

#[derive(Subcommand)]
pub(crate) enum LoginCommand {
    /// Create a database user, and print its password once.
    #[command(after_help = "Example:\n  conclave database login create ada")]
    Create {
        #[command(flatten)]
        node: NodeArgs,
        /// Name of the new user.
        name: String,
        /// Also allow writes.
        #[arg(long)]
        writes: bool,
        /// The maximum number of concurrent sessions.
        #[arg(long, default_value_t = DEFAULT_LOGIN_CONNECTIONS, value_parser = clap::value_parser!(u16).range(1..))]
        connections: u16,
    },
    /// List the database users.
    List(NodeArgs),
    /// Remove a database user, and close its connections.
    Remove {
        #[command(flatten)]
        node: NodeArgs,
        /// Name of the user to remove.
        name: String,
    },
}

/// Connects to the database to manage logins. Also returns the host and port that clients should use.
async fn open_logins(node: &NodeArgs) -> Result<(Logins, String, u16)> {
    let config = node.load()?;
    if config.external_database.is_some() {
        bail!("this cluster uses an external database: create logins with its own tools");
    }
    let host = config.proxy_address().to_string();
    let port = config.ports.database_proxy;
    Ok((Logins::open(&identity(&config)?, &host, port).await?, host, port))
}

pub(crate) async fn run(command: DatabaseCommand) -> Result<ExitCode> {
    match command {
        DatabaseCommand::Login(command) => login(command).await?,
        DatabaseCommand::LostWrites(command) => lost_writes::run(command).await?,
        DatabaseCommand::Accept(command) => accept::run(command).await?,
        DatabaseCommand::Rebuild {
            node,
            name,
            cancel: true,
        } => rebuild::cancel(&node, &name).await?,
        DatabaseCommand::Rebuild { node, name, .. } => rebuild::run(&node, &name).await?,
        DatabaseCommand::Upgrade(node) => upgrade::run(&node).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn login(command: LoginCommand) -> Result<()> {
    match command {
        LoginCommand::Create {
            node,
            name,
            writes,
            connections,
        } => {
            let (logins, host, port) = open_logins(&node).await?;
            let password = new_secret(PASSWORD_LENGTH);
            let login = Login {
                name,
                writes,
                connections: Some(connections),
            };
            let is_created = logins.create(&login, &password).await?;
            let password = is_created.then_some(password);
            let value = json!({"name": login.name, "writes": writes, "password": password, "host": host, "port": port});
            let first_line = match &password {
                Some(password) => format!("password: {password}"),
                None => "the login already exists, and keeps its password".to_owned(),
            };
            let text = format!(
                "{first_line}\npsql 'host={host} port={port} dbname={DATABASE} user={}'",
                login.name
            );
            node.print_change(is_created, value, &text);
        }
        LoginCommand::List(node) => {
            let all = open_logins(&node).await?.0.list().await?;
            let lines: Vec<String> = all
                .iter()
                .map(|login| {
                    format!(
                        "{}  {}",
                        login.name,
                        if login.writes { "reads and writes" } else { "reads" }
                    )
                })
                .collect();
            let text = if lines.is_empty() {
                "there are no database logins".to_owned()
            } else {
                lines.join("\n")
            };
            node.print_result(&json!(all), &text);
        }
        LoginCommand::Remove { node, name } => {
            let is_removed = open_logins(&node).await?.0.remove(&name).await?;
            let text = match is_removed {
                true => format!("removed login {name}"),
                false => format!("there is no login {name:?}"),
            };
            node.print_change(is_removed, json!({"removed": name}), &text);
        }
    }
    Ok(())
}
