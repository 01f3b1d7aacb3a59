//! The virtual IP on this machine's network interface. All functions of this module block.

mod capabilities;
mod deferred_connections;
mod neighbours;
mod netlink;

use std::collections::BTreeSet;
use std::net::IpAddr;

pub use capabilities::WithheldCapabilities;
pub(crate) use deferred_connections::DeferredConnections;

use crate::VirtualIpError;
use crate::decide::LIFETIME;
use netlink::{InterfaceAddress, Link};

/// An operator can wait for more probes than a failover can.
const OPERATOR_PROBES: u32 = 25;

type MacAddress = [u8; 6];

/// The place of the virtual IP on this machine.
#[derive(Debug, Clone)]
pub(crate) struct Interface {
    link: Link,
    entry: InterfaceAddress,
    /// The MAC addresses from which this machine may respond. Linux responds to ARP on all of its interfaces.
    pub(crate) own_macs: BTreeSet<String>,
}

/// Checks that `address` fits this machine's network, and that no machine uses it. `interface` is the configured name.
///
/// # Errors
/// The message says why the address cannot be the virtual IP.
pub fn check_unused(address: IpAddr, interface: Option<&str>) -> Result<(), VirtualIpError> {
    Interface::find(address, interface)?.probe(OPERATOR_PROBES, &BTreeSet::new())
}

impl Interface {
    /// Finds the interface for `address`, and checks that this process can use it.
    pub(crate) fn find(address: IpAddr, name: Option<&str>) -> Result<Self, VirtualIpError> {
        let links = netlink::ethernet_links().map_err(VirtualIpError::system("list the network interfaces"))?;
        let entries = netlink::addresses().map_err(VirtualIpError::system("list the IP addresses"))?;
        let interface = Self::select(address, name, &links, &entries)?;
        capabilities::check()?;
        Ok(interface)
    }

    fn select(
        address: IpAddr,
        name: Option<&str>,
        links: &[Link],
        entries: &[InterfaceAddress],
    ) -> Result<Self, VirtualIpError> {
        // Renewing an address that the system has configured would shorten its lifetime, and so remove it.
        if entries
            .iter()
            .any(|entry| entry.address == address && !entry.is_virtual)
        {
            return Err(VirtualIpError::OwnAddress(address));
        }
        let subnet_prefix = |link: &Link| {
            let own = entries
                .iter()
                .filter(|entry| entry.link == link.index && !entry.is_virtual);
            own.filter(|entry| is_in_subnet(address, entry))
                .map(|entry| entry.prefix)
                .max()
        };
        let link = match name {
            Some(name) => {
                let named = links.iter().find(|link| link.name == name);
                named.ok_or_else(|| VirtualIpError::UnknownInterface(name.to_owned()))?
            }
            None => {
                let matching = links.iter().filter(|link| subnet_prefix(link).is_some());
                let closest = matching.max_by_key(|link| (link.is_up, subnet_prefix(link)));
                closest.ok_or(VirtualIpError::NoSubnet(address))?
            }
        };
        if !link.is_up {
            return Err(VirtualIpError::InterfaceDown(link.name.clone()));
        }
        // An address without a subnet is never the source of this machine's connections. One with a subnet would
        // become that if the machine's own address were removed for a moment.
        let prefix = if address.is_ipv4() { 32 } else { 128 };
        if subnet_prefix(link).is_some_and(|subnet| is_reserved(address, subnet)) {
            return Err(VirtualIpError::Reserved(address));
        }
        let responders = links.iter().filter(|other| other.is_up && !other.has_master);
        Ok(Self {
            link: link.clone(),
            entry: InterfaceAddress {
                link: link.index,
                address,
                prefix,
                is_virtual: true,
            },
            own_macs: responders.chain([link]).map(|link| format_mac(link.mac)).collect(),
        })
    }

    pub(crate) fn address(&self) -> IpAddr {
        self.entry.address
    }

    /// Adds the address, or extends its lifetime.
    pub(crate) fn renew(&self) -> Result<(), VirtualIpError> {
        netlink::add_address(&self.entry, LIFETIME.get()).map_err(self.failed_to("add"))
    }

