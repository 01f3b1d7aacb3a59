//! `conclave setup`: turns a machine with the package into a running node. Each step checks whether it is already
//! done, so the command can be repeated after a success or a failure.

mod config_file;
mod systemd;
mod wait;

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Result, bail, ensure};
use conclave_config::{DEFAULT_FILE, Host, NodeConfig, Ports, VirtualIpSection};
use conclave_consensus::FIRST_NODE_ID;
use conclave_net::NodeIdentity;
use conclave_node::doctor::{Verdict, examine};
use conclave_status::{ClusterStatus, VirtualIpStatus};
use conclave_types::Credential;
use conclave_virtual_ip::VirtualIpError;
use serde_json::json;

use super::init::{self, AdminPasswordArgs};
use super::join::{self, JoinArgs, JoinPlan, PeerAddress, PeerChecks};
use super::{NodeArgs, settings, tokens, virtual_ip};
use crate::doctor::format_checks;
use crate::out::print_line;
use crate::state_copy::fetch_state;

const DEFAULT_NODES: u8 = 3;

#[derive(clap::Args)]
pub(crate) struct SetupCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// The IP address or DNS name at which others reach this machine [default: its address on the route to the member
    /// or to the virtual IP].
    #[arg(long, value_parser = parse_host)]
    address: Option<Host>,
    /// The node's name [default: the host name].
    #[arg(long)]
    name: Option<String>,
    /// Join the cluster of the members at these addresses, separated by commas, instead of creating one. The list may
    /// contain this machine.
    #[arg(long, value_name = "MEMBERS", value_delimiter = ',', value_parser = PeerAddress::parse)]
    join: Vec<PeerAddress>,
    #[command(flatten)]
    join_options: JoinArgs,
    #[command(flatten)]
    password: AdminPasswordArgs,
    /// An unused address in the nodes' subnet, which the cluster keeps on a ready node.
    #[arg(long, value_name = "ADDRESS")]
    virtual_ip: Option<IpAddr>,
    /// A DNS name for the virtual IP, which the nodes add to their certificates.
    #[arg(long, value_name = "NAME", requires = "virtual_ip", value_parser = parse_host)]
    virtual_ip_name: Option<Host>,
    /// The planned number of nodes. If the cluster has that many, a machine with a reusable token replaces one that is
    /// down, or waits. Without --join, a join command is printed for each node that is missing, by default of three.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: Option<u8>,
    /// Stop and disable the system's PostgreSQL, RabbitMQ and InfluxDB, which use the node's ports. Their data is kept.
    #[arg(long)]
    disable_system_services: bool,
}

fn parse_host(text: &str) -> Result<Host, String> {
    Host::try_from(text.to_owned())
}

/// One run of the command.
struct Setup {
    command: SetupCommand,
    /// A description of each step that has changed something.
    changes: Vec<String>,
    /// The administrator's password, if this run has generated it.
    password: Option<Credential>,
}

pub(crate) async fn run(command: SetupCommand) -> Result<()> {
    let mut setup = Setup {
        command,
        changes: Vec::new(),
        password: None,
    };
    let result = setup.run().await;
    if let Some(password) = &setup.password
        && result.is_err()
        && setup.command.node.is_json()
    {
        // The next run cannot show the password.
        print_line(json!({"changed": true, "admin": {"username": "admin", "password": password.expose()}}));
    }
    result
}

impl Setup {
    async fn run(&mut self) -> Result<()> {
        self.check_environment()?;
        let plan = self.command.join_plan()?;
        let password = self.command.read_password()?;
        let planned = config_file::plan(&self.command)?;
        conclave_runtime::set_timeout_scale(planned.config.timeout_scale);
        conclave_net::set_insecure_hosts(&planned.config.insecure_hosts);
        let identity = conclave_node::check_config(&planned.config)?;
        match &identity {
            Some(identity) => check_member(&planned.config, identity, plan.as_ref()).await?,
            None => self.add_node(&planned.config, plan.as_ref(), password).await?,
        }
        // The file is written last, so that a rejected name or address can be corrected with another option.
        if planned.write(self.command.node.config_file())? {
            self.record(format!("wrote {DEFAULT_FILE}"));
        }
        self.disable_system_services()?;
        if systemd::start_manager()? {
            self.record("enabled and started the service".into());
        }
        let config = self.command.node.load()?;
        if let Some(old) = &self.command.join_options.replace {
            super::replacement::follow(&self.command.node, old).await?;
            self.report(&format!("{} has replaced {old}", config.node.name));
        }
        wait::until_ready(&config).await?;
        if !self.changes.is_empty() {
            wait::until_settled(&config).await?;
        }
        self.set_virtual_ip().await?;
        let status = super::fetch_status(&config).await?;
        let join_commands = self.join_commands().await?;
        self.print_summary(&config, &status, &join_commands);
        Ok(())
    }

