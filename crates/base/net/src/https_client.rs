//! The HTTP client for the user-facing APIs and for external servers.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_types::SecretUrl;
use http::{HeaderValue, header};
use http_body_util::{BodyExt, Either, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use rustls::ClientConfig;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::client::{CONNECT_TIMEOUT, format_error_chain};
use crate::insecure_hosts::request_has_credentials;
use crate::progress_body::ProgressBody;
use crate::proxy::{Connector, ProxyRules};
use crate::public_certificate::CLUSTER_CLIENT_PROTOCOL;
use crate::tls::{external_client, external_client_with_additional, user_client};
use crate::{CaBundle, EgressFilter, NetError, TlsRequired, check_credential_url, retry_after};

/// Connect timeout for external servers, which may have high latency.
const EXTERNAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle timeout for pooled connections. It is well below the server's 30 s, because a request is lost if the server
/// closes the connection while the request is in flight.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of a response body that [`HttpsClient`] buffers in memory.
const MAX_RESPONSE_BYTES: usize = 256 << 20;
/// Web application firewalls block requests that have no `User-Agent`.
const USER_AGENT: &str = concat!("conclave/", env!("CARGO_PKG_VERSION"));
/// The minimum delays before the retries of [`HttpsClient::send_with_retries`].
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(1)];

/// The CAs that verify an external server.
#[derive(Debug, Clone, Default)]
pub enum TrustedCas {
    #[default]
    System,
    /// The system's CAs, and those in a PEM file.
    SystemAndFile(PathBuf),
    /// Only these PEM certificates.
    Only(String),
}

/// An HTTPS client. It trusts only one cluster's CAs, unless it was created for external servers. Only
/// a client for external servers uses the proxy that the environment names.
///
/// A request that may contain a credential is sent over plain HTTP only if [`check_credential_url`] allows that.
#[derive(Clone)]
pub struct HttpsClient {
    inner: Client<HttpsConnector<Connector>, Either<Full<Bytes>, ProgressBody>>,
    proxies: ProxyRules,
    is_for_nodes: bool,
    is_exempt_from_tls: bool,
}

/// An HTTP response with a fully buffered body.
#[derive(Debug, Clone)]
pub struct BufferedResponse {
    /// HTTP status code.
    pub status: u16,
    pub headers: http::HeaderMap,
    pub body: Bytes,
}

impl BufferedResponse {
    async fn read(response: http::Response<hyper::body::Incoming>) -> Result<Self, String> {
        let (parts, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        Ok(Self {
            status: parts.status.as_u16(),
            headers: parts.headers,
            body: body.map_err(|error| error.to_string())?.to_bytes(),
        })
    }
}

fn read_ca_file(file: &Path) -> Result<Vec<u8>, NetError> {
    std::fs::read(file).map_err(|source| NetError::File {
        path: file.to_owned(),
        source,
    })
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
        let bundle = ca_file.map(read_ca_file).transpose()?;
        Self::for_external_pem(bundle.as_deref(), allow_http)
    }

    /// Creates a client for HTTP and HTTPS that applies an egress filter. Use it for URLs that users supply.
    ///
    /// # Errors
    /// Fails if the CA certificates cannot be read.
    pub fn with_egress_filter(egress_filter: EgressFilter, trusted: &TrustedCas) -> Result<Self, NetError> {
        let tls = match trusted {
            TrustedCas::System => external_client(None)?,
            TrustedCas::SystemAndFile(file) => external_client_with_additional(&read_ca_file(file)?)?,
            TrustedCas::Only(pem) => external_client(Some(pem.as_bytes()))?,
        };
        Ok(Self::external(ProxyRules::from_environment(), egress_filter, tls, true))
    }

    /// Like [`Self::for_external`], with the CA certificates themselves instead of their file.
    ///
    /// # Errors
    /// Fails if the bundle contains no certificate.
    pub fn for_external_pem(bundle: Option<&[u8]>, allow_http: bool) -> Result<Self, NetError> {
        let tls = external_client(bundle)?;
        Ok(Self::external(
            ProxyRules::from_environment(),
            EgressFilter::default(),
            tls,
            allow_http,
        ))
    }

