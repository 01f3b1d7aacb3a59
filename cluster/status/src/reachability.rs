//! What the nodes have found by requesting the virtual IP as its users do. The leader keeps it in the cluster state.

use std::collections::BTreeSet;
use std::net::IpAddr;

use conclave_cluster_state::settings::{Setting, virtual_ip_reachability};
use conclave_cluster_state::{ClusterState, NodeId};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{Cause, CauseCode, ClusterStatus};

/// The combined result of the probes of one address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reachability {
    pub address: Option<IpAddr>,
    /// The ports on which a node has ever reached the address. A firewall may block the others deliberately.
    pub confirmed_ports: BTreeSet<u16>,
    /// The nodes on which the address has failed, in that order.
    pub avoided: Vec<NodeId>,
    /// The nodes on which the address worked when they last held it.
    pub proven: BTreeSet<NodeId>,
    pub failure: Option<AddressFailure>,
    /// Whether the address counts as working only because users connect to it.
    pub is_overruled: bool,
}

/// A failure that lasts until a node reaches the address again, also while the address moves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressFailure {
    pub since: Timestamp,
    /// The ports that do not respond.
    pub unreachable_ports: BTreeSet<u16>,
    /// The ports whose certificate a client would reject.
    pub untrusted_ports: BTreeSet<u16>,
    /// Whether the REST port has responded before, and no longer does.
    pub is_outage: bool,
}

impl Reachability {
    pub const SETTING: Setting<Self> = virtual_ip_reachability();

    /// Returns the result for the current address.
    pub fn read(state: &ClusterState) -> Self {
        // The component `configuration` reports an address that cannot be decoded.
        let configured = state.virtual_ip().unwrap_or_default();
        let address = configured.filter(|_| state.acts_as_production());
        let mut stored = state.setting_or_default(&Self::SETTING);
        if stored.address != address {
            return Self {
                address,
                ..Self::default()
            };
        }
        stored.avoided.retain(|node| state.nodes().contains_key(node));
        stored
    }

    /// Returns whether users cannot reach the REST API at the address.
    pub fn is_outage(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.is_outage)
    }

    pub(crate) fn causes(&self, status: &ClusterStatus) -> Vec<Cause> {
        // Without a quorum, this node's copy of the result may be outdated.
        let Some(address) = self.address.filter(|_| !status.minority) else {
            return Vec::new();
        };
        if let Some(failure) = &self.failure {
            let (code, why) = self.describe_failure(address, failure);
            return vec![Cause::new(code, "cluster/virtual_ip", why, Some(failure.since))];
        }
        let mut causes = Vec::new();
        if self.is_overruled {
            let why = format!("users connect to {address}, but the other nodes cannot, so idle times count as outages");
            causes.push(Cause::new(
                CauseCode::VirtualIpUnconfirmed,
                "cluster/virtual_ip",
                why,
                None,
            ));
        }
        for node in status.nodes.iter().filter(|node| self.avoided.contains(&node.id)) {
            let name = &node.name;
            let why = format!("the other nodes could not use {address} while {name} held it, so it was moved");
            let subject = format!("{name}/virtual_ip");
            causes.push(Cause::new(CauseCode::VirtualIpAvoidsNode, subject, why, None));
        }
        causes
    }

    fn describe_failure(&self, address: IpAddr, failure: &AddressFailure) -> (CauseCode, String) {
        if failure.unreachable_ports.is_empty() {
            let ports = list_ports(&failure.untrusted_ports);
            let why = format!("clients of {address} reject the certificate on {ports}");
            return (CauseCode::VirtualIpImpaired, why);
        }
        let ports = list_ports(&failure.unreachable_ports);
        if !failure.is_outage && failure.unreachable_ports.is_disjoint(&self.confirmed_ports) {
            let why = format!("no node has ever reached {address} on {ports}");
            return (CauseCode::VirtualIpUnconfirmed, why);
        }
        let code = match failure.is_outage {
            true => CauseCode::VirtualIpUnreachable,
            false => CauseCode::VirtualIpImpaired,
        };
        (code, format!("{address} does not respond on {ports}"))
    }
}

fn list_ports(ports: &BTreeSet<u16>) -> String {
    let numbers: Vec<String> = ports.iter().map(u16::to_string).collect();
    let noun = if numbers.len() == 1 { "port" } else { "ports" };
    format!("{noun} {}", numbers.join(", "))
}
