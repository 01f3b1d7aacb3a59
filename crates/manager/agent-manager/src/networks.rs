//! Selects the addresses of an agent's network (docs/applications/agent-networks.md).

use std::collections::BTreeMap;

use conclave_agent_protocol::ClusterEndpoints;

use crate::{AgentConfig, AgentManager, AgentManagerError};

/// The nodes' addresses, by network.
pub type AgentNetworks = BTreeMap<String, Vec<String>>;

const DEFAULT_NETWORK: &str = "default";

impl AgentConfig {
    /// Returns the agent's network, unless it is the default one.
    pub(crate) fn network(&self) -> Option<&str> {
        self.get_str("network").filter(|network| *network != DEFAULT_NETWORK)
    }
}

impl AgentManager {
    /// Returns the addresses and CA certificates with which the agents of a network reach the cluster. An unknown
    /// network has no addresses.
    pub fn cluster(&self, network: Option<&str>) -> ClusterEndpoints {
        let networks = self.options.networks.borrow();
        let addresses = networks.get(network.unwrap_or(DEFAULT_NETWORK));
        ClusterEndpoints {
            rest_host: addresses.cloned().unwrap_or_default(),
            rest_port: self.options.rest_port,
            broker_port: self.options.broker.address().port,
            authorities: self.options.access.authorities.pem().to_string(),
        }
    }

    pub(crate) fn has_address(&self, address: &str) -> bool {
        let networks = self.options.networks.borrow();
        networks.values().flatten().any(|own| own == address)
    }

    /// Checks that a node has the network of a host's agent.
    ///
    /// # Errors
    /// [`AgentManagerError::NonRecoverable`] with the networks that exist.
    pub fn check_network(&self, config: &AgentConfig) -> Result<(), AgentManagerError> {
        let networks = self.options.networks.borrow();
        let Some(unknown) = config.network().filter(|network| !networks.contains_key(*network)) else {
            return Ok(());
        };
        if config.install_method()? == "none" || config.proxy().is_some() {
            return Ok(());
        }
        let known: Vec<&str> = networks.keys().map(String::as_str).collect();
        Err(AgentManagerError::NonRecoverable(format!(
            "agent_config.network: no manager has the network {unknown:?}; the networks are {}. Add it to \
             agents.networks in the managers' configuration, and finalize any upgrade",
            known.join(", ")
        )))
    }
}