    /// Creates a client for HTTP and HTTPS that never uses a proxy, for servers that only this machine can reach.
    ///
    /// # Errors
    /// Fails if TLS cannot be configured.
    pub fn without_proxy() -> Result<Self, NetError> {
        let tls = external_client(None)?;
        Ok(Self::external(ProxyRules::direct(), EgressFilter::default(), tls, true))
    }

    pub(crate) fn external(
        proxies: ProxyRules,
        egress_filter: EgressFilter,
        tls: ClientConfig,
        allow_http: bool,
    ) -> Self {
        let connector = Connector {
            proxies: proxies.clone(),
            egress_filter,
            timeout: Some(EXTERNAL_CONNECT_TIMEOUT),
            is_for_nodes: false,
        };
        let builder = HttpsConnectorBuilder::new().with_tls_config(tls);
        let builder = if allow_http {
            builder.https_or_http()
        } else {
            builder.https_only()
        };
        Self::new(builder.enable_http1().wrap_connector(connector), proxies, false)
    }

    /// Creates a client for this cluster that trusts this CA bundle, including later replacements of its contents.
    ///
    /// # Errors
    /// Fails if TLS cannot be configured.
    pub fn trusting(authorities: &CaBundle) -> Result<Self, NetError> {
        let connector = Connector {
            proxies: ProxyRules::direct(),
            egress_filter: EgressFilter::default(),
            timeout: Some(CONNECT_TIMEOUT.get()),
            is_for_nodes: true,
        };
        Self::for_cluster(authorities, connector)
    }

    /// Like [`Self::trusting`], but for another cluster, which counts as an external server.
    ///
    /// # Errors
    /// Fails if TLS cannot be configured.
    pub fn for_other_cluster(authorities: &CaBundle) -> Result<Self, NetError> {
        let connector = Connector {
            proxies: ProxyRules::from_environment(),
            egress_filter: EgressFilter::default(),
            timeout: Some(EXTERNAL_CONNECT_TIMEOUT),
            is_for_nodes: false,
        };
        Self::for_cluster(authorities, connector)
    }

    fn for_cluster(authorities: &CaBundle, connector: Connector) -> Result<Self, NetError> {
        let proxies = connector.proxies.clone();
        let is_for_nodes = connector.is_for_nodes;
        let mut tls = user_client(authorities)?;
        tls.alpn_protocols = vec![b"http/1.1".to_vec(), CLUSTER_CLIENT_PROTOCOL.to_vec()];
        let mut https = HttpsConnector::from((connector, tls));
        https.enforce_https();
        Ok(Self::new(https, proxies, is_for_nodes))
    }

