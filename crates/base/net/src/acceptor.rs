//! The acceptor for all connections from other nodes and from clients.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use conclave_runtime::Backoff;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::time::Instant;

use crate::socket_options::configure_accepted;

const FIRST_RETRY_DELAY: Duration = Duration::from_millis(5);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(200);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// A listening socket.
pub trait Listener {
    type Connection;

    /// Accepts and configures one connection.
    fn accept_once(&self) -> impl Future<Output = io::Result<Self::Connection>> + Send;
}

impl Listener for TcpListener {
    type Connection = (TcpStream, SocketAddr);

    #[expect(clippy::disallowed_methods, reason = "this is the shared implementation")]
    async fn accept_once(&self) -> io::Result<Self::Connection> {
        let (stream, from) = self.accept().await?;
        configure_accepted(&stream)?;
        // A socket that listens on all addresses reports IPv4 clients as IPv6 addresses.
        Ok((stream, SocketAddr::new(from.ip().to_canonical(), from.port())))
    }
}

impl Listener for UnixListener {
    type Connection = UnixStream;

    #[expect(clippy::disallowed_methods, reason = "this is the shared implementation")]
    async fn accept_once(&self) -> io::Result<UnixStream> {
        let (stream, _) = self.accept().await?;
        Ok(stream)
    }
}

/// Accepts connections, and retries with backoff after an error such as a lack of file descriptors.
pub struct Acceptor<L> {
    name: &'static str,
    listener: L,
    backoff: Backoff,
    retry_at: Option<Instant>,
    last_warning: Option<Instant>,
}

impl<L: Listener> Acceptor<L> {
    /// Creates an acceptor. `name` identifies the listener in the manager log.
    pub fn new(name: &'static str, listener: L) -> Self {
        Self {
            name,
            listener,
            backoff: Backoff::new(FIRST_RETRY_DELAY, MAX_RETRY_DELAY),
            retry_at: None,
            last_warning: None,
        }
    }

    /// Waits for the next connection. This method is cancel safe.
    pub async fn next_connection(&mut self) -> L::Connection {
        loop {
            if let Some(retry_at) = self.retry_at {
                tokio::time::sleep_until(retry_at).await;
                self.retry_at = None;
            }
            let accepted = self.listener.accept_once().await;
            match accepted {
                Ok(connection) => {
                    self.backoff.reset();
                    return connection;
                }
                Err(error) => self.record_failure(&error),
            }
        }
    }

    fn record_failure(&mut self, error: &io::Error) {
        let now = Instant::now();
        self.retry_at = Some(now + self.backoff.next_delay());
        if self.last_warning.is_none_or(|last| now - last >= WARNING_INTERVAL) {
            self.last_warning = Some(now);
            tracing::warn!(listener = self.name, %error, "failed to accept a connection; retrying");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    struct WithoutDescriptors {
        until: Instant,
        attempts: AtomicU32,
    }

    impl Listener for WithoutDescriptors {
        type Connection = ();

        async fn accept_once(&self) -> io::Result<()> {
            let attempts = self.attempts.fetch_add(1, Ordering::Relaxed);
            assert!(attempts < 320, "the acceptor spins");
            if Instant::now() < self.until {
                return Err(nix::errno::Errno::EMFILE.into());
            }
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_acceptor_backs_off_without_file_descriptors() {
        let listener = WithoutDescriptors {
            until: Instant::now() + Duration::from_secs(30),
            attempts: AtomicU32::new(0),
        };
        let mut acceptor = Acceptor::new("test", listener);
        // A caller that keeps cancelling the wait must not shorten the delay.
        let timeout = Duration::from_millis(10);
        while tokio::time::timeout(timeout, acceptor.next_connection()).await.is_err() {}
    }
}
