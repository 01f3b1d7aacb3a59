//! Determines where a proxy client connects from. For local clients, the kernel reports the user ID (sock_diag(7)).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use nix::libc::{AF_INET, AF_INET6, IPPROTO_TCP, NLM_F_REQUEST};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};
use nix::unistd::Uid;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_BYTES: u32 = 72;
const ESTABLISHED: u8 = 1;
/// Offsets in the response, which is a `nlmsghdr` followed by an `inet_diag_msg`.
const TYPE_OFFSET: usize = 4;
const STATE_OFFSET: usize = 17;
const UID_OFFSET: usize = 80;

/// The origin of a client, from most to least trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// Root, the manager's account, or the server's account, which runs backups. These accounts can already read the
    /// database files.
    Operator,
    /// Another local account, such as the one that runs operations.
    ThisMachine,
    OtherMachine,
}

impl Origin {
    /// Returns the origin of a connection that this process has accepted. `server` is PostgreSQL's user ID if it has a
    /// separate account.
    pub(super) fn of(from: SocketAddr, to: SocketAddr, server: Option<u32>) -> io::Result<Self> {
        // A connection to one of the machine's own addresses uses that address as its source.
        if !from.ip().to_canonical().is_loopback() && from.ip() != to.ip() {
            return Ok(Self::OtherMachine);
        }
        Ok(match account(from, to)? {
            Some(account) if account.is_root() || account == Uid::effective() || Some(account.as_raw()) == server => {
                Self::Operator
            }
            // If the kernel does not report this process's end either, it provides no socket information at all. The
            // manager must still be able to connect.
            None if account(to, from)?.is_none() => Self::Operator,
            _ => Self::ThisMachine,
        })
    }
}

/// Returns the owner of the socket that is connected from `local` to `remote`.
fn account(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<Uid>> {
    let opened = socket(
        AddressFamily::Netlink,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkSockDiag,
    );
    let kernel = match opened {
        Err(nix::Error::EPROTONOSUPPORT | nix::Error::EAFNOSUPPORT) => return Ok(None),
        opened => opened?,
    };
    send(kernel.as_raw_fd(), &build_request(local, remote), MsgFlags::empty())?;
    // The kernel has queued its response by the time `send` returns.
    let mut response = [0; UID_OFFSET + 4];
    recv(kernel.as_raw_fd(), &mut response, MsgFlags::MSG_DONTWAIT)?;
    // If there is no such connection, the kernel reports the socket that listens on the port.
    let is_found = response[TYPE_OFFSET..TYPE_OFFSET + 2] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()
        && response[STATE_OFFSET] == ESTABLISHED;
    let account = response.last_chunk().filter(|_| is_found);
    Ok(account.map(|bytes| Uid::from_raw(u32::from_ne_bytes(*bytes))))
}

/// Builds the request, which is a `nlmsghdr` followed by an `inet_diag_req_v2`.
fn build_request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let address = |end: SocketAddr| match end.ip().to_canonical() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let family = if local.ip().to_canonical().is_ipv4() {
        AF_INET
    } else {
        AF_INET6
    };
    let sequence_and_sender = [0; 8];
    let all_states = [0xff; 4];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    let fields: [&[u8]; 12] = [
        &REQUEST_BYTES.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(NLM_F_REQUEST as u16).to_ne_bytes(),
        &sequence_and_sender,
        &[family as u8, IPPROTO_TCP as u8, 0, 0],
        &all_states,
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &address(local),
        &address(remote),
        &any_interface,
        &no_cookie,
    ];
    fields.concat()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test plays a plain client or server")]
    fn reports_owner_only_for_established_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let to = listener.local_addr().unwrap();
        let client = TcpStream::connect(to).unwrap();
        assert_eq!(
            account(client.local_addr().unwrap(), to).unwrap(),
            Some(Uid::effective())
        );
        assert_eq!(account(to, to).unwrap(), None);
    }
}
