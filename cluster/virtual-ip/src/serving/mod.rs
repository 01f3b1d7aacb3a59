//! Serves the ports of the virtual IP while this node holds it, and tracks the connections for which a move waits.

mod https;
mod sockets;

use std::collections::BTreeMap;
use std::io;
use std::io::ErrorKind::{AddrInUse, PermissionDenied};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use conclave_net::{Acceptor, ConnectionServer, dial};
use conclave_runtime::{Shutdown, ShutdownTrigger, Tasks};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};

pub(crate) use https::PROBE_PATH;
pub use sockets::share_port;

use crate::VirtualIpError;
use crate::decide::Admission;

/// The limit on the relayed connections of a port, which protects the manager's file descriptors.
const MAX_RELAYED_CONNECTIONS: usize = 16_384;

/// A port that the holder serves on the virtual IP.
#[derive(Clone)]
pub struct Endpoint {
    pub port: u16,
    pub protocol: Protocol,
    /// The task group whose threads serve the connections.
    pub tasks: Tasks,
}

/// The way in which a port is served.
#[derive(Clone)]
pub enum Protocol {
    /// The manager serves these routes. A planned move waits for their requests.
    Https(ConnectionServer, Router),
    /// The manager relays connections to a local server on the same port. A move closes them.
    Relay {
        target: IpAddr,
        /// All addresses on which the server listens when it runs.
        server_addresses: Vec<IpAddr>,
    },
}

impl Protocol {
    /// Returns whether the server's own listener covers `address`. A relay would then take the port from a server that
    /// starts later.
    fn is_served_directly(&self, address: IpAddr) -> bool {
        let Self::Relay { server_addresses, .. } = self else {
            return false;
        };
        server_addresses.iter().any(|listener| {
            let has_family = listener.is_ipv6() || address.is_ipv4();
            listener.is_unspecified() && has_family
        })
    }
}

/// The time at which each open HTTPS connection was accepted, in that order.
type OpenConnections = Arc<Mutex<BTreeMap<u64, Instant>>>;

/// For each HTTPS port, the time at which a user on another machine last sent the first request of a connection.
pub(crate) type UserConnections = Arc<Mutex<BTreeMap<u16, Instant>>>;

/// The listeners on the virtual IP. Dropping this value closes them and their connections.
pub(crate) struct Listeners {
    sockets: Vec<std::net::TcpListener>,
    is_draining: watch::Sender<bool>,
    open: OpenConnections,
    user_connections: UserConnections,
    stop: ShutdownTrigger,
}

impl Listeners {
    pub(crate) fn start(
        address: IpAddr,
        endpoints: &[Endpoint],
        user_connections: &UserConnections,
    ) -> Result<Self, VirtualIpError> {
        let mut listeners = Self {
            sockets: Vec::new(),
            is_draining: watch::Sender::new(false),
            open: OpenConnections::default(),
            user_connections: Arc::clone(user_connections),
            stop: ShutdownTrigger::new(),
        };
        for endpoint in endpoints {
            if endpoint.protocol.is_served_directly(address) {
                continue;
            }
            let address = SocketAddr::new(address, endpoint.port);
            let is_relay = matches!(endpoint.protocol, Protocol::Relay { .. });
            match listeners.listen(address, endpoint) {
                // The server behind the relay cannot use its port either, and reports that.
                Err(error) if is_relay && matches!(error.kind(), AddrInUse | PermissionDenied) => {}
                result => result.map_err(VirtualIpError::system(format!("listen on {address}")))?,
            }
        }
        Ok(listeners)
    }

    fn listen(&mut self, address: SocketAddr, endpoint: &Endpoint) -> io::Result<()> {
        let socket = sockets::listen(address)?;
        self.sockets.push(socket.try_clone()?);
        let port = Arc::new(Port {
            endpoint: endpoint.clone(),
            is_draining: self.is_draining.subscribe(),
            open: Arc::clone(&self.open),
            user_connections: Arc::clone(&self.user_connections),
            relay_permits: Semaphore::new(MAX_RELAYED_CONNECTIONS),
            stop: self.stop.signal(),
        });
        endpoint.tasks.spawn("virtual IP listener", async move {
            if let Some(Err(error)) = port.stop.run_until(port.accept_connections(socket)).await {
                tracing::error!(%address, %error, "failed to accept connections on the virtual IP");
            }
        });
        Ok(())
    }

