//! Passes the connection attempts that arrive during a planned move to the next holder.
//!
//! The old holder's listeners drop SYN packets, and a client repeats its SYN only after a second. This module keeps a
//! copy of each, and sends it to the machine that announces the address next. If that fails, the client still retries.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use nix::libc;
use socket2::{Domain, SockFilter, Socket, Type};

use super::netlink::Link;
use super::{Interface, MacAddress, format_mac, neighbours};
use crate::VirtualIpError;

/// After this time, the clients have repeated their SYN packets themselves.
const FORWARDING_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for one packet. A router may use the old MAC address for a moment after the announcement.
const PACKET_TIMEOUT: Duration = Duration::from_millis(50);
const MAX_PACKET_BYTES: usize = 1500;

const IPV4_HEADER_BYTES: usize = 20;
const IPV6_HEADER_BYTES: usize = 40;
const TCP_PROTOCOL: u32 = 6;
const TCP_CHECKSUM: std::ops::Range<usize> = 16..18;
/// The offset of the TCP header's word that contains the flags, and two of its bits.
const TCP_FLAGS_OFFSET: usize = 12;
const SYN_FLAG: u32 = 0x02 << 16;
const ACK_FLAG: u32 = 0x10 << 16;

/// Collects the SYN packets for the virtual IP. The kernel's receive buffer limits their number.
pub(crate) struct DeferredConnections {
    link: Link,
    address: IpAddr,
    own_macs: BTreeSet<String>,
    syn_packets: Socket,
    announcements: Socket,
}

impl DeferredConnections {
    pub(crate) fn collect(interface: &Interface) -> Result<Self, VirtualIpError> {
        Self::open(interface).map_err(interface.failed_to("collect the connections to"))
    }

    fn open(interface: &Interface) -> io::Result<Self> {
        let link = interface.link.clone();
        let address = interface.address();
        // The socket receives nothing until it is bound, so no packet bypasses the filter.
        let syn_packets = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
        syn_packets.attach_filter(&syn_filter(address))?;
        syn_packets.bind(&neighbours::link_address(&link, ether_type(address), link.mac))?;
        syn_packets.set_read_timeout(Some(PACKET_TIMEOUT))?;
        syn_packets.set_write_timeout(Some(PACKET_TIMEOUT))?;
        let announcements = neighbours::open_socket(&link, address)?;
        announcements.set_read_timeout(Some(PACKET_TIMEOUT))?;
        Ok(Self {
            link,
            address,
            own_macs: interface.own_macs.clone(),
            syn_packets,
            announcements,
        })
    }

    /// Waits for the next holder's announcement, sends the packets to it, and returns their number.
    pub(crate) fn forward(self) -> io::Result<usize> {
        let deadline = Instant::now() + FORWARDING_TIMEOUT;
        let successor = self.wait_for_successor(deadline)?;
        let destination = neighbours::link_address(&self.link, ether_type(self.address), successor);
        let mut forwarded = 0;
        while Instant::now() < deadline
            && let Some(packet) = receive(&self.syn_packets)?
        {
            if let Some(packet) = with_tcp_checksum(packet, self.address) {
                self.syn_packets.send_to(&packet, &destination)?;
                forwarded += 1;
            }
        }
        Ok(forwarded)
    }

    fn wait_for_successor(&self, deadline: Instant) -> io::Result<MacAddress> {
        while Instant::now() < deadline {
            if let Some(packet) = receive(&self.announcements)?
                && let Some(mac) = neighbours::claimant(&packet, self.address)
                && !self.own_macs.contains(&format_mac(mac))
            {
                return Ok(mac);
            }
        }
        Err(io::Error::other("no node announced the address in time"))
    }
}

