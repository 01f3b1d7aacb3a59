//! Finds the agents that a command or a setting would cut off by retiring a CA or an address
//! (docs/applications/agents.md#changes-to-the-cluster).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use conclave_agent_manager::{AgentRoster, authority_fingerprints};
use conclave_cluster_state::ClusterState;
use conclave_config::{NodeConfig, SettingsCopy};
use conclave_store::{AgentEndpoints, Store};

use super::{NodeArgs, identity};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const NEXT_CA_TIMEOUT: Duration = Duration::from_secs(15);
/// An upgrade of the managers leaves the agents running, and one of version 0.4 acknowledges with its second heartbeat.
const AWAITED_HEARTBEATS: u32 = 3;
const MIN_WAIT: Duration = Duration::from_secs(15);
const MAX_WAIT: Duration = Duration::from_secs(300);
const REPAIR: &str = "`cfy agents install` reinstalls a stranded agent over SSH; others need a new install script. \
    Pause the host_failure policies of these deployments, or they may replace the stranded hosts";

/// The option of the commands that retire a CA or an address.
#[derive(clap::Args, Clone, Copy, Default)]
pub(crate) struct AgentArgs {
    /// Do not wait for agents, and continue even if some will be cut off until they are reinstalled.
    #[arg(long)]
    pub(super) strand_agents: bool,
}

enum Retirement {
    /// The current CA gives way to the one with this fingerprint.
    Authority { next: String },
    Addresses {
        retired: BTreeSet<String>,
        remaining: BTreeSet<String>,
    },
}

impl Retirement {
    fn strands(&self, agent: &AgentEndpoints) -> bool {
        let known = &agent.known;
        match self {
            Self::Authority { next } => !known.authorities.contains(next),
            Self::Addresses { retired, remaining } => known.loses_last_address(retired, remaining),
        }
    }

    fn describe(&self, agents: &[AgentEndpoints]) -> String {
        let missing = match self {
            Self::Authority { .. } => "the next CA",
            Self::Addresses { .. } => "any address that remains",
        };
        let mut text = format!("these agents have not acknowledged {missing}:");
        for agent in agents {
            let contact = agent.heartbeat.map_or(", no heartbeats", |_| "");
            let place = format!("tenant {}, deployment {}", agent.tenant, agent.deployment);
            text += &format!("\n  {} ({place}{contact})", agent.name);
        }
        text
    }

    fn warn(&self, mut agents: Vec<AgentEndpoints>) {
        agents.retain(|agent| self.strands(agent));
        if !agents.is_empty() {
            eprintln!("warning: {}\n{REPAIR}", self.describe(&agents));
        }
    }

