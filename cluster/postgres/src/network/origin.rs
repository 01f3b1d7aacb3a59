//! Where a client of the proxy comes from. Of those on this machine the kernel tells the account (sock_diag(7)).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use nix::libc::{AF_INET, AF_INET6, IPPROTO_TCP, NLM_F_REQUEST};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};
use nix::unistd::Uid;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const QUESTION_BYTES: u32 = 72;
const ESTABLISHED: u8 = 1;
/// Places in the answer: a `nlmsghdr` and an `inet_diag_msg`.
const KIND_AT: usize = 4;
const STATE_AT: usize = 17;
const ACCOUNT_AT: usize = 80;

/// From near to far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// Root, the manager's account, or the server's, under which backups are made: they can read the database's files.
    Operator,
    /// Another account of this machine, such as that of operations.
    ThisMachine,
    OtherMachine,
}

impl Origin {
    /// Of a connection that this process has accepted. `server` is the account of PostgreSQL, where it has its own.
    pub(super) fn of(from: SocketAddr, to: SocketAddr, server: Option<u32>) -> io::Result<Self> {
        // A machine that calls an address of its own does so from there.
        if !from.ip().to_canonical().is_loopback() && from.ip() != to.ip() {
            return Ok(Self::OtherMachine);
        }
        Ok(match account(from, to)? {
            Some(account) if account.is_root() || account == Uid::effective() || Some(account.as_raw()) == server => {
                Self::Operator
            }
            // A kernel that does not know our own end either tells nothing at all, and the manager has to get in.
            None if account(to, from)?.is_none() => Self::Operator,
            _ => Self::ThisMachine,
        })
    }
}

/// Who has made the socket that is connected from `own` to `other`.
fn account(own: SocketAddr, other: SocketAddr) -> io::Result<Option<Uid>> {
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
    send(kernel.as_raw_fd(), &question(own, other), MsgFlags::empty())?;
    // It has answered before `send` returns.
    let mut answer = [0; ACCOUNT_AT + 4];
    recv(kernel.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT)?;
    // Where there is no such connection, it tells of who listens on the port.
    let is_found = answer[KIND_AT..KIND_AT + 2] == SOCK_DIAG_BY_FAMILY.to_ne_bytes() && answer[STATE_AT] == ESTABLISHED;
    let account = answer.last_chunk().filter(|_| is_found);
    Ok(account.map(|bytes| Uid::from_raw(u32::from_ne_bytes(*bytes))))
}

/// A `nlmsghdr` and an `inet_diag_req_v2`.
fn question(own: SocketAddr, other: SocketAddr) -> Vec<u8> {
    let address = |end: SocketAddr| match end.ip().to_canonical() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let family = if own.ip().to_canonical().is_ipv4() {
        AF_INET
    } else {
        AF_INET6
    };
    let (sequence_and_sender, all_states, any_interface, no_cookie) = ([0; 8], [0xff; 4], [0; 4], [0xff; 8]);
    let fields: [&[u8]; 12] = [
        &QUESTION_BYTES.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(NLM_F_REQUEST as u16).to_ne_bytes(),
        &sequence_and_sender,
        &[family as u8, IPPROTO_TCP as u8, 0, 0],
        &all_states,
        &own.port().to_be_bytes(),
        &other.port().to_be_bytes(),
        &address(own),
        &address(other),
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
    fn the_kernel_names_who_is_connected_and_nobody_else() {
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
