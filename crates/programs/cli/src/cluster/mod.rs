//! `conclave cluster`: manages the lifecycle of a cluster and its nodes.
//!
//! Every command reads the configuration of a local node and authenticates as that node. It prints human-readable text,
//! or one JSON object with `--json`. Exit codes are 0 for success, 1 for failure (standard error gives the cause and
//! the remedy), and 2 for incorrect usage. `status` also exits with 1 if the cluster is unavailable.

mod drain;
mod history;
mod init;
mod join;
mod lifecycle;
mod lockout;
mod recovery;
mod replacement;
mod restart;
pub(crate) mod settings;
pub(crate) mod setup;
mod status;
pub(crate) mod stranded_agents;
mod switchover;
mod tokens;
mod upgrade;
mod virtual_ip;
mod watch;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Subcommand;
use conclave_config::NodeConfig;
use conclave_consensus::{AdminClient, identity_dir};
use conclave_net::NodeIdentity;
use serde_json::Value;

use crate::out::print_line;
use stranded_agents::AgentArgs;

pub(crate) use conclave_restore::stopped_node::{identity, lock_stopped_data_dir, salvage_state};
pub(crate) use status::{fetch_from_status_api, fetch_status};

#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a cluster with this node as its first member.
    ///
    /// Prints the password of the user `admin` once. Start the manager afterwards. With systemd, `conclave setup` does
    /// both.
    #[command(after_help = "Example:\n  conclave cluster init")]
    Init {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        password: init::AdminPasswordArgs,
    },
    /// Join a cluster with a token.
    ///
    /// Start the manager afterwards. After --replace, repeat the command to follow the progress.
    #[command(after_help = "Example:\n  CONCLAVE_JOIN_TOKEN=... conclave cluster join --peer 192.0.2.11")]
    Join(Box<join::JoinCommand>),
    /// Remove this node from its cluster.
    ///
    /// If it is the leader or the primary, another node takes over first. The command fails unless the other nodes
    /// have the database and all files.
    Leave {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        agents: AgentArgs,
    },
    /// Remove another node from the cluster, and stop accepting its certificate.
    #[command(after_help = "Example:\n  conclave cluster remove node3")]
    Remove {
        #[command(flatten)]
        node: NodeArgs,
        /// Name of the node to remove.
        name: String,
        /// Remove the node even if it may have the only copy of some files or commits.
        #[arg(long)]
        accept_data_loss: bool,
        #[command(flatten)]
        agents: AgentArgs,
    },
    /// Make a node the Raft leader and the PostgreSQL primary (a planned switchover).
    #[command(after_help = "Example:\n  conclave cluster set-active node2")]
    SetActive {
        #[command(flatten)]
        node: NodeArgs,
        /// Name of the node that takes over.
        name: String,
    },
    /// Change the addresses of nodes, keeping their data.
    ///
    /// Stop the nodes that move, and change `node.address` in their configurations. Then run this command on each of
    /// them with the same list, and start them.
    #[command(after_help = "Example:\n  conclave cluster set-addresses node2=192.0.2.22 node3=node3.example.org")]
    SetAddresses {
        #[command(flatten)]
        node: NodeArgs,
        /// The name and the new address of each node that moves.
        #[arg(required = true, value_name = "NAME=ADDRESS")]
        addresses: Vec<String>,
    },
    /// Restart the cluster one node at a time, with the active node last.
    ///
    /// Before a manager restarts, it finishes the custom workflows that run on it. The leader drives the restart, so
    /// that continues if this command is killed. Ctrl-C cancels it. If the same restart is already running, the
    /// command follows that one.
    #[command(after_help = "Example:\n  conclave cluster restart --rolling")]
    Restart {
        #[command(flatten)]
        node: NodeArgs,
        /// Restart one node at a time (required).
        #[arg(long, required = true)]
        rolling: bool,
        /// End the restart that is running. No more nodes are restarted.
        #[arg(long, conflicts_with_all = ["rolling", "postgres_only", "workflow_timeout"])]
        cancel: bool,
        /// Restart only PostgreSQL, not the managers.
        #[arg(long)]
        postgres_only: bool,
        /// Restart a node after this many seconds even if custom workflows still run on it. Those that are not
        /// resumable fail [default: no limit].
        #[arg(long, value_name = "SECONDS", conflicts_with = "postgres_only")]
        workflow_timeout: Option<u64>,
    },
    /// Move all work away from a node, for example before a reboot.
    ///
    /// The node hands over its executions, the leadership and the primary, and takes no new work. The command waits
    /// until the node's running operations have finished. The node stays drained until `undrain`, also after a reboot.
    #[command(after_help = "Example:\n  conclave cluster drain node2 --timeout 3600")]
    Drain {
        #[command(flatten)]
        node: NodeArgs,
        /// Name of the node.
        name: String,
        /// Stop waiting after this many seconds, and exit with 1. The node stays drained [default: no limit].
        #[arg(long)]
        timeout: Option<u64>,
    },
    /// Let a drained node take work again.
    #[command(after_help = "Example:\n  conclave cluster undrain node2")]
    Undrain {
        #[command(flatten)]
        node: NodeArgs,
        /// Name of the node.
        name: String,
    },
    /// Pause or resume automatic failover of the database.
    #[command(subcommand)]
    Failover(FailoverCommand),
    /// Hold or finalize an upgrade of Conclave.
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Manage the settings and PostgreSQL parameters of all nodes.
    #[command(subcommand)]
    Settings(settings::SettingsCommand),
    /// Manage the tokens that let nodes join.
    #[command(subcommand)]
    JoinToken(TokenCommand),
    /// Manage certificates and the cluster's CA.
    #[command(subcommand)]
    Certificates(CertificateCommand),
    /// List the nodes and their roles.
    Nodes(NodeArgs),
    /// Show the cluster's health as this node sees it.
    ///
    /// Exits with 1 if the cluster is unavailable, and with 0 if it is healthy or degraded.
    Status(NodeArgs),
    /// Back up the cluster state: members, settings, encryption keys and the file manifest.
    ///
    /// The backup contains neither the database nor the contents of files. Protect it like a password.
    /// `conclave backup create` includes the same state.
    #[command(after_help = "Example:\n  conclave cluster backup /root/cluster-state.backup")]
    Backup {
        #[command(flatten)]
        node: NodeArgs,
        /// Path of the backup file to write.
        file: PathBuf,
    },
    /// Restore the cluster state on a new node, after all nodes were lost.
    #[command(after_help = "Example:\n  conclave cluster restore /root/cluster-state.backup")]
    Restore {
        #[command(flatten)]
        node: NodeArgs,
        /// A file written by `conclave cluster backup`.
        file: PathBuf,
        /// Restore a separate copy for a test, although nodes of the original cluster respond.
        #[arg(long)]
        rehearsal: bool,
    },
    /// Turn this stopped node into a single-node cluster, after a majority was permanently lost.
    ///
    /// This is also how one of two nodes continues alone. The command contacts the other nodes first, and fails
    /// if their responses show that a majority may still exist. It also fails if the backup target has data that this
    /// node lacks, or cannot be read.
    Recover {
        #[command(flatten)]
        node: NodeArgs,
        /// Confirm that the other nodes are lost and will never start again.
        #[arg(long)]
        i_have_lost_the_majority: bool,
        /// Recover without reading the backup target, and give up the writes that only it has.
        #[arg(long)]
        discard_archived_writes: bool,
    },
    /// List what happened in a period, with the account, the drill or the failure behind each event.
    ///
    /// The history reaches back at least 13 months. It needs neither the database nor a quorum.
    #[command(after_help = "Examples:\n  \
        conclave cluster history --since 2h\n  \
        conclave cluster history --since '2026-11-10 03:00' --until '2026-11-10 03:30' --json")]
    History(history::HistoryCommand),
    /// Print cluster events as they happen, until interrupted.
    Watch(NodeArgs),
}

