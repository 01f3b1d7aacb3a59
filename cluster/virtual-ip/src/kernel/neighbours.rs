//! Probes and announces an address with ARP (RFC 5227) or IPv6 Neighbor Discovery (RFC 4861).

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::time::{Duration, Instant};

use conclave_runtime::FailureTimeout;
use nix::libc;
use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, Socket, Type};

use super::MacAddress;
use super::netlink::Link;

/// How long each probe waits for responses.
const PROBE_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(20);
const SEND_TIMEOUT: Duration = Duration::from_millis(200);

/// The start of every ARP packet: the types and the lengths of Ethernet and IPv4 addresses.
const ARP_HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];

const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const OVERRIDE_FLAG: u8 = 0x20;
const SOURCE_MAC_OPTION: u8 = 1;
const TARGET_MAC_OPTION: u8 = 2;
/// Receivers discard Neighbor Discovery messages with any other hop limit.
const HOP_LIMIT: u32 = 255;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const SOLICITED_NODE_PREFIX: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);

/// Tells the neighbours that `address` is now on `link`.
pub(super) fn announce(link: &Link, address: IpAddr) -> io::Result<()> {
    let (packet, destination) = match address {
        IpAddr::V4(address) => (arp_request(link, address, address), arp_broadcast(link)),
        IpAddr::V6(address) => {
            let header = [NEIGHBOUR_ADVERTISEMENT, 0, 0, 0, OVERRIDE_FLAG, 0, 0, 0];
            let packet = [&header[..], &address.octets(), &[TARGET_MAC_OPTION, 1], &link.mac].concat();
            (packet, multicast(link, ALL_NODES))
        }
    };
    open_socket(link, address)?.send_to(&packet, &destination).map(drop)
}

/// Sends `count` probes for `address`, and returns the MAC addresses of the machines that claim it.
pub(super) fn probe(link: &Link, address: IpAddr, count: u32) -> io::Result<BTreeSet<MacAddress>> {
    let (packet, destination) = match address {
        IpAddr::V4(address) => (arp_request(link, Ipv4Addr::UNSPECIFIED, address), arp_broadcast(link)),
        IpAddr::V6(address) => {
            let header = [NEIGHBOUR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
            let packet = [&header[..], &address.octets(), &[SOURCE_MAC_OPTION, 1], &link.mac].concat();
            let group = SOLICITED_NODE_PREFIX.to_bits() | (address.to_bits() & 0xff_ffff);
            (packet, multicast(link, Ipv6Addr::from_bits(group)))
        }
    };
    let mut socket = open_socket(link, address)?;
    socket.set_read_timeout(Some(PROBE_TIMEOUT.get()))?;
    let mut claimants = BTreeSet::new();
    let mut buffer = [0; 256];
    for _ in 0..count {
        socket.send_to(&packet, &destination)?;
        let sent_at = Instant::now();
        while sent_at.elapsed() < PROBE_TIMEOUT.get() {
            match socket.read(&mut buffer) {
                Ok(length) => claimants.extend(claimant(&buffer[..length], address)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(claimants)
}

pub(super) fn open_socket(link: &Link, address: IpAddr) -> io::Result<Socket> {
    let socket = if address.is_ipv4() {
        let socket = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
        socket.bind(&arp_broadcast(link))?;
        socket
    } else {
        // The kernel computes the checksums of ICMPv6.
        let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
        socket.bind_device(Some(link.name.as_bytes()))?;
        socket.set_multicast_hops_v6(HOP_LIMIT)?;
        socket.set_multicast_loop_v6(false)?;
        socket
    };
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    Ok(socket)
}

fn arp_request(link: &Link, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let unknown_mac = MacAddress::default();
    [
        &ARP_HEADER[..],
        &ARP_REQUEST,
        &link.mac,
        &sender.octets(),
        &unknown_mac,
        &target.octets(),
    ]
    .concat()
}

fn arp_broadcast(link: &Link) -> SockAddr {
    link_address(link, libc::ETH_P_ARP as u16, [0xff; 6])
}

#[expect(unsafe_code, reason = "socket2 has no safe constructor for a link-layer address")]
pub(super) fn link_address(link: &Link, ether_type: u16, mac: MacAddress) -> SockAddr {
    let mut padded_mac = [0; 8];
    padded_mac[..mac.len()].copy_from_slice(&mac);
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ether_type.to_be(),
        sll_ifindex: link.index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: padded_mac,
    };
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: `sockaddr_ll` is a socket address type of this platform, and the family and the length belong to it.
    unsafe {
        *storage.view_as::<libc::sockaddr_ll>() = address;
        SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t)
    }
}

fn multicast(link: &Link, group: Ipv6Addr) -> SockAddr {
    SocketAddrV6::new(group, 0, 0, link.index).into()
}

/// Returns the sender's MAC address if a packet says that the sender has `address`.
pub(super) fn claimant(packet: &[u8], address: IpAddr) -> Option<MacAddress> {
    match address {
        IpAddr::V4(address) => {
            let sender = packet.strip_prefix(&ARP_HEADER)?.get(ARP_REQUEST.len()..)?;
            let (mac, sender_address) = sender.split_first_chunk::<6>()?;
            sender_address.starts_with(&address.octets()).then_some(*mac)
        }
        IpAddr::V6(address) => {
            let (header, target) = packet.split_first_chunk::<8>()?;
            let options = target.strip_prefix(&address.octets())?;
            target_mac(options).filter(|_| header[0] == NEIGHBOUR_ADVERTISEMENT)
        }
    }
}

fn target_mac(mut options: &[u8]) -> Option<MacAddress> {
    while let [kind, words @ 1..=u8::MAX, value @ ..] = options {
        if *kind == TARGET_MAC_OPTION {
            return value.first_chunk().copied();
        }
        options = options.get(usize::from(*words) * 8..)?;
    }
    None
}