    fn new(connector: HttpsConnector<Connector>, proxies: ProxyRules, is_for_nodes: bool) -> Self {
        let inner = Client::builder(TokioExecutor::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(connector);
        Self {
            inner,
            proxies,
            is_for_nodes,
            is_exempt_from_tls: false,
        }
    }

    /// Lets this client send credentials over plain HTTP to any host. Use it only for a server that the operator has
    /// exempted with another setting than `insecure_hosts`.
    #[must_use]
    pub fn exempt_from_tls(mut self) -> Self {
        self.is_exempt_from_tls = true;
        self
    }

    /// Checks that the request exposes no credential, and adds the common headers.
    fn prepare<B>(&self, request: &mut http::Request<B>) -> Result<(), TlsRequired> {
        // A body can contain a credential, and so can the path of a webhook.
        let has_credentials = !request.method().is_safe() || request_has_credentials(request);
        let needs_protection = has_credentials && !self.is_exempt_from_tls;
        if needs_protection {
            check_credential_url(request.uri())?;
        }
        self.proxies.check_credentials(request.uri(), needs_protection)?;
        self.proxies.authorize(request);
        let user_agent = request.headers_mut().entry(header::USER_AGENT);
        user_agent.or_insert(HeaderValue::from_static(USER_AGENT));
        Ok(())
    }

    /// Names the server in errors. The URL of an external server may contain credentials.
    fn peer_name(&self, url: &http::Uri) -> String {
        if self.is_for_nodes {
            return url.to_string();
        }
        SecretUrl::from(url.to_string()).to_string()
    }

    /// Like [`Self::send_streaming`], but retries twice if the server is busy, and never earlier than `Retry-After`
    /// allows. If the delay would exceed the timeout, the caller gets the server's error response immediately.
    ///
    /// # Errors
    /// Fails if the response headers do not arrive within the timeout.
    pub async fn send_with_retries(
        &self,
        request: http::Request<Full<Bytes>>,
        timeout: Duration,
    ) -> Result<http::Response<hyper::body::Incoming>, NetError> {
        let started = Instant::now();
        let remaining = || timeout.saturating_sub(started.elapsed());
        let mut response = self.send_streaming(request.clone(), timeout).await?;
        for min_delay in RETRY_DELAYS {
            let requested_delay = retry_after(response.headers());
            let may_retry = match response.status().as_u16() {
                429 | 503 if requested_delay.is_some() => true,
                429 | 500 | 502..=504 => request.method().is_safe(),
                _ => false,
            };
            let delay = requested_delay.unwrap_or_default().max(min_delay);
            if !may_retry || delay >= remaining() {
                break;
            }
            drop(response);
            tokio::time::sleep(delay).await;
            response = self.send_streaming(request.clone(), remaining()).await?;
        }
        Ok(response)
    }

    /// Like [`Self::send_with_retries`], but reads the complete response within the timeout.
    ///
    /// # Errors
    /// Fails if the complete response does not arrive in time.
    pub async fn send_buffered_with_retries(
        &self,
        request: http::Request<Full<Bytes>>,
        timeout: Duration,
    ) -> Result<BufferedResponse, NetError> {
        let peer = self.peer_name(request.uri());
        let deadline = Instant::now() + timeout;
        let response = self.send_with_retries(request, timeout).await?;
        let buffered = tokio::time::timeout_at(deadline, BufferedResponse::read(response)).await;
        let buffered = buffered.unwrap_or_else(|_| Err(format!("no response within {} ms", timeout.as_millis())));
        buffered.map_err(|reason| NetError::NoResponse { peer, reason })
    }

    /// Sends a request and returns the response with a streaming body. Use it for unbounded streams.
    ///
    /// # Errors
    /// Fails if the response headers do not arrive within the timeout.
    pub async fn send_streaming(
        &self,
        mut request: http::Request<Full<Bytes>>,
        deadline: Duration,
    ) -> Result<http::Response<hyper::body::Incoming>, NetError> {
        let peer = self.peer_name(request.uri());
        self.prepare(&mut request)?;
        let reason = match tokio::time::timeout(deadline, self.inner.request(request.map(Either::Left))).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) if error.is_connect() => return Err(NetError::from_connect_error(peer, &error)),
            Ok(Err(error)) => format_error_chain(&error),
            Err(_) => format!("no response within {} ms", deadline.as_millis()),
        };
        Err(NetError::NoResponse { peer, reason })
    }

    /// Like [`Self::send_streaming`], but the timeout starts again whenever the upload makes progress.
    pub(crate) async fn send_until_stalled(
        &self,
        mut request: http::Request<Bytes>,
        timeout: Duration,
    ) -> Result<http::Response<hyper::body::Incoming>, String> {
        self.prepare(&mut request).map_err(|error| error.to_string())?;
        let progress = Arc::new(Notify::new());
        let request = request.map(|remaining| ProgressBody {
            remaining,
            progress: Arc::clone(&progress),
        });
        let stalled = async { while tokio::time::timeout(timeout, progress.notified()).await.is_ok() {} };
        let response = self.inner.request(request.map(Either::Right));
        tokio::select! {
            biased;
            response = response => response.map_err(|error| format_error_chain(&error)),
            () = stalled => Err(format!("no response within {} ms", timeout.as_millis())),
        }
    }

    /// Sends a request and reads the complete response within `deadline`.
    ///
    /// # Errors
    /// Fails if the complete response does not arrive in time.
    pub async fn send(
        &self,
        mut request: http::Request<Full<Bytes>>,
        deadline: Duration,
    ) -> Result<BufferedResponse, NetError> {
        let peer = self.peer_name(request.uri());
        self.prepare(&mut request)?;
        let failed = |reason: String| NetError::Connect {
            peer: peer.clone(),
            reason,
        };
        let exchange = async {
            let response = self
                .inner
                .request(request.map(Either::Left))
                .await
                .map_err(|error| failed(format_error_chain(&error)))?;
            BufferedResponse::read(response).await.map_err(failed)
        };
        tokio::time::timeout(deadline, exchange)
            .await
            .map_err(|_| failed(format!("no response within {} ms", deadline.as_millis())))?
    }
}