#[derive(Subcommand)]
pub(crate) enum FailoverCommand {
    /// Keep the primary where it is, even if it fails, for example during network maintenance.
    ///
    /// The status is degraded until `resume`. `set-active` moves a running primary, and Raft still elects leaders.
    Pause(NodeArgs),
    /// Replace a failed primary automatically again.
    Resume(NodeArgs),
}

#[derive(Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a one-time join token that is valid for 24 hours, or add a reusable one.
    Create {
        #[command(flatten)]
        node: NodeArgs,
        /// Add the reusable token in this file, which is valid until it is revoked. Generate it with `openssl rand -hex
        /// 32`.
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
    },
    /// List the unused one-time tokens and the reusable ones.
    List(NodeArgs),
    /// Revoke a join token.
    Revoke {
        #[command(flatten)]
        node: NodeArgs,
        /// The token's ID, as `list` shows it.
        id: String,
    },
}

#[derive(Subcommand)]
pub(crate) enum CertificateCommand {
    /// Install or renew your own certificate for the API, the console and the status port of all nodes.
    ///
    /// The cluster stores both files. `conclave cluster settings unset tls` removes them.
    #[command(after_help = "Example:\n  conclave cluster certificates install chain.pem key.pem")]
    Install {
        #[command(flatten)]
        node: NodeArgs,
        /// A PEM file with the certificate, followed by those of its CAs.
        certificate: String,
        /// A PEM file with its private key, without a passphrase.
        key: String,
    },
    /// Give every node a new key and certificate, and prepare the next CA.
    Rotate(NodeArgs),
    /// Set additional names for the nodes' certificates, such as a load balancer's.
    #[command(after_help = "Example:\n  conclave cluster certificates set-names manager.example.org 192.0.2.10")]
    SetNames {
        #[command(flatten)]
        node: NodeArgs,
        /// Host names and IP addresses. They replace the previous list; give none to clear it.
        names: Vec<String>,
    },
    /// Confirm that all clients have the `ca.pem` with the renewed CA, which ends the warning `authority_renewed`.
    ConfirmRenewal(NodeArgs),
    /// Switch to the next CA.
    ///
    /// Clients whose `ca.pem` predates the last `rotate` or node removal can no longer connect. The command waits
    /// until every agent has the next CA.
    ReplaceAuthority {
        #[command(flatten)]
        node: NodeArgs,
        /// Confirm that all clients trust the new CA.
        #[arg(long, required = true)]
        clients_know_it: bool,
        #[command(flatten)]
        agents: AgentArgs,
    },
}

