//! TLS and gRPC connections to peers, and TLS connections to external servers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::FailureTimeout;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use crate::database_tls::database_client;
use crate::dialer::Dialer;
use crate::identity::identity_name;
use crate::server::MAX_FRAME_BYTES;
use crate::tls::{joining_client, peer_client, unverified_client};
use crate::{AddressBook, NetError, NodeIdentity, host_port, split_host_port};

/// Connect timeout within the cluster. A peer on the same network that takes longer is treated as down.
pub(crate) const CONNECT_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(1500);
/// A joining node may know its peer by any name, and every node's certificate includes this one.
const ANY_NODE: &str = "localhost";
/// Interval between HTTP/2 pings, which detect a peer that disappeared without a TCP reset.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(1000);
const KEEP_ALIVE_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(1500);

/// A mutual TLS connection to a peer.
pub type PeerStream = TlsStream<TcpStream>;

/// Opens connections to peers with this node's identity.
///
/// Its channels run on the runtime in which the connector was created, regardless of which task uses them first. Raft
/// messages therefore never wait for the threads of other components that call the same peer.
#[derive(Clone)]
pub struct PeerConnector {
    runtime: Handle,
    cluster_id: String,
    addresses: AddressBook,
    grpc: TlsDialer,
    raw: TlsDialer,
}

#[derive(Clone)]
struct TlsDialer {
    tls: TlsConnector,
    tcp: Dialer,
}

impl PeerConnector {
    /// Creates a connector that authenticates as `identity`.
    ///
    /// # Errors
    /// Fails if the identity's certificate or key is unusable.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn new(identity: &NodeIdentity) -> Result<Self, NetError> {
        let dialer = |protocols| {
            peer_client(identity, protocols).map(|config| TlsDialer {
                tls: TlsConnector::from(Arc::new(config)),
                tcp: Dialer::new(identity.credentials.loopback_address()),
            })
        };
        Ok(Self {
            runtime: Handle::current(),
            cluster_id: identity.cluster_id.clone(),
            addresses: identity.addresses.clone(),
            grpc: dialer(&[b"h2"])?,
            raw: dialer(&[])?,
        })
    }

    /// Returns a gRPC channel to a node. The channel connects on first use and reconnects after a lost connection, to
    /// the node's new address if it has moved.
    ///
    /// # Errors
    /// Fails if the address is malformed.
    pub fn channel(&self, node_id: u64, address: &str, port: u16) -> Result<Channel, NetError> {
        let name = identity_name(&self.cluster_id, node_id);
        let addresses = self.addresses.clone();
        let known = address.to_owned();
        let current = move || host_port(&addresses.current(node_id, &known), port);
        channel(&self.runtime, self.grpc.clone(), name, current)
    }

    /// Returns a connector whose raw connections use only small packets, which pass an MTU black hole.
    #[must_use]
    pub fn with_small_packets(&self) -> Self {
        let mut connector = self.clone();
        connector.raw.tcp.uses_small_packets = true;
        connector
    }

    /// Opens a raw TLS connection to a node.
    ///
    /// # Errors
    /// Fails if the node is unreachable, the connection times out, or the node's identity cannot be verified.
    pub async fn connect(&self, node_id: u64, address: &str, port: u16) -> Result<PeerStream, NetError> {
        let name = identity_name(&self.cluster_id, node_id);
        connect(
            &self.raw,
            &name,
            &host_port(&self.addresses.current(node_id, address), port),
        )
        .await
    }
}

/// Returns a gRPC channel to any node of a cluster that this process has not joined yet. The node is verified only by
/// the fingerprint of its CA.
///
/// # Errors
/// Fails if the address (`host:port`) is malformed.
pub fn join_channel(ca_fingerprint: &str, address: &str) -> Result<Channel, NetError> {
    anonymous_channel(joining_client(ca_fingerprint)?, address)
}

/// Returns a gRPC channel that accepts any server. A request must contain no secret, and the caller must verify the
/// response.
///
/// # Errors
/// Fails if the address (`host:port`) is malformed.
pub fn discovery_channel(address: &str) -> Result<Channel, NetError> {
    let mut config = unverified_client()?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    anonymous_channel(config, address)
}

fn anonymous_channel(config: rustls::ClientConfig, address: &str) -> Result<Channel, NetError> {
    let connector = TlsDialer {
        tls: TlsConnector::from(Arc::new(config)),
        tcp: Dialer::default(),
    };
    let address = address.to_owned();
    channel(&Handle::current(), connector, ANY_NODE.into(), move || address.clone())
}