    /// Waits for the agents that send heartbeats, and fails if any agent would be stranded.
    async fn wait_for_agents(&self, config: &NodeConfig, options: &AgentArgs) -> Result<()> {
        let store = conclave_node::open_store(config, &identity(config)?)?;
        let started_at = Instant::now();
        let mut is_announced = false;
        loop {
            let mut agents = read_agents(&store, config).await;
            if options.strand_agents {
                self.warn(agents);
                return Ok(());
            }
            agents.retain(|agent| self.strands(agent));
            if agents.is_empty() {
                return Ok(());
            }
            let longest_heartbeat = agents.iter().filter_map(|agent| agent.heartbeat).max();
            let wait = longest_heartbeat.map(|seconds| Duration::from_secs(seconds.into()) * AWAITED_HEARTBEATS);
            if wait.is_none_or(|wait| started_at.elapsed() >= wait.clamp(MIN_WAIT, MAX_WAIT)) {
                bail!(
                    "nothing was changed, because {}\nBring them online and repeat the command, or add \
                     --strand-agents. {REPAIR}",
                    self.describe(&agents)
                );
            }
            if !std::mem::replace(&mut is_announced, true) {
                eprintln!("waiting for heartbeats, because {}", self.describe(&agents));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Reads the agents. Without a database it uses the roster, because removing a node may be the database's repair.
async fn read_agents(store: &Store, config: &NodeConfig) -> Vec<AgentEndpoints> {
    let reason = match tokio::time::timeout(READ_TIMEOUT, store.agent_endpoints()).await {
        Ok(Ok(agents)) => return agents,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the database did not respond".to_owned(),
    };
    eprintln!("warning: failed to list the agents ({reason}); using this node's last list");
    let mut agents = read_roster(config).agents;
    agents.iter_mut().for_each(|agent| agent.heartbeat = None);
    agents
}

fn read_roster(config: &NodeConfig) -> AgentRoster {
    AgentRoster::load(&config.data_dir).unwrap_or_else(|error| {
        eprintln!("warning: failed to read this node's list of agents ({error}); check `cfy agents list` afterwards");
        AgentRoster::default()
    })
}

/// Waits until every agent has the CA of a key generation.
pub(super) async fn before_ca_switch(config: &NodeConfig, generation: &str, options: &AgentArgs) -> Result<()> {
    let deadline = Instant::now() + NEXT_CA_TIMEOUT;
    let certificate = loop {
        let current = identity(config)?.member_keys.generations().current;
        if current.id == generation {
            break current.authority;
        }
        if Instant::now() > deadline {
            bail!("this node does not have the next CA yet: repeat the command after the key rotation");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let next = authority_fingerprints(&certificate).next();
    let next = next.context("the next CA has no certificate")?;
    Retirement::Authority { next }.wait_for_agents(config, options).await
}

/// Waits until every agent has the address of a node other than `name`, which defaults to this node.
pub(super) async fn before_removal(node: &NodeArgs, name: Option<&str>, options: &AgentArgs) -> Result<()> {
    let (config, admin) = node.connect()?;
    let name = name.unwrap_or(&config.node.name);
    let inspection = admin.inspect().await.context(
        "a removal needs a majority of the nodes; if that is permanently lost, see `conclave cluster recover --help`",
    )?;
    let mut retired = BTreeSet::new();
    let mut remaining = BTreeSet::new();
    for member in &inspection.nodes {
        let addresses = if member.name == name {
            &mut retired
        } else {
            &mut remaining
        };
        addresses.insert(member.address.clone());
        addresses.extend(
            inspection
                .agent_addresses
                .get(&member.id)
                .into_iter()
                .flatten()
                .cloned(),
        );
    }
    // The removal itself rejects an unknown node and the last node.
    if retired.is_empty() || remaining.is_empty() {
        return Ok(());
    }
    let retirement = Retirement::Addresses { retired, remaining };
    retirement.wait_for_agents(&config, options).await
}

/// Checks that no agent depends on an address or a name of the virtual IP that is about to be replaced or removed.
pub(super) async fn before_virtual_ip_change(
    before: &NodeConfig,
    after: &NodeConfig,
    state: &ClusterState,
    options: &AgentArgs,
) -> Result<()> {
    let kept = virtual_ip_addresses(after);
    let retired = &virtual_ip_addresses(before) - &kept;
    if retired.is_empty() {
        return Ok(());
    }
    let mut addresses: BTreeSet<String> = state.agent_networks().into_values().flatten().collect();
    // Without an address, the name leads to no node.
    if after.virtual_ip.address.is_some() {
        addresses.extend(kept);
    }
    let remaining = &addresses - &retired;
    Retirement::Addresses { retired, remaining }
        .wait_for_agents(before, options)
        .await
}

fn virtual_ip_addresses(config: &NodeConfig) -> BTreeSet<String> {
    let address = config.virtual_ip.address.as_ref().map(ToString::to_string);
    let name = config.virtual_ip.name.as_ref().map(ToString::to_string);
    address.into_iter().chain(name).collect()
}

/// Names the agents that know only the former addresses of the nodes in the `NAME=ADDRESS` assignments.
pub(super) fn warn_about_move(node: &NodeArgs, assignments: &[String]) -> Result<()> {
    let AgentRoster { mut nodes, agents } = read_roster(&node.load()?);
    let mut retired = BTreeSet::new();
    for (name, address) in assignments.iter().filter_map(|text| text.split_once('=')) {
        retired.extend(nodes.insert(name.to_owned(), address.to_owned()));
    }
    let remaining = nodes.into_values().collect();
    Retirement::Addresses { retired, remaining }.warn(agents);
    Ok(())
}

pub(super) fn warn_about_recovery(node: &NodeArgs) -> Result<()> {
    let config = node.load()?;
    warn_about_single_node(&config, read_roster(&config).agents);
    Ok(())
}

/// Names the agents that know neither the name of the virtual IP nor an address of this node, which becomes the only
/// member.
pub(crate) fn warn_about_single_node(config: &NodeConfig, agents: Vec<AgentEndpoints>) {
    let retired = agents.iter().flat_map(|agent| agent.known.addresses.clone()).collect();
    let own_addresses = config.agents.networks.values().chain([&config.node.address]);
    let mut remaining: BTreeSet<String> = own_addresses.map(ToString::to_string).collect();
    remaining.extend(stored_virtual_ip_name(config));
    Retirement::Addresses { retired, remaining }.warn(agents);
}

/// Reads the name from the node's copy of the settings, which a restore has replaced since `config` was loaded.
fn stored_virtual_ip_name(config: &NodeConfig) -> Option<String> {
    let copy = SettingsCopy::read(&config.data_dir)
        .inspect_err(|error| eprintln!("warning: failed to read virtual_ip.name: {error}"))
        .ok()?;
    Some(copy.values.get("virtual_ip.name")?.as_str()?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_stranded_when_its_last_known_address_is_retired() {
        let addresses = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        let retirement = Retirement::Addresses {
            retired: addresses("node3 balancer"),
            remaining: addresses("node4 balancer"),
        };
        for (known, expected) in [
            ("node1 node2 node3", true),
            ("node3 node4", false),
            ("balancer", false),
            ("node1", false),
            ("", true),
        ] {
            let mut agent = AgentEndpoints::default();
            agent.known.addresses = addresses(known);
            assert_eq!(retirement.strands(&agent), expected, "{known}");
        }
    }
}
