//! The dialer for all TCP connections to nodes. It uses the last known address of a name, and sets keepalive and a
//! user timeout.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::Backoff;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::Instant;

use crate::socket_options::{configure_dialed, limit_segment_size};
use crate::{host_port, resolve};

/// A probe of this size fills at least one packet, also on a network with jumbo frames.
pub const FULL_SIZE_PROBE_BYTES: usize = 10_000;
/// Every IP network carries segments of this size.
const SMALL_SEGMENT_BYTES: usize = 536;
/// The delay before the dialer also tries a name's next address.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);
const FIRST_BACKOFF: Duration = Duration::from_millis(2);
/// This limit is below the shortest election timeout, so a node that returns hears from its leader in time.
const MAX_BACKOFF: Duration = Duration::from_millis(50);

/// Makes one attempt to connect to a node. The caller provides the timeout, and the backoff if it retries.
///
/// # Errors
/// Fails if the host has never been resolved, or none of its addresses accepts the connection.
pub async fn dial(host: &str, port: u16) -> io::Result<TcpStream> {
    Dialer::default().connect(host, port).await
}

/// Opens TCP connections, with a backoff for each destination. Clones share the backoff.
///
/// During the backoff, a call returns the previous error at once. It never waits, because a failover must learn
/// quickly that a node is down.
#[derive(Clone, Default)]
pub(crate) struct Dialer {
    /// Source address for loopback connections. Nodes that share a machine connect from their own addresses, so that a
    /// drill can partition one of them.
    loopback: Option<Ipv4Addr>,
    pub(crate) uses_small_packets: bool,
    failures: Arc<Mutex<HashMap<String, Failure>>>,
}

struct Failure {
    kind: io::ErrorKind,
    message: String,
    backoff: Backoff,
    retry_at: Instant,
}

impl Dialer {
    pub(crate) fn new(loopback: Option<Ipv4Addr>) -> Self {
        Self {
            loopback,
            ..Self::default()
        }
    }

    pub(crate) async fn dial(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let destination = host_port(host, port);
        self.check_backoff(&destination)?;
        let result = self.connect(host, port).await;
        self.record_attempt(destination, result.as_ref().err());
        result
    }

    fn check_backoff(&self, destination: &str) -> io::Result<()> {
        match self.failures.lock().get(destination) {
            Some(failure) if Instant::now() < failure.retry_at => {
                Err(io::Error::new(failure.kind, failure.message.clone()))
            }
            _ => Ok(()),
        }
    }

    fn record_attempt(&self, destination: String, error: Option<&io::Error>) {
        let mut failures = self.failures.lock();
        let previous = failures.remove(&destination);
        let Some(error) = error else { return };
        let mut backoff = match previous {
            Some(previous) => previous.backoff,
            None => Backoff::new(FIRST_BACKOFF, MAX_BACKOFF),
        };
        let failure = Failure {
            kind: error.kind(),
            message: error.to_string(),
            retry_at: Instant::now() + backoff.next_delay(),
            backoff,
        };
        failures.insert(destination, failure);
    }

    /// Tries the host's addresses in order. An address that does not respond delays the next one only briefly.
    async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let mut addresses = resolve(host).await?.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
        loop {
            if let Some(address) = addresses.next() {
                attempts.push(self.connect_to(SocketAddr::new(address, port)));
            }
            match tokio::time::timeout(NEXT_ADDRESS_DELAY, attempts.next()).await {
                Ok(Some(Ok(stream))) => return Ok(stream),
                Ok(Some(Err(error))) => last_error = error,
                Ok(None) => return Err(last_error),
                Err(_still_connecting) => {}
            }
        }
    }

    #[expect(clippy::disallowed_methods, reason = "this is the shared implementation")]
    async fn connect_to(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        if let Some(source) = self.loopback
            && address.is_ipv4()
            && address.ip().is_loopback()
        {
            // The ephemeral port may be one that the node is about to listen on.
            socket.set_reuseaddr(true)?;
            socket.bind((source, 0).into())?;
        }
        if self.uses_small_packets {
            limit_segment_size(&socket, SMALL_SEGMENT_BYTES)?;
        }
        let stream = socket.connect(address).await?;
        configure_dialed(&stream)?;
        Ok(stream)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_backoff_never_waits_and_affects_only_the_failed_destination() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let dialer = Dialer::default();
        for _ in 0..100 {
            dialer.record_attempt(address.to_string(), Some(&io::ErrorKind::ConnectionRefused.into()));
        }
        let result = dialer.dial("127.0.0.1", address.port()).now_or_never().unwrap();
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert!(dialer.check_backoff("another-node:8300").is_ok());

        tokio::time::advance(MAX_BACKOFF).await;
        dialer.dial("127.0.0.1", address.port()).await.unwrap();
        assert!(dialer.failures.lock().is_empty());
    }
}