    fn report(&self, text: &str) {
        if self.command.node.is_json() {
            eprintln!("{text}");
        } else {
            print_line(text);
        }
    }

    fn record(&mut self, change: String) {
        self.report(&change);
        self.changes.push(change);
    }

    fn check_environment(&self) -> Result<()> {
        let is_root = nix::unistd::Uid::effective().is_root();
        ensure!(
            is_root,
            "this account is not permitted to set up a node: run the command as root"
        );
        ensure!(
            self.command.node.config_file() == Path::new(DEFAULT_FILE),
            "--config: the service reads {DEFAULT_FILE}: with another file, use `conclave cluster init` or `join`"
        );
        let section = VirtualIpSection {
            address: self.command.virtual_ip,
            name: self.command.virtual_ip_name.clone(),
            interface: None,
            never_hold: false,
        };
        section.validate().map_err(anyhow::Error::msg)?;
        systemd::check_installed()
    }

    /// Checks the machine, and creates or joins the cluster.
    async fn add_node(
        &mut self,
        config: &NodeConfig,
        plan: Option<&JoinPlan>,
        chosen_password: Option<Credential>,
    ) -> Result<()> {
        if plan.is_none() {
            self.check_virtual_ip_unused(config)?;
        }
        self.disable_system_services()?;
        self.check_machine(config).await?;
        let node = format!("{} at {}", config.node.name, config.node.address);
        if let Some(plan) = plan {
            if let Some(joined) = join::join(config, plan, PeerChecks::Run).await? {
                if let Some(old) = &joined.removed_node {
                    self.record(format!("removed {old}, which was down"));
                }
                self.record(format!("joined cluster {} as {node}", joined.identity.cluster_id));
                return Ok(());
            }
            self.check_virtual_ip_unused(config)?;
        }
        let token = plan.and_then(JoinPlan::reusable_token);
        let (created, password) = init::create_cluster(config, chosen_password, token).await?;
        self.record(format!("created cluster {} with {node}", created.cluster_id));
        if let Some(password) = password.as_ref().filter(|_| !self.command.node.is_json()) {
            print_line(format!("user admin, password {} (shown only once)", password.expose()));
        }
        self.password = password;
        Ok(())
    }

    fn check_virtual_ip_unused(&self, config: &NodeConfig) -> Result<()> {
        let Some(address) = self.command.virtual_ip else {
            return Ok(());
        };
        let Err(error) = virtual_ip::check_unused(config, address) else {
            return Ok(());
        };
        if let Some(VirtualIpError::InUse { mac, .. }) = error.downcast_ref::<VirtualIpError>() {
            bail!(
                "--virtual-ip: {address} is in use by the machine with the MAC address {mac}, so the cluster probably \
                 exists already. To join it, run `conclave cluster join-token create` on one of its nodes, and here \
                 `conclave setup --join ADDRESS` with that node's address; add `--replace NODE` if this machine was \
                 reinstalled. For a separate cluster, choose an unused address"
            );
        }
        Err(error.context("--virtual-ip"))
    }

    fn disable_system_services(&mut self) -> Result<()> {
        if !self.command.disable_system_services {
            return Ok(());
        }
        let units = systemd::conflicting_units()?;
        if !units.is_empty() {
            systemd::disable(&units)?;
            self.record(format!("disabled {}", units.join(", ")));
        }
        Ok(())
    }

    async fn check_machine(&self, config: &NodeConfig) -> Result<()> {
        let mut checks = examine(config, &[], &std::env::current_exe()?).await?;
        checks.retain(|check| check.verdict != Verdict::Ok);
        if !checks.is_empty() {
            self.report(&format_checks(&checks));
        }
        checks.retain(|check| check.verdict == Verdict::Failed);
        let has_port_conflict = checks.iter().any(|check| check.name == "ports");
        ensure!(
            !has_port_conflict || systemd::conflicting_units()?.is_empty(),
            "ports of the node are in use: unless something else needs the system's PostgreSQL, RabbitMQ or \
             InfluxDB, add --disable-system-services"
        );
        ensure!(
            checks.is_empty(),
            "this machine has failed a check: fix it, and run this command again"
        );
        Ok(())
    }

