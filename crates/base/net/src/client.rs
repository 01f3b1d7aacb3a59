//! TLS and HTTPS clients for connections to peers, to the user-facing APIs and to external servers.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_runtime::FailureTimeout;
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::ServerName;
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use crate::identity::identity_name;
use crate::public_certificate::CLUSTER_CLIENT_PROTOCOL;
use crate::server::MAX_FRAME_BYTES;
use crate::tls::{external_client, joining_client, peer_client, user_client};
use crate::{AddressBook, CaBundle, EgressFilter, NetError, NodeIdentity, host_port};

/// Connect timeout within the cluster. A peer on the same network that takes longer is treated as down.
const CONNECT_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(1500);
/// Connect timeout for external servers, which may have high latency.
const EXTERNAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between HTTP/2 pings, which detect a peer that disappeared without a TCP reset.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(1000);
const KEEP_ALIVE_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(1500);
/// Idle timeout for pooled connections. It is well below the server's 30 s, because a request is lost if the server
/// closes the connection while the request is in flight.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of a response body that [`HttpsClient`] buffers in memory.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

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
    grpc: Dialer,
    raw: Dialer,
}

#[derive(Clone)]
struct Dialer {
    tls: TlsConnector,
    /// Source address for loopback connections. Nodes that share a machine connect from their own addresses, so that a
    /// drill can partition one of them.
    loopback: Option<Ipv4Addr>,
}

impl Dialer {
    async fn dial(&self, address: &str) -> std::io::Result<TcpStream> {
        let to = address.parse::<SocketAddrV4>().ok().filter(|to| to.ip().is_loopback());
        let Some((from, to)) = self.loopback.zip(to) else {
            return TcpStream::connect(address).await;
        };
        let socket = TcpSocket::new_v4()?;
        // The ephemeral port may be one that the node is about to listen on.
        socket.set_reuseaddr(true)?;
        socket.bind((from, 0).into())?;
        socket.connect(to.into()).await
    }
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
            peer_client(identity, protocols).map(|config| Dialer {
                tls: TlsConnector::from(Arc::new(config)),
                loopback: identity.credentials.loopback_address(),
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
        let (addresses, known) = (self.addresses.clone(), address.to_owned());
        let current = move || host_port(&addresses.current(node_id, &known), port);
        channel(&self.runtime, self.grpc.clone(), name, current)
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
    let connector = Dialer {
        tls: TlsConnector::from(Arc::new(joining_client(ca_fingerprint)?)),
        loopback: None,
    };
    // The peer may be given by any of its names, and every node's certificate includes this one.
    let address = address.to_owned();
    channel(&Handle::current(), connector, "localhost".into(), move || {
        address.clone()
    })
}

/// Spawns a channel's tasks on a fixed runtime. The tasks exit when the last clone of the channel is dropped.
struct RuntimeExecutor(Handle);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for RuntimeExecutor {
    fn execute(&self, work: F) {
        self.0.spawn(work);
    }
}

fn channel(
    runtime: &Handle,
    connector: Dialer,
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
            let (connector, name, address) = (connector.clone(), server_name.clone(), current_address());
            async move { connect(&connector, &name, &address).await.map(TokioIo::new) }
        })),
    )
}

async fn connect(connector: &Dialer, server_name: &str, address: &str) -> Result<PeerStream, NetError> {
    let failed = |reason: String| NetError::Connect {
        peer: format!("{server_name} at {address}"),
        reason,
    };
    let name = ServerName::try_from(server_name.to_owned()).map_err(|error| failed(error.to_string()))?;
    let connecting = async {
        let stream = connector.dial(address).await?;
        stream.set_nodelay(true)?;
        connector.tls.connect(name, stream).await
    };
    match tokio::time::timeout(CONNECT_TIMEOUT.get(), connecting).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => Err(NetError::ConnectionRejected {
            peer: format!("{server_name} at {address}"),
        }),
        Ok(Err(error)) => Err(failed(error.to_string())),
        Err(_) => Err(failed(format!(
            "timed out connecting after {} ms",
            CONNECT_TIMEOUT.get().as_millis()
        ))),
    }
}

/// A TLS connector for servers outside the cluster. It verifies their certificates.
#[derive(Clone)]
pub struct ExternalConnector {
    tls: TlsConnector,
}

impl ExternalConnector {
    /// Creates a connector that trusts only the CAs in `file` (PEM).
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no valid certificate.
    pub fn trusting_file(file: &Path) -> Result<Self, NetError> {
        let pem = std::fs::read(file).map_err(|source| NetError::File {
            path: file.to_owned(),
            source,
        })?;
        Ok(Self {
            tls: TlsConnector::from(Arc::new(external_client(Some(&pem))?)),
        })
    }

    /// Performs a TLS handshake with `host`, whose certificate must include that name or address.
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

/// An HTTPS client. It trusts only one cluster's CAs, unless it was created for external servers.
#[derive(Clone)]
pub struct HttpsClient {
    inner: Client<HttpsConnector<HttpConnector<EgressFilter>>, Full<Bytes>>,
    egress_filter: EgressFilter,
}

/// An HTTP response with a fully buffered body.
#[derive(Debug, Clone)]
pub struct BufferedResponse {
    /// HTTP status code.
    pub status: u16,
    pub headers: http::HeaderMap,
    pub body: Bytes,
}

impl HttpsClient {
    /// Creates a client that trusts the CAs in `file` (PEM).
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no certificate.
    pub fn trusting_file(file: &Path) -> Result<Self, NetError> {
        let pem = std::fs::read_to_string(file).map_err(|source| NetError::File {
            path: file.to_owned(),
            source,
        })?;
        Self::trusting(&CaBundle::new(&pem)?)
    }