    pub(crate) fn remove(&self) -> Result<(), VirtualIpError> {
        netlink::remove_address(&self.entry).map_err(self.failed_to("remove"))
    }

    pub(crate) fn announce(&self) -> Result<(), VirtualIpError> {
        neighbours::announce(&self.link, self.address()).map_err(self.failed_to("announce"))
    }

    /// Fails if a machine other than this one and those with `member_macs` responds to one of `count` probes.
    pub(crate) fn probe(&self, count: u32, member_macs: &BTreeSet<String>) -> Result<(), VirtualIpError> {
        let address = self.address();
        let responders = neighbours::probe(&self.link, address, count).map_err(self.failed_to("probe"))?;
        let mut macs = responders.into_iter().map(format_mac);
        match macs.find(|mac| !member_macs.contains(mac) && !self.own_macs.contains(mac)) {
            Some(mac) => Err(VirtualIpError::InUse { address, mac }),
            None => Ok(()),
        }
    }

    fn failed_to(&self, verb: &str) -> impl FnOnce(std::io::Error) -> VirtualIpError + use<> {
        VirtualIpError::system(format!("{verb} {} on {}", self.address(), self.link.name))
    }
}

fn is_in_subnet(address: IpAddr, subnet: &InterfaceAddress) -> bool {
    let common_bits = match (address, subnet.address) {
        (IpAddr::V4(left), IpAddr::V4(right)) => (left.to_bits() ^ right.to_bits()).leading_zeros(),
        (IpAddr::V6(left), IpAddr::V6(right)) => (left.to_bits() ^ right.to_bits()).leading_zeros(),
        _ => return false,
    };
    common_bits >= u32::from(subnet.prefix)
}

/// Returns whether an address is the network or the broadcast address of a subnet with this prefix length.
fn is_reserved(address: IpAddr, prefix: u8) -> bool {
    let (width, equal_bits) = match address {
        IpAddr::V4(address) => {
            let bits = address.to_bits();
            (32, bits.trailing_zeros().max(bits.trailing_ones()))
        }
        IpAddr::V6(address) => (128, address.to_bits().trailing_zeros()),
    };
    let host_bits = width - u32::from(prefix);
    host_bits > 1 && equal_bits >= host_bits
}

fn format_mac(mac: MacAddress) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_virtual_ip_uses_the_interface_of_its_subnet() {
        let links = [1, 2, 3].map(|index| Link {
            index,
            name: format!("eth{index}"),
            mac: [2; 6],
            is_up: index != 3,
            has_master: false,
        });
        let entries = [
            (1, "10.0.0.1", 8, false),
            (2, "10.2.0.1", 24, false),
            (2, "10.2.0.9", 24, true),
            (2, "fd00::1", 64, false),
            (3, "192.0.2.1", 24, false),
        ];
        let entries = entries.map(|(link, address, prefix, is_virtual)| InterfaceAddress {
            link,
            address: address.parse().unwrap(),
            prefix,
            is_virtual,
        });
        for (address, name, expected) in [
            ("10.1.0.255", None, "eth1/32"),
            ("10.2.0.9", None, "eth2/32"),
            ("fd00::9", None, "eth2/128"),
            ("fd01::9", Some("eth1"), "eth1/128"),
            ("fd01::9", None, "no Ethernet interface has a subnet"),
            ("10.2.0.1", Some("eth1"), "own addresses"),
            ("10.2.0.0", None, "network or broadcast"),
            ("10.2.0.255", None, "network or broadcast"),
            ("192.0.2.9", None, "eth3 is down"),
            ("10.2.0.9", Some("eth9"), "correct virtual_ip.interface"),
        ] {
            let outcome = match Interface::select(address.parse().unwrap(), name, &links, &entries) {
                Ok(interface) => format!("{}/{}", interface.link.name, interface.entry.prefix),
                Err(error) => error.to_string(),
            };
            assert!(outcome.contains(expected), "{address}: {outcome}");
        }
    }
}