/// Returns the next packet, or `None` after the socket's timeout.
fn receive(mut socket: &Socket) -> io::Result<Option<Vec<u8>>> {
    let mut buffer = [0; MAX_PACKET_BYTES];
    loop {
        match socket.read(&mut buffer) {
            Ok(length) => return Ok(Some(buffer[..length].to_vec())),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn ether_type(address: IpAddr) -> u16 {
    match address {
        IpAddr::V4(_) => libc::ETH_P_IP as u16,
        IpAddr::V6(_) => libc::ETH_P_IPV6 as u16,
    }
}

/// Returns a BPF program that accepts only SYN packets for `address` that have no IP options or extension headers.
fn syn_filter(address: IpAddr) -> Vec<SockFilter> {
    let mut program = Vec::new();
    let header_bytes = match address {
        IpAddr::V4(address) => {
            let has_no_options = require_word(0, 0xff << 24, 0x45 << 24);
            let is_no_fragment = require_word(4, 0x3fff, 0);
            let is_tcp = require_word(8, 0xff << 16, TCP_PROTOCOL << 16);
            let has_destination = require_word(16, u32::MAX, address.to_bits());
            program.extend(
                [has_no_options, is_no_fragment, is_tcp, has_destination]
                    .into_iter()
                    .flatten(),
            );
            IPV4_HEADER_BYTES
        }
        IpAddr::V6(address) => {
            let is_tcp = require_word(4, 0xff << 8, TCP_PROTOCOL << 8);
            program.extend(is_tcp);
            let destination = address.octets();
            for (index, word) in destination.as_chunks::<4>().0.iter().enumerate() {
                program.extend(require_word(24 + 4 * index, u32::MAX, u32::from_be_bytes(*word)));
            }
            IPV6_HEADER_BYTES
        }
    };
    program.extend(require_word(
        header_bytes + TCP_FLAGS_OFFSET,
        SYN_FLAG | ACK_FLAG,
        SYN_FLAG,
    ));
    program.push(SockFilter::new(libc::BPF_RET as u16, 0, 0, u32::MAX));
    program
}

/// Returns the instructions that drop a packet unless its masked 32-bit word at `offset` has the expected value.
fn require_word(offset: usize, mask: u32, expected: u32) -> [SockFilter; 4] {
    [
        SockFilter::new((libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16, 0, 0, offset as u32),
        SockFilter::new((libc::BPF_ALU | libc::BPF_AND) as u16, 0, 0, mask),
        SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ) as u16, 1, 0, expected),
        SockFilter::new(libc::BPF_RET as u16, 0, 0, 0),
    ]
}

/// Removes the Ethernet padding and computes the TCP checksum, which a virtual interface leaves incomplete. Returns
/// `None` for a truncated packet.
fn with_tcp_checksum(mut packet: Vec<u8>, address: IpAddr) -> Option<Vec<u8>> {
    let length_at = |offset: usize| Some(usize::from(u16::from_be_bytes(*packet.get(offset..)?.first_chunk()?)));
    let (addresses, total_bytes) = match address {
        IpAddr::V4(_) => (12..IPV4_HEADER_BYTES, length_at(2)?),
        IpAddr::V6(_) => (8..IPV6_HEADER_BYTES, IPV6_HEADER_BYTES + length_at(4)?),
    };
    let (header, segment) = packet.get_mut(..total_bytes)?.split_at_mut_checked(addresses.end)?;
    segment.get_mut(TCP_CHECKSUM)?.fill(0);
    let pseudo_header = sum_of_words(&header[addresses]) + TCP_PROTOCOL + segment.len() as u32;
    let mut sum = pseudo_header + sum_of_words(segment);
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    let checksum = !(sum as u16);
    segment[TCP_CHECKSUM].copy_from_slice(&checksum.to_be_bytes());
    packet.truncate(total_bytes);
    Some(packet)
}

fn sum_of_words(bytes: &[u8]) -> u32 {
    let word = |pair: &[u8]| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]);
    bytes.chunks(2).map(word).map(u32::from).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deferred_syn_gets_its_checksum_and_loses_its_padding() {
        let address = IpAddr::from([192, 0, 2, 10]);
        let header = [0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, 6, 0, 0, 192, 0, 2, 1, 192, 0, 2, 10];
        let segment = [0xc0, 0, 1, 0xbb, 0, 0, 0, 1, 0, 0, 0, 0, 0x50, 2, 0xff, 0xff];
        let received = [&header[..], &segment, &[1, 2, 0, 0], &[9; 6]].concat();
        let expected = [&header[..], &segment, &[0x6a, 0x1a, 0, 0]].concat();
        for length in 0..expected.len() {
            assert_eq!(with_tcp_checksum(received[..length].to_vec(), address), None);
        }
        assert_eq!(with_tcp_checksum(received, address), Some(expected));
    }
}
