//! `conclave database`: logins for people, and upgrades of PostgreSQL.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Subcommand;
use conclave_auth::new_secret;
use conclave_consensus::StoppedNode;
use conclave_postgres::{DATABASE, Login, Logins, StoppedDatabase, superuser_password};
use conclave_runtime::account::Account;
use serde_json::json;

use crate::cluster::{Node, identity, take_stopped};

const PASSWORD_LENGTH: usize = 24;

#[derive(Subcommand)]
pub(crate) enum DatabaseCommand {
    /// Logins for people, with `psql` say. They read everything, passwords' hashes and sealed secrets too.
    #[command(subcommand)]
    Login(LoginCommand),
    /// Bring the database to a newer major version of PostgreSQL. The node must be stopped, and the only one of its cluster.
    Upgrade {
        #[command(flatten)]
        node: Node,
        /// The folder of the newer version's programs [default: that of the newest installed one].
        #[arg(long)]
        to: Option<PathBuf>,
    },
}

#[derive(Subcommand)]
pub(crate) enum LoginCommand {
    /// Make one, and show its password once.
    Create {
        #[command(flatten)]
        node: Node,
        /// Its name.
        name: String,
        /// Let it change data, too.
        #[arg(long)]
        writes: bool,
    },
    /// List them.
    List(Node),
    /// Remove one, and end its connections.
    Remove {
        #[command(flatten)]
        node: Node,
        /// Its name.
        name: String,
    },
}

/// The logins, and where clients find the database.
async fn open(node: &Node) -> Result<(Logins, String, u16)> {
    let config = node.load()?;
    if config.external_database.is_some() {
        bail!("the database is not the cluster's: make logins where it is looked after");
    }
    let (host, port) = (config.proxy_address().to_string(), config.ports.database_proxy);
    Ok((Logins::open(&identity(&config)?, &host, port).await?, host, port))
}

pub(crate) async fn run(command: DatabaseCommand) -> Result<ExitCode> {
    match command {
        DatabaseCommand::Login(command) => login(command).await?,
        DatabaseCommand::Upgrade { node, to } => upgrade(&node, to.as_deref()).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// As a restore does: beside the present database, which is replaced only by a whole one.
async fn upgrade(node: &Node, to: Option<&Path>) -> Result<()> {
    let config = node.load()?;
    let password = superuser_password(&identity(&config)?);
    let _folder = take_stopped(&config).await?;
    let stopped = StoppedNode::open(&config.data_dir).await?;
    let others = stopped.others().join(", ");
    if !others.is_empty() {
        bail!(
            "{others} may hold newer data, and a standby can't follow a primary of another version: start this node, make it the active one, \
             remove the others, and stop it again. They join anew afterwards"
        );
    }
    let account = Account::for_children(&config.accounts.postgres)?;
    let place = StoppedDatabase::open(&config.data_dir, config.postgres_bin_dir.as_deref(), account)?;
    if !place.has_data() {
        bail!("this node has no database of its own");
    }
    let to = to.map(std::path::absolute).transpose()?;
    let upgraded = place.upgrade(to.as_deref(), password).await?;
    place.begin_replacing()?;
    let peer_address = format!("{}:{}", config.node.address, config.ports.peer);
    stopped
        .go_on_with_database(&peer_address, upgraded.system_id.clone(), 1)
        .await?;
    place.replace(&upgraded.data)?;
    let mut text = format!(
        "the database is of PostgreSQL {} now; the former one is in {}\n",
        upgraded.version,
        config.data_dir.join("postgres/data.old").display()
    );
    if to.is_some() || config.postgres_bin_dir.is_some() {
        text += "let postgres_bin_dir of all nodes name the new version's programs, ";
    }
    text += "start this node, let the others join anew, and make a new backup";
    node.answer(
        &json!({"version": upgraded.version, "system_id": upgraded.system_id}),
        &text,
    );
    Ok(())
}

async fn login(command: LoginCommand) -> Result<()> {
    match command {
        LoginCommand::Create { node, name, writes } => {
            let (logins, host, port) = open(&node).await?;
            let (password, login) = (new_secret(PASSWORD_LENGTH), Login { name, writes });
            logins.create(&login, &password).await?;
            let value = json!({"name": login.name, "writes": writes, "password": password, "host": host, "port": port});
            let text = format!(
                "password: {password}\npsql 'host={host} port={port} dbname={DATABASE} user={}'",
                login.name
            );
            node.answer(&value, &text);
        }
        LoginCommand::List(node) => {
            let all = open(&node).await?.0.list().await?;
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
            node.answer(&json!(all), &lines.join("\n"));
        }
        LoginCommand::Remove { node, name } => {
            open(&node).await?.0.remove(&name).await?;
            node.answer(&json!({"removed": name}), &format!("{name} is no login any more"));
        }
    }
    Ok(())
}