    /// Creates a client for servers outside the cluster. It trusts the CAs in `ca_file` (PEM), or the system's CAs by
    /// default. With `allow_http`, it also accepts `http://` URLs.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn for_external(ca_file: Option<&Path>, allow_http: bool) -> Result<Self, NetError> {
        Self::with_egress_filter(EgressFilter::default(), ca_file, allow_http)
    }

    /// Like [`Self::for_external`], but applies an egress filter. Use it for URLs that users supply.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn with_egress_filter(
        egress_filter: EgressFilter,
        ca_file: Option<&Path>,
        allow_http: bool,
    ) -> Result<Self, NetError> {
        let read = |file: &Path| {
            std::fs::read(file).map_err(|source| NetError::File {
                path: file.to_owned(),
                source,
            })
        };
        Self::external(egress_filter, ca_file.map(read).transpose()?.as_deref(), allow_http)
    }

    /// Like [`Self::for_external`], with the CA certificates themselves instead of their file.
    ///
    /// # Errors
    /// Fails if the bundle contains no certificate.
    pub fn for_external_pem(bundle: Option<&[u8]>, allow_http: bool) -> Result<Self, NetError> {
        Self::external(EgressFilter::default(), bundle, allow_http)
    }

    fn external(egress_filter: EgressFilter, bundle: Option<&[u8]>, allow_http: bool) -> Result<Self, NetError> {
        let mut http = HttpConnector::new_with_resolver(egress_filter.clone());
        http.enforce_http(false);
        http.set_nodelay(true);
        http.set_connect_timeout(Some(EXTERNAL_CONNECT_TIMEOUT));
        let builder = HttpsConnectorBuilder::new().with_tls_config(external_client(bundle)?);
        let builder = if allow_http {
            builder.https_or_http()
        } else {
            builder.https_only()
        };
        let inner = Client::builder(TokioExecutor::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build::<_, Full<Bytes>>(builder.enable_http1().wrap_connector(http));
        Ok(Self { inner, egress_filter })
    }

    /// Creates a client that trusts this CA bundle, including later replacements of its contents.
    ///
    /// # Errors
    /// Fails if TLS cannot be configured.
    pub fn trusting(authorities: &CaBundle) -> Result<Self, NetError> {
        let mut http = HttpConnector::new_with_resolver(EgressFilter::default());
        http.enforce_http(false);
        http.set_nodelay(true);
        http.set_connect_timeout(Some(CONNECT_TIMEOUT.get()));
        let mut tls = user_client(authorities)?;
        tls.alpn_protocols = vec![b"http/1.1".to_vec(), CLUSTER_CLIENT_PROTOCOL.to_vec()];
        let mut https = HttpsConnector::from((http, tls));
        https.enforce_https();
        let inner = Client::builder(TokioExecutor::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build::<_, Full<Bytes>>(https);
        Ok(Self {
            inner,
            egress_filter: EgressFilter::default(),
        })
    }

    /// Sends a request and returns the response with a streaming body. Use it for unbounded streams.
    ///
    /// # Errors
    /// Fails if the response headers do not arrive within the timeout.
    pub async fn send_streaming(
        &self,
        request: http::Request<Full<Bytes>>,
        deadline: Duration,
    ) -> Result<http::Response<hyper::body::Incoming>, NetError> {
        let peer = request.uri().to_string();
        // IP literals bypass the resolver, so the egress filter must check them here.
        if let Ok(address) = request
            .uri()
            .host()
            .unwrap_or_default()
            .trim_matches(['[', ']'])
            .parse()
            && let Err(blocked) = self.egress_filter.check(address)
        {
            return Err(NetError::Connect {
                peer,
                reason: blocked.to_string(),
            });
        }
        let reason = match tokio::time::timeout(deadline, self.inner.request(request)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) if error.is_connect() => {
                return Err(NetError::Connect {
                    peer,
                    reason: format_error_chain(&error),
                });
            }
            Ok(Err(error)) => format_error_chain(&error),
            Err(_) => format!("no response within {} ms", deadline.as_millis()),
        };
        Err(NetError::NoResponse { peer, reason })
    }

    /// Sends a request and reads the complete response within `deadline`.
    ///
    /// # Errors
    /// Fails if the complete response does not arrive in time.
    pub async fn send(
        &self,
        request: http::Request<Full<Bytes>>,
        deadline: Duration,
    ) -> Result<BufferedResponse, NetError> {
        let peer = request.uri().to_string();
        let failed = |reason: String| NetError::Connect {
            peer: peer.clone(),
            reason,
        };
        let exchange = async {
            let response = self
                .inner
                .request(request)
                .await
                .map_err(|error| failed(format_error_chain(&error)))?;
            let (parts, body) = response.into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES)
                .collect()
                .await
                .map_err(|error| failed(error.to_string()))?;
            Ok(BufferedResponse {
                status: parts.status.as_u16(),
                headers: parts.headers,
                body: body.to_bytes(),
            })
        };
        tokio::time::timeout(deadline, exchange)
            .await
            .map_err(|_| failed(format!("no response within {} ms", deadline.as_millis())))?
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