    async fn set_virtual_ip(&mut self) -> Result<()> {
        let Some(address) = self.command.virtual_ip else {
            return Ok(());
        };
        let config = self.command.node.load()?;
        // A machine that joins later must not undo a change of the address with its old options.
        if !self.command.join.is_empty() && super::identity(&config)?.node_id != FIRST_NODE_ID {
            return Ok(());
        }
        let mut values = Vec::new();
        if config.virtual_ip.address != Some(address) {
            values.push(("virtual_ip.address", json!(address)));
        }
        let name = &self.command.virtual_ip_name;
        if name.is_some() && *name != config.virtual_ip.name {
            values.push(("virtual_ip.name", json!(name)));
        }
        if !values.is_empty() {
            settings::set_values(&self.command.node, &values).await?;
            self.record("set the virtual IP".into());
        }
        wait::until_held(&config, address).await
    }

    /// Returns a command with a new token for each node that the cluster lacks, or whose join is unfinished.
    async fn join_commands(&self) -> Result<Vec<String>> {
        if !self.command.join.is_empty() {
            return Ok(Vec::new());
        }
        let (config, admin) = self.command.node.connect()?;
        let mut arguments = config.node.address.to_string();
        if config.ports.peer != Ports::default().peer {
            arguments = format!("'{}'", conclave_net::host_port(&arguments, config.ports.peer));
        }
        if self.command.disable_system_services {
            arguments.push_str(" --disable-system-services");
        }
        let state = fetch_state(&self.command.node).await?;
        let mut members: Vec<_> = state.nodes().values().collect();
        members.retain(|node| node.name == config.node.name || !state.has_never_started(node.id));
        let mut commands = Vec::new();
        for _ in members.len()..usize::from(self.command.nodes.unwrap_or(DEFAULT_NODES)) {
            let token = admin.create_join_token(tokens::LIFETIME).await?;
            commands.push(format!("CONCLAVE_JOIN_TOKEN={token} conclave setup --join {arguments}"));
        }
        Ok(commands)
    }

    fn print_summary(&self, config: &NodeConfig, status: &ClusterStatus, join_commands: &[String]) {
        let health = status.status.as_str();
        let mut lines = vec![format!("{} is ready, and the cluster is {health}", config.node.name)];
        lines.extend(
            status
                .causes
                .iter()
                .map(|cause| format!("! {}: {}", cause.what, cause.why)),
        );
        lines.extend(status.virtual_ip.as_ref().map(VirtualIpStatus::describe));
        if !join_commands.is_empty() {
            lines.push("run one of these commands on each other machine, within 24 hours:".into());
            lines.extend(join_commands.iter().map(|command| format!("  {command}")));
        }
        let admin = self
            .password
            .as_ref()
            .map(|password| json!({"username": "admin", "password": password.expose()}));
        let value = json!({
            "changed": !self.changes.is_empty(),
            "changes": self.changes,
            "cluster_id": status.cluster_id,
            "status": status.status,
            "virtual_ip": status.virtual_ip,
            "admin": admin,
            "join_commands": join_commands,
        });
        self.command.node.print_result(&value, &lines.join("\n"));
    }
}

impl SetupCommand {
    fn join_plan(&self) -> Result<Option<JoinPlan>> {
        if self.join.is_empty() {
            ensure!(
                !self.join_options.is_given(),
                "a join token and the other options of a join need --join with the addresses of the nodes"
            );
            return Ok(None);
        }
        self.join_options.plan(&self.join, self.nodes).map(Some)
    }

    /// Reads the password, and checks that the options of a new cluster can apply.
    fn read_password(&self) -> Result<Option<Credential>> {
        let password = self.password.read()?;
        let may_create = self.join.is_empty() || self.join_options.bootstrap;
        ensure!(
            may_create || (password.is_none() && self.virtual_ip.is_none()),
            "--virtual-ip and --admin-password-file apply only to a new cluster: add --bootstrap, or omit them"
        );
        Ok(password)
    }
}

/// Checks that an existing node is the one that the options describe. The token may be used, expired or revoked.
async fn check_member(config: &NodeConfig, identity: &NodeIdentity, plan: Option<&JoinPlan>) -> Result<()> {
    conclave_node::check_known_address(config, identity)?;
    match plan {
        Some(plan) => join::check_repeated(config, identity, plan).await,
        None => join::check_not_removed(config, identity, &[]).await,
    }
}
