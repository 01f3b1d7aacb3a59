//! Selects the addresses of an agent's network (docs/applications/agents.md#agent-networks).

use std::collections::BTreeMap;

use conclave_agent_protocol::ClusterEndpoints;
use conclave_attempts::KnownEndpoints;
use conclave_store::AgentRow;

use crate::{AgentConfig, AgentManager, AgentManagerError, authority_fingerprints};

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
        let name = network.unwrap_or(DEFAULT_NETWORK);
        let addresses = self.options.networks.borrow().get(name).cloned();
        self.cluster_at(addresses.unwrap_or_default())
    }

    /// Returns the endpoints with these addresses, followed by the name of the virtual IP. That name leads an agent to
    /// a cluster that was restored at other addresses. It never stands alone, because a host may not reach it.
    pub(crate) fn cluster_at(&self, mut addresses: Vec<String>) -> ClusterEndpoints {
        let name = self.options.virtual_ip_name.borrow().clone();
        let fallback_host = name.filter(|name| !addresses.is_empty() && !addresses.contains(name));
        addresses.extend(fallback_host.clone());
        ClusterEndpoints {
            rest_host: addresses,
            fallback_host,
            rest_port: self.options.rest_port,
            broker_port: self.options.broker.address().port,
            authorities: self.options.access.authorities.pem().to_string(),
        }
    }

    pub(crate) fn has_address(&self, address: &str) -> bool {
        let networks = self.options.networks.borrow();
        let name = self.options.virtual_ip_name.borrow();
        networks.values().flatten().chain(&*name).any(|own| own == address)
    }

    /// Returns whether the cluster has retired all addresses or all CAs that an agent has acknowledged. The name of
    /// the virtual IP does not count, because its DNS record may still lead elsewhere.
    pub fn is_stranded(&self, agent: &AgentRow) -> bool {
        let pem = self.options.access.authorities.signing_pem();
        let networks = self.options.networks.borrow();
        let current = KnownEndpoints {
            addresses: networks.values().flatten().cloned().collect(),
            authorities: authority_fingerprints(&pem).collect(),
        };
        are_retired(&agent.session.known, &current)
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
             agents.networks in the managers' configuration",
            known.join(", ")
        )))
    }
}

fn are_retired(known: &KnownEndpoints, current: &KnownEndpoints) -> bool {
    let lacks_address = !known.addresses.is_empty() && known.addresses.is_disjoint(&current.addresses);
    let lacks_ca = !known.authorities.is_empty() && known.authorities.is_disjoint(&current.authorities);
    lacks_address || lacks_ca
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_stranded_without_a_current_address_or_ca() {
        let endpoints = |addresses: &str, authorities: &str| KnownEndpoints {
            addresses: addresses.split_whitespace().map(str::to_owned).collect(),
            authorities: authorities.split_whitespace().map(str::to_owned).collect(),
        };
        let current = endpoints("node2 node3", "new");
        assert!(are_retired(&endpoints("node1", "new"), &current));
        assert!(are_retired(&endpoints("node2", "old"), &current));
        assert!(!are_retired(&endpoints("node1 node2", "old new"), &current));
        assert!(!are_retired(&endpoints("", ""), &current));
    }
}