/// Options shared by all commands that act on a node.
#[derive(clap::Args)]
pub(crate) struct NodeArgs {
    /// Path of the node's configuration file.
    #[arg(long, env = "CONCLAVE_CONFIG", default_value = conclave_config::DEFAULT_FILE)]
    config: PathBuf,
    /// Output JSON.
    #[arg(long)]
    json: bool,
}

impl NodeArgs {
    pub(crate) fn load(&self) -> Result<NodeConfig> {
        let config = conclave_config::load(&self.config)?;
        // A command must not take a node on a slow network for a stopped one.
        conclave_runtime::set_timeout_scale(config.timeout_scale);
        conclave_net::set_insecure_hosts(&config.insecure_hosts);
        Ok(config)
    }

    /// Loads the configuration and creates an admin client for the running node.
    pub(crate) fn connect(&self) -> Result<(NodeConfig, AdminClient)> {
        let config = self.load()?;
        let admin = AdminClient::new(identity(&config)?, &config.node.address, config.ports.peer)?;
        Ok((config, admin))
    }

    /// Returns whether `--json` was given.
    pub(crate) fn is_json(&self) -> bool {
        self.json
    }

    /// Returns the path of the configuration file, as it was given.
    pub(crate) fn config_file(&self) -> &std::path::Path {
        &self.config
    }

    pub(crate) fn print_result(&self, value: &Value, text: &str) {
        if self.json {
            print_line(value);
        } else {
            print_line(text);
        }
    }

    /// Prints the result of an administrative command. `value` is an object, and gets the field `changed`.
    pub(crate) fn print_change(&self, is_changed: bool, mut value: Value, text: &str) {
        value["changed"] = is_changed.into();
        self.print_result(&value, text);
    }
}

