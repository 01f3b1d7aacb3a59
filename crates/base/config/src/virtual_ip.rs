//! The virtual IP (docs/operations/virtual-ip.md).

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Host;

/// The address that the cluster keeps on a ready node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct VirtualIpSection {
    /// An unused IPv4 or IPv6 address in the nodes' subnet, which the cluster
    /// [keeps on a ready node](../operations/virtual-ip.md).
    pub address: Option<IpAddr>,
    /// A DNS name for that address, which the nodes add to their certificates.
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub name: Option<Host>,
    /// This node's network interface for the address. The default is the interface whose subnet contains it.
    pub interface: Option<String>,
    /// Whether this node neither holds nor probes the address, because it is outside the users' network.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub never_hold: bool,
}

impl VirtualIpSection {
    /// Checks the values that need no access to the network.
    ///
    /// # Errors
    /// The message names the key and the fix.
    pub fn validate(&self) -> Result<(), String> {
        if let Some(address) = self.address
            && !is_assignable(address)
        {
            return Err(format!(
                "virtual_ip.address: {address} cannot move between machines: use a free address of the nodes' subnet"
            ));
        }
        if self.name.as_ref().is_some_and(|name| name.ip().is_some()) {
            return Err("virtual_ip.name: must be a DNS name; the IP address belongs in virtual_ip.address".into());
        }
        Ok(())
    }
}

fn is_assignable(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.to_ipv4_mapped().is_some(),
    };
    !(is_special || address.is_loopback() || address.is_multicast() || address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_addresses_cannot_be_the_virtual_ip() {
        let special = "0.0.0.0 127.0.0.5 169.254.1.1 224.0.0.1 255.255.255.255 :: ::1 fe80::1 ff02::1 ::ffff:192.0.2.1";
        for text in special.split(' ') {
            assert!(!is_assignable(text.parse().unwrap()), "{text}");
        }
        for text in ["192.0.2.10", "2001:db8::10"] {
            assert!(is_assignable(text.parse().unwrap()), "{text}");
        }
    }
}
