//! The networks through which agents reach a node (docs/applications/agents.md#agent-networks).

use std::net::{IpAddr, UdpSocket};

use crate::{Host, NodeConfig};

const MAX_NAME_LENGTH: usize = 64;

impl NodeConfig {
    /// Returns the addresses on which the internal port and the broker listen.
    pub fn agent_listen_addresses(&self) -> Vec<IpAddr> {
        self.select_agent_addresses(|address| UdpSocket::bind((address, 0)).is_ok())
    }

    fn select_agent_addresses(&self, is_local: impl Fn(IpAddr) -> bool) -> Vec<IpAddr> {
        let advertised = self.agents.networks.values().filter_map(Host::ip);
        let local = advertised.filter(|address| is_local(*address));
        let mut selected = vec![self.listen_address()];
        for address in self.agents.listen.iter().copied().chain(local) {
            if !selected.iter().any(|other| includes(*other, address)) {
                selected.retain(|other| !includes(address, *other));
                selected.push(address);
            }
        }
        selected
    }
}

/// Returns whether a socket that is bound to `listener` also receives the connections for `address`.
fn includes(listener: IpAddr, address: IpAddr) -> bool {
    let has_family = listener.is_ipv6() || address.is_ipv4();
    listener == address || (listener.is_unspecified() && has_family)
}

pub(crate) fn validate(config: &NodeConfig) -> Result<(), String> {
    for name in config.agents.networks.keys() {
        if name == "default" {
            return Err("agents.networks.default: this network is always node.address: choose another name".into());
        }
        let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
        if !(1..=MAX_NAME_LENGTH).contains(&name.len()) || !name.chars().all(is_allowed) {
            return Err(format!(
                "agents.networks: the name {name:?} must have 1 to {MAX_NAME_LENGTH} letters, digits and - _ ."
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn config(agents: &Value) -> NodeConfig {
        let node = json!({"name": "a", "address": "10.0.0.1"});
        serde_json::from_value(json!({"node": node, "data_dir": "/data", "agents": agents})).unwrap()
    }

    #[test]
    fn agent_ports_listen_once_on_each_local_address() {
        let networks = json!({"a": "10.1.0.1", "b": "10.1.0.1", "nat": "192.0.2.1", "name": "lb.example.org"});
        for (listen, expected) in [
            (json!([]), "[10.0.0.1, 10.1.0.1]"),
            (json!(["10.0.0.1", "10.2.0.1"]), "[10.0.0.1, 10.2.0.1, 10.1.0.1]"),
            (json!(["10.2.0.1", "fd00::1", "0.0.0.0"]), "[fd00::1, 0.0.0.0]"),
            (json!(["fd00::1", "::", "0.0.0.0"]), "[::]"),
        ] {
            let config = config(&json!({"networks": networks, "listen": listen}));
            let addresses = config.select_agent_addresses(|address| address.to_string().starts_with("10."));
            assert_eq!(format!("{addresses:?}"), expected);
        }
    }

    #[test]
    fn invalid_network_names_are_rejected() {
        for name in ["default", "", "a b", &"a".repeat(65)] {
            let error = validate(&config(&json!({"networks": {name: "10.1.0.1"}}))).unwrap_err();
            assert!(error.starts_with("agents.networks"), "{error}");
        }
    }
}
