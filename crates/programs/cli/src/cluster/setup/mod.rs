//! `conclave setup`: turns a machine with the package into a running node. Each step checks whether it is already
//! done, so the command can be repeated after a success or a failure.

mod config_file;
mod systemd;
mod wait;

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use conclave_config::{DEFAULT_FILE, Host, NodeConfig, Ports, VirtualIpSection};
use conclave_consensus::identity_dir;
use conclave_net::{JoinSecret, NodeIdentity};
use conclave_node::doctor::{Verdict, examine};
use conclave_status::{ClusterStatus, VirtualIpStatus};
use conclave_types::Credential;
use serde_json::json;

use super::{NodeArgs, lifecycle, settings, tokens, virtual_ip};
use crate::doctor::format_checks;
use crate::out::print_line;
use crate::state_copy::fetch_state;

/// The file in the identity directory that has the fingerprint of each CA whose token this command has accepted.
const ACCEPTED_CAS_FILE: &str = "setup-ca-fingerprints";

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
    /// Join the cluster of the member at this address, instead of creating one.
    #[arg(long, value_name = "MEMBER", requires = "token")]
    join: Option<String>,
    /// The join token. Prefer the environment variable, which other accounts cannot see.
    #[arg(long, env = "CONCLAVE_JOIN_TOKEN", hide_env_values = true, requires = "join")]
    token: Option<Credential>,
    /// Take the place of this node. One that is down is removed at once, and a running one when this machine has
    /// copied the data. The command waits until the replacement is complete.
    #[arg(long, value_name = "NODE", requires = "join", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    replace: Option<String>,
    /// An unused address in the nodes' subnet, which the cluster keeps on a ready node.
    #[arg(long, value_name = "ADDRESS", conflicts_with = "join")]
    virtual_ip: Option<IpAddr>,
    /// A DNS name for the virtual IP, which the nodes add to their certificates.
    #[arg(long, value_name = "NAME", requires = "virtual_ip", value_parser = parse_host)]
    virtual_ip_name: Option<Host>,
    /// The planned number of nodes. A join command is printed for each one that is missing.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9), conflicts_with = "join")]
    nodes: u8,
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
    /// The administrator's password, if this run has created the cluster.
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
        let planned = config_file::plan(&self.command)?;
        conclave_runtime::set_timeout_scale(planned.config.timeout_scale);
        conclave_net::set_insecure_hosts(&planned.config.insecure_hosts);
        let identity = conclave_node::check_config(&planned.config)?;
        match &identity {
            Some(identity) => self.check_member(&planned.config, identity)?,
            None => self.add_node(&planned.config).await?,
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
        if let Some(old) = &self.command.replace {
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
        if let Some(token) = &self.command.token {
            JoinSecret::parse(token.expose())?;
        }
        systemd::check_installed()
    }

    /// Checks that an existing node is the one that the options describe. The token may be used or expired.
    fn check_member(&self, config: &NodeConfig, identity: &NodeIdentity) -> Result<()> {
        conclave_node::check_known_address(config, identity)?;
        if let Some(old) = &self.command.replace {
            super::replacement::check_repeated(config, old)?;
        }
        self.check_token_ca(config, identity)
    }

    fn check_token_ca(&self, config: &NodeConfig, identity: &NodeIdentity) -> Result<()> {
        let Some(token) = &self.command.token else {
            return Ok(());
        };
        let own_ca = JoinSecret::for_ca(&identity.ca_bundle.pem())?.ca_fingerprint;
        let token_ca = JoinSecret::parse(token.expose())?.ca_fingerprint;
        let file = identity_dir(&config.data_dir).join(ACCEPTED_CAS_FILE);
        let accepted = accept_ca(&file, &own_ca, &token_ca);
        let has_same_ca = accepted.with_context(|| format!("failed to update {}", file.display()))?;
        ensure!(
            has_same_ca,
            "this machine already belongs to cluster {}, and the token has another CA: use a new token of this \
             cluster, or run `conclave cluster leave` and wipe {} to join another one",
            identity.cluster_id,
            config.data_dir.display()
        );
        Ok(())
    }

    /// Checks the machine, and creates or joins the cluster.
    async fn add_node(&mut self, config: &NodeConfig) -> Result<()> {
        if let Some(address) = self.command.virtual_ip {
            virtual_ip::check_unused(config, address).context("--virtual-ip")?;
        }
        self.disable_system_services()?;
        self.check_machine(config).await?;
        let node = format!("{} at {}", config.node.name, config.node.address);
        if let Some((peer, token)) = self.command.join.as_ref().zip(self.command.token.clone()) {
            let identity = lifecycle::join_through(config, token, peer, self.command.replace.clone()).await?;
            self.record(format!("joined cluster {} as {node}", identity.cluster_id));
            return self.check_token_ca(config, &identity);
        }
        let (created, password) = lifecycle::create_cluster(config).await?;
        self.record(format!("created cluster {} with {node}", created.cluster_id));
        if !self.command.node.is_json() {
            print_line(format!("user admin, password {password} (shown only once)"));
        }
        self.password = Some(password.into());
        Ok(())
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
        let peers = Vec::from_iter(self.command.member_host()?);
        let mut checks = examine(config, &peers, &std::env::current_exe()?).await?;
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
        if self.command.join.is_some() {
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
        for _ in members.len()..usize::from(self.command.nodes) {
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
    /// Returns the address in `--join` without its port.
    fn member_host(&self) -> Result<Option<String>> {
        let Some(member) = &self.join else {
            return Ok(None);
        };
        let with_port = lifecycle::with_default_port(member);
        let (host, _) = conclave_net::split_host_port(&with_port).context("--join: HOST or HOST:PORT is expected")?;
        let host = parse_host(host).map_err(anyhow::Error::msg).context("--join")?;
        Ok(Some(host.to_string()))
    }
}

/// Returns whether a token's CA is or was this node's. An accepted CA is recorded in `file`, because automation keeps
/// passing the same token after the cluster has replaced its CA.
fn accept_ca(file: &Path, own_ca: &str, token_ca: &str) -> std::io::Result<bool> {
    let accepted = match std::fs::read_to_string(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        text => text?,
    };
    if accepted.lines().any(|line| line == token_ca) {
        return Ok(true);
    }
    if token_ca != own_ca {
        return Ok(false);
    }
    conclave_runtime::durable::write(file, format!("{accepted}{token_ca}\n").as_bytes(), 0o644)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::accept_ca;

    #[test]
    fn setup_accepts_its_old_token_after_the_ca_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("fingerprints");
        for (own_ca, token_ca) in [("first", "first"), ("second", "second"), ("second", "first")] {
            assert!(accept_ca(&file, own_ca, token_ca).unwrap());
            assert!(!accept_ca(&file, own_ca, "foreign").unwrap());
        }
    }
}