    pub(crate) fn set_admission(&self, admission: Admission) -> Result<(), VirtualIpError> {
        self.is_draining.send_replace(admission != Admission::Open);
        for socket in &self.sockets {
            let filtered = sockets::defer_connections(socket, admission == Admission::Closed);
            filtered.map_err(VirtualIpError::system("filter the connections to the virtual IP"))?;
        }
        Ok(())
    }

    /// Returns the age of the oldest open HTTPS connection.
    pub(crate) fn oldest_connection(&self) -> Option<Duration> {
        self.open.lock().values().next().map(Instant::elapsed)
    }
}

impl Drop for Listeners {
    fn drop(&mut self) {
        self.stop.fire();
    }
}

struct Port {
    endpoint: Endpoint,
    is_draining: watch::Receiver<bool>,
    open: OpenConnections,
    user_connections: UserConnections,
    relay_permits: Semaphore,
    stop: Shutdown,
}

impl Port {
    async fn accept_connections(self: &Arc<Self>, socket: std::net::TcpListener) -> io::Result<()> {
        let mut acceptor = Acceptor::new("virtual IP", TcpListener::from_std(socket)?);
        loop {
            let (stream, from) = acceptor.next_connection().await;
            let port = Arc::clone(self);
            let entry = OpenConnection::register(&self.open);
            self.endpoint.tasks.spawn("http connection", async move {
                if let Some(Err(error)) = port.stop.run_until(port.serve(stream, from, entry)).await {
                    tracing::debug!(%from, %error, "a connection to the virtual IP ended early");
                }
            });
        }
    }

    async fn serve(&self, mut stream: TcpStream, from: SocketAddr, entry: OpenConnection) -> io::Result<()> {
        sockets::set_short_keepalive(&stream)?;
        match &self.endpoint.protocol {
            Protocol::Https(server, router) => {
                let users = Arc::clone(&self.user_connections);
                https::serve(server, router.clone(), stream, from, self.is_draining.clone(), users).await
            }
            Protocol::Relay { target, .. } => {
                drop(entry);
                let _permit = self.relay_permits.try_acquire().map_err(io::Error::other)?;
                let mut server = dial(&target.to_string(), self.endpoint.port).await?;
                relay(&mut stream, &mut server).await
            }
        }
    }
}

/// Copies in both directions until either side closes, so that the server's timeouts also apply to the relay.
async fn relay(client: &mut TcpStream, server: &mut TcpStream) -> io::Result<()> {
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    tokio::select! {
        copied = tokio::io::copy(&mut from_client, &mut to_server) => copied.map(drop),
        copied = tokio::io::copy(&mut from_server, &mut to_client) => copied.map(drop),
    }
}

/// An entry in [`OpenConnections`], which is removed when this value is dropped.
struct OpenConnection {
    open: OpenConnections,
    number: u64,
}

impl OpenConnection {
    fn register(open: &OpenConnections) -> Self {
        let mut entries = open.lock();
        let number = entries.last_key_value().map_or(0, |(last, _)| last + 1);
        entries.insert(number, Instant::now());
        Self {
            open: Arc::clone(open),
            number,
        }
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.open.lock().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_relay_takes_the_port_of_a_server_that_listens_on_all_addresses() {
        for (listener, virtual_ip, expected) in [
            ("::", "192.0.2.9", true),
            ("::", "2001:db8::9", true),
            ("0.0.0.0", "192.0.2.9", true),
            ("0.0.0.0", "2001:db8::9", false),
            ("192.0.2.1", "192.0.2.9", false),
        ] {
            let target = listener.parse().unwrap();
            let server_addresses = vec![target];
            let relay = Protocol::Relay {
                target,
                server_addresses,
            };
            let is_direct = relay.is_served_directly(virtual_ip.parse().unwrap());
            assert_eq!(is_direct, expected, "{listener} and {virtual_ip}");
        }
    }
}
