//! The virtual IP and its holder, as the nodes report them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{ClusterStatus, NodeReport, Reachability};

/// The address that the cluster keeps on a ready node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct VirtualIpStatus {
    pub address: IpAddr,
    /// The DNS name of the address.
    pub name: Option<String>,
    /// The name of the node that has the address. It is absent if no responding node has it.
    pub holder: Option<String>,
    /// The ports on which the other nodes reach the address. The field is omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reachable_ports: Vec<u16>,
}

impl VirtualIpStatus {
    pub(crate) fn of(status: &ClusterStatus, reachability: &Reachability) -> Option<Self> {
        let own = status.own_report().and_then(NodeReport::virtual_ip);
        let configured = own.or_else(|| status.reports().find_map(NodeReport::virtual_ip))?;
        let claims = status.reports().filter_map(|report| {
            let details = report.virtual_ip()?;
            let epoch = details.held_in_epoch?;
            (details.address == configured.address).then_some((epoch, &report.name))
        });
        let mut reachable_ports = Vec::from_iter(reachability.confirmed_ports.clone());
        if let Some(failure) = &reachability.failure {
            let has_failed =
                |port: &u16| failure.unreachable_ports.contains(port) || failure.untrusted_ports.contains(port);
            reachable_ports.retain(|port| !has_failed(port));
        }
        Some(Self {
            reachable_ports,
            address: configured.address,
            name: configured.name.clone(),
            holder: claims.max().map(|(_, name)| name.clone()),
        })
    }

    /// Describes the address and its holder in one line.
    pub fn describe(&self) -> String {
        let name = self.name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
        let holder = self.holder.as_deref().unwrap_or("no responding node");
        format!("the virtual IP {}{name} is on {holder}", self.address)
    }
}
