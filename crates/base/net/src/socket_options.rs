//! The TCP options of dialed and accepted connections.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use conclave_runtime::FailureTimeout;
use nix::sys::socket::{setsockopt, sockopt};
use nix::{getsockopt_impl, libc, setsockopt_impl, sockopt_impl};
use tokio::net::TcpStream;

/// An idle connection sends a keepalive packet this often, so that a firewall does not forget it.
const KEEPALIVE_IDLE_SECONDS: usize = 10;
const KEEPALIVE_RETRY_SECONDS: usize = 2;
/// A dialed connection fails when the server has acknowledged nothing for this long.
const DIALED_USER_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(30);
/// The user timeout also closes a connection whose client has stopped reading a large response, so it is longer here.
const ACCEPTED_USER_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(120);

sockopt_impl!(KeepaliveIdle, Both, libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, usize);
sockopt_impl!(KeepaliveInterval, Both, libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, usize);
sockopt_impl!(UserTimeout, Both, libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, usize);
sockopt_impl!(MaxSegmentSize, Both, libc::IPPROTO_TCP, libc::TCP_MAXSEG, usize);

/// Applies the dialer's options. Only a connection that a library has opened by itself needs this call.
///
/// # Errors
/// Fails if the kernel rejects an option.
pub fn configure_dialed(stream: &TcpStream) -> io::Result<()> {
    configure(stream, DIALED_USER_TIMEOUT.get())
}

pub(crate) fn configure_accepted(stream: &TcpStream) -> io::Result<()> {
    configure(stream, ACCEPTED_USER_TIMEOUT.get())
}

fn configure(stream: &TcpStream, user_timeout: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    setsockopt(stream, KeepaliveIdle, &KEEPALIVE_IDLE_SECONDS)?;
    setsockopt(stream, KeepaliveInterval, &KEEPALIVE_RETRY_SECONDS)?;
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, UserTimeout, &(user_timeout.as_millis() as usize))?;
    Ok(())
}

/// Limits the size of the segments in both directions. The socket must not be connected yet.
pub(crate) fn limit_segment_size(socket: &impl AsFd, bytes: usize) -> io::Result<()> {
    Ok(setsockopt(socket, MaxSegmentSize, &bytes)?)
}

#[cfg(test)]
mod tests {
    use nix::sys::socket::getsockopt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::{Acceptor, dial};

    #[tokio::test]
    async fn both_ends_have_keepalive_and_a_user_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialed = dial("127.0.0.1", listener.local_addr().unwrap().port()).await.unwrap();
        let (accepted, _) = Acceptor::new("test", listener).next_connection().await;
        for (stream, timeout_ms) in [(dialed, 30_000), (accepted, 120_000)] {
            assert_eq!(getsockopt(&stream, sockopt::KeepAlive), Ok(true));
            assert_eq!(getsockopt(&stream, KeepaliveIdle), Ok(10));
            assert_eq!(getsockopt(&stream, UserTimeout), Ok(timeout_ms));
        }
    }
}