/// Returns the node's identity, or `None` if it has none. An unreadable one is an error.
fn existing_identity(config: &NodeConfig) -> Result<Option<NodeIdentity>> {
    let file = identity_dir(&config.data_dir).join("node.json");
    let exists = file.try_exists().with_context(|| format!("read {}", file.display()))?;
    exists.then(|| identity(config)).transpose()
}

pub(crate) async fn run(command: ClusterCommand) -> Result<ExitCode> {
    match command {
        ClusterCommand::Init { node, password } => init::run(&node, &password).await?,
        ClusterCommand::Join(command) => join::run(*command).await?,
        ClusterCommand::Leave { node, agents } => lifecycle::leave(&node, &agents).await?,
        ClusterCommand::Remove {
            node,
            name,
            accept_data_loss,
            agents,
        } => lifecycle::remove(&node, &name, accept_data_loss, &agents).await?,
        ClusterCommand::SetActive { node, name } => switchover::set_active(&node, &name).await?,
        ClusterCommand::SetAddresses { node, addresses } => {
            lifecycle::set_addresses(&node, &addresses).await?;
        }
        ClusterCommand::Restart { node, cancel: true, .. } => restart::cancel(&node).await?,
        ClusterCommand::Restart {
            node,
            postgres_only,
            workflow_timeout,
            ..
        } => restart::rolling(&node, postgres_only, workflow_timeout).await?,
        ClusterCommand::Drain { node, name, timeout } => drain::drain(&node, &name, timeout).await?,
        ClusterCommand::Undrain { node, name } => drain::undrain(&node, &name).await?,
        ClusterCommand::Failover(FailoverCommand::Pause(node)) => switchover::set_failover_paused(&node, true).await?,
        ClusterCommand::Failover(FailoverCommand::Resume(node)) => {
            switchover::set_failover_paused(&node, false).await?
        }
        ClusterCommand::Upgrade(command) => upgrade::run(command).await?,
        ClusterCommand::Settings(command) => settings::run(command).await?,
        ClusterCommand::JoinToken(TokenCommand::Create { node, token_file }) => {
            tokens::create(&node, token_file.as_deref()).await?;
        }
        ClusterCommand::JoinToken(TokenCommand::List(node)) => tokens::list(&node).await?,
        ClusterCommand::JoinToken(TokenCommand::Revoke { node, id }) => tokens::revoke(&node, &id).await?,
        ClusterCommand::Certificates(CertificateCommand::Install { node, certificate, key }) => {
            settings::install_certificate(&node, &certificate, &key).await?;
        }
        ClusterCommand::Certificates(CertificateCommand::Rotate(node)) => lifecycle::rotate(&node).await?,
        ClusterCommand::Certificates(CertificateCommand::ConfirmRenewal(node)) => {
            lifecycle::confirm_renewal(&node).await?
        }
        ClusterCommand::Certificates(CertificateCommand::ReplaceAuthority { node, agents, .. }) => {
            lifecycle::replace_ca(&node, &agents).await?;
        }
        ClusterCommand::Certificates(CertificateCommand::SetNames { node, names }) => {
            lifecycle::set_names(&node, &names).await?
        }
        ClusterCommand::Nodes(node) => status::nodes(&node).await?,
        ClusterCommand::Backup { node, file } => recovery::backup(&node, &file).await?,
        ClusterCommand::Restore { node, file, rehearsal } => recovery::restore(&node, &file, rehearsal).await?,
        ClusterCommand::Recover {
            node,
            i_have_lost_the_majority,
            discard_archived_writes,
        } => {
            recovery::recover(&node, i_have_lost_the_majority, discard_archived_writes).await?;
            stranded_agents::warn_about_recovery(&node)?;
        }
        ClusterCommand::History(command) => history::run(command).await?,
        ClusterCommand::Watch(node) => watch::watch(&node).await?,
        ClusterCommand::Status(node) => return status::status(&node).await,
    }
    Ok(ExitCode::SUCCESS)
}