/// Spawns a channel's tasks on a fixed runtime. The tasks exit when the last clone of the channel is dropped.
struct RuntimeExecutor(Handle);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for RuntimeExecutor {
    fn execute(&self, work: F) {
        self.0.spawn(work);
    }
}

#[expect(clippy::disallowed_methods, reason = "this is the shared implementation")]
fn channel(
    runtime: &Handle,
    connector: TlsDialer,
    server_name: String,
    current_address: impl Fn() -> String + Send + 'static,
) -> Result<Channel, NetError> {
    let address = current_address();
    let malformed = |error: tonic::transport::Error| NetError::Connect {
        peer: address.clone(),
        reason: format!("malformed address: {error}"),
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(malformed)?
        .executor(RuntimeExecutor(runtime.clone()))
        .connect_timeout(CONNECT_TIMEOUT.get())
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT.get())
        .keep_alive_while_idle(true)
        .max_frame_size(MAX_FRAME_BYTES)
        .tcp_nodelay(true);
    Ok(
        endpoint.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
            let connector = connector.clone();
            let name = server_name.clone();
            let address = current_address();
            async move { connect(&connector, &name, &address).await.map(TokioIo::new) }
        })),
    )
}

async fn connect(connector: &TlsDialer, server_name: &str, address: &str) -> Result<PeerStream, NetError> {
    let peer = match server_name {
        ANY_NODE => address.to_owned(),
        _ => format!("{server_name} at {address}"),
    };
    let failed = |reason: String| NetError::Connect {
        peer: peer.clone(),
        reason,
    };
    let name = ServerName::try_from(server_name.to_owned()).map_err(|error| failed(error.to_string()))?;
    let (host, port) = split_host_port(address).ok_or_else(|| failed("the address has no valid port".into()))?;
    let connecting = async {
        let stream = connector.tcp.dial(host, port).await?;
        connector.tls.connect(name, stream).await
    };
    match tokio::time::timeout(CONNECT_TIMEOUT.get(), connecting).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
            Err(NetError::ConnectionRejected { peer })
        }
        Ok(Err(error)) => Err(failed(error.to_string())),
        Err(_) => Err(failed(format!(
            "timed out connecting after {} ms",
            CONNECT_TIMEOUT.get().as_millis()
        ))),
    }
}

/// A TLS connector for an external database. It verifies the server's certificate.
#[derive(Clone)]
pub struct ExternalConnector {
    tls: TlsConnector,
}

impl ExternalConnector {
    /// Creates a connector that trusts only the CAs in `file` (PEM), and expects a certificate for `name`.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no valid certificate.
    pub async fn trusting_file(file: &Path, name: &str) -> Result<Self, NetError> {
        let pem = tokio::fs::read(file).await.map_err(|source| NetError::File {
            path: file.to_owned(),
            source,
        })?;
        Ok(Self {
            tls: TlsConnector::from(Arc::new(database_client(&pem, name)?)),
        })
    }

    /// Creates a connector that trusts the system's CAs. The certificate must have the name that [`Self::wrap`] gets.
    ///
    /// # Errors
    /// Fails if TLS cannot be configured.
    pub async fn trusting_system() -> Result<Self, NetError> {
        let loaded = tokio::task::spawn_blocking(|| crate::external_client(None)).await;
        let config = loaded.map_err(|error| NetError::Tls(error.to_string()))??;
        Ok(Self {
            tls: TlsConnector::from(Arc::new(config)),
        })
    }

    /// Performs a TLS handshake with `host`.
    ///
    /// # Errors
    /// Fails if the server does not support TLS or its certificate cannot be verified.
    pub async fn wrap(&self, host: &str, stream: TcpStream) -> Result<PeerStream, NetError> {
        let failed = |reason: String| NetError::Connect {
            peer: host.to_owned(),
            reason,
        };
        let name = ServerName::try_from(host.to_owned()).map_err(|error| failed(error.to_string()))?;
        let wrapped = self.tls.connect(name, stream).await;
        wrapped.map_err(|error| failed(format_error_chain(&error)))
    }
}

/// Formats an error with its chain of causes. The outermost error alone only reads "client error".
pub(crate) fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        text = format!("{text}: {cause}");
        next = cause.source();
    }
    text
}
