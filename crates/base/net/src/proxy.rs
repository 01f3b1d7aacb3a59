//! Sends requests to servers outside the cluster through the HTTP proxy that the environment names.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use http::header::PROXY_AUTHORIZATION;
use http::uri::Scheme;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::Service;

use crate::{EgressFilter, TlsRequired, check_credential_url};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A connection is closed when the server has acknowledged nothing for this long. A slow link is not affected.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(60);

/// The proxies for HTTP and HTTPS, and the hosts that are reached directly. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ProxyRules(Arc<Matcher>);

impl ProxyRules {
    /// Reads `http_proxy`, `https_proxy` and `no_proxy`, in lower or upper case.
    pub(crate) fn from_environment() -> Self {
        let variable = |name: &str| {
            let value = std::env::var(name).or_else(|_| std::env::var(name.to_uppercase()));
            value.unwrap_or_default()
        };
        Self::new(&variable("http_proxy"), &variable("https_proxy"), &variable("no_proxy"))
    }

    /// Returns rules that use no proxy.
    pub(crate) fn direct() -> Self {
        Self::new("", "", "")
    }

    fn new(http: &str, https: &str, exceptions: &str) -> Self {
        // The matcher applies `*` to names only.
        if exceptions.split(',').any(|exception| exception.trim() == "*") {
            return Self::direct();
        }
        let builder = Matcher::builder().http(http).https(https).no(exceptions);
        Self(Arc::new(builder.build()))
    }

    fn proxy_for(&self, url: &Uri) -> Option<Intercept> {
        let is_unreachable_for_proxy = match host_address(url) {
            Some(IpAddr::V4(address)) => address == Ipv4Addr::LOCALHOST || address.is_link_local(),
            Some(IpAddr::V6(address)) => address == Ipv6Addr::LOCALHOST || address.is_unicast_link_local(),
            None => url.host() == Some("localhost"),
        };
        self.0.intercept(url).filter(|_| !is_unreachable_for_proxy)
    }

    /// Checks that the proxy for a URL may receive what is sent to it in clear text: its own password, and a plain
    /// request that `has_credentials`.
    pub(crate) fn check_credentials(&self, url: &Uri, has_credentials: bool) -> Result<(), TlsRequired> {
        let Some(proxy) = self.proxy_for(url) else {
            return Ok(());
        };
        let is_plain = url.scheme() == Some(&Scheme::HTTP);
        if proxy.basic_auth().is_some() || (is_plain && has_credentials) {
            return check_credential_url(proxy.uri());
        }
        Ok(())
    }

    /// Adds the proxy's credentials to a plain HTTP request. A tunnel sends them when it is opened.
    pub(crate) fn authorize<B>(&self, request: &mut http::Request<B>) {
        let is_plain = request.uri().scheme() == Some(&Scheme::HTTP);
        let proxy = self.proxy_for(request.uri()).filter(|_| is_plain);
        if let Some(credentials) = proxy.as_ref().and_then(Intercept::basic_auth) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, credentials.clone());
        }
    }
}

fn host_address(url: &Uri) -> Option<IpAddr> {
    url.host()?.trim_matches(['[', ']']).parse().ok()
}

/// Opens the TCP connection for a URL, directly or through its proxy, if the egress filter allows its host.
#[derive(Clone)]
pub(crate) struct Connector {
    pub(crate) proxies: ProxyRules,
    pub(crate) egress_filter: EgressFilter,
    pub(crate) timeout: Option<Duration>,
    /// Whether the servers are nodes of this cluster, which the shared dialer connects to.
    pub(crate) is_for_nodes: bool,
}

impl Connector {
    #[expect(clippy::disallowed_methods, reason = "the server is outside the cluster")]
    fn tcp(&self, egress_filter: EgressFilter) -> HttpConnector<EgressFilter> {
        let mut tcp = HttpConnector::new_with_resolver(egress_filter);
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(self.timeout);
        tcp.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT));
        tcp
    }

    async fn connect_to_node(&self, url: &Uri) -> Result<Stream, BoxError> {
        let host = url.host().ok_or("the URL has no host")?.trim_matches(['[', ']']);
        // The first lookup of a name may be slow, and does not count toward the connect timeout.
        crate::resolve(host).await?;
        let dialing = crate::dial(host, url.port_u16().unwrap_or(443));
        let dialed = tokio::time::timeout(self.timeout.unwrap_or(Duration::MAX), dialing).await;
        let stream = dialed.map_err(io::Error::from)??;
        Ok(Stream {
            socket: TokioIo::new(stream),
            is_proxy: false,
        })
    }

    async fn connect(self, url: Uri) -> Result<Stream, BoxError> {
        if self.is_for_nodes {
            return self.connect_to_node(&url).await;
        }
        // IP literals bypass the resolver, which applies the egress filter to names.
        if let Some(address) = host_address(&url) {
            self.egress_filter.check(address)?;
        }
        let Some(proxy) = self.proxies.proxy_for(&url) else {
            let socket = self.tcp(self.egress_filter.clone()).call(url).await?;
            let is_proxy = false;
            return Ok(Stream { socket, is_proxy });
        };
        self.egress_filter.check_name(url.host().unwrap_or_default()).await?;
        let failed = |error: BoxError| {
            let reason = crate::client::format_error_chain(&*error);
            format!("failed to connect through the proxy {}: {reason}", proxy.uri())
        };
        Ok(self.connect_through(&proxy, url).await.map_err(failed)?)
    }

    async fn connect_through(&self, proxy: &Intercept, url: Uri) -> Result<Stream, BoxError> {
        if proxy.uri().scheme() != Some(&Scheme::HTTP) {
            return Err("only http:// proxies are supported".into());
        }
        // The operator has chosen the proxy, so it may have an address that users cannot reach.
        let mut tcp = self.tcp(EgressFilter::default());
        if url.scheme() == Some(&Scheme::HTTP) {
            let socket = tcp.call(proxy.uri().clone()).await?;
            let is_proxy = true;
            return Ok(Stream { socket, is_proxy });
        }
        let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        let socket = tunnel.call(url).await?;
        let is_proxy = false;
        Ok(Stream { socket, is_proxy })
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Stream, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        Box::pin(self.clone().connect(url))
    }
}

pub(crate) struct Stream {
    socket: TokioIo<TcpStream>,
    /// Whether requests go to a proxy, and so must have an absolute URL.
    is_proxy: bool,
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        self.socket.connected().proxy(self.is_proxy)
    }
}

impl Read for Stream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, into)
    }
}

impl Write for Stream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::HttpsClient;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Sends a request through a proxy that rejects it. Returns the head that the proxy has received.
    #[expect(clippy::disallowed_methods, reason = "the test plays a plain client or server")]
    async fn received_by_proxy(url: &str) -> String {
        crate::install_crypto_provider();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = format!("http://user:secret@{}", listener.local_addr().unwrap());
        let filter = EgressFilter::external_only(Vec::new(), Vec::new());
        let tls = crate::external_client(None).unwrap();
        let client = HttpsClient::external(ProxyRules::new(&proxy, &proxy, ""), filter, tls, true);
        let serving = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap().into());
            }
            let response = b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n";
            stream.write_all(response).await.unwrap();
            head
        };
        let request = http::Request::get(url).body(Default::default()).unwrap();
        let (head, _rejected) = tokio::join!(serving, client.send(request, TIMEOUT));
        head
    }

    #[tokio::test]
    async fn http_is_forwarded_and_https_is_tunnelled_with_the_credentials() {
        for (url, first_line) in [
            ("http://192.0.2.7/path", "GET http://192.0.2.7/path HTTP/1.1"),
            ("https://192.0.2.7/path", "CONNECT 192.0.2.7:443 HTTP/1.1"),
        ] {
            let head = received_by_proxy(url).await;
            assert!(head.starts_with(first_line), "{head}");
            assert!(head.contains("Basic dXNlcjpzZWNyZXQ="), "{head}");
        }
    }

    #[test]
    fn a_proxy_on_another_host_receives_no_credential_in_clear_text() {
        for (proxy, url, has_credentials, is_allowed) in [
            ("http://proxy.test", "https://a.test/", true, true),
            ("http://proxy.test", "http://a.test/", false, true),
            ("http://proxy.test", "http://127.0.0.2/", true, false),
            ("http://user:secret@proxy.test", "https://a.test/", false, false),
            ("http://user:secret@proxy.test", "http://localhost/", true, true),
            ("http://user:secret@localhost:3128", "https://a.test/", true, true),
        ] {
            let checked = ProxyRules::new(proxy, proxy, "").check_credentials(&url.parse().unwrap(), has_credentials);
            assert_eq!(checked.is_ok(), is_allowed, "{proxy} {url}");
        }
    }

    #[test]
    fn exceptions_and_this_machine_are_reached_directly() {
        let rules = ProxyRules::new("http://proxy.test", "", "intranet.test, 192.0.2.0/24");
        let is_proxied = |url: &str| rules.proxy_for(&url.parse().unwrap()).is_some();
        assert!(is_proxied("http://other.test/"));
        let address = "http://198.51.100.1/".parse().unwrap();
        assert!(
            ProxyRules::new("http://proxy.test", "", "*")
                .proxy_for(&address)
                .is_none()
        );
        for direct in [
            "https://other.test/",
            "http://a.intranet.test/",
            "http://192.0.2.9/",
            "http://localhost:8200/",
            "http://127.0.0.1/",
            "http://[::1]/",
            "http://169.254.0.7/",
        ] {
            assert!(!is_proxied(direct), "{direct}");
        }
    }

    #[tokio::test]
    async fn the_egress_filter_also_applies_with_a_proxy() {
        let connector = Connector {
            proxies: ProxyRules::new("http://127.0.0.1:9", "", ""),
            egress_filter: EgressFilter::external_only(Vec::new(), Vec::new()),
            timeout: None,
            is_for_nodes: false,
        };
        let unknown = connector.clone().connect("http://name.invalid/".parse().unwrap()).await;
        assert!(unknown.err().unwrap().to_string().contains("uploads.trust_proxy"));
        // The resolver turns the last two names into loopback addresses.
        for url in ["http://127.0.0.2/", "http://127.2/", "http://LOCALHOST/"] {
            let error = connector.clone().connect(url.parse().unwrap()).await.err().unwrap();
            assert!(
                error.to_string().contains("uploads.allowed_addresses"),
                "{url}: {error}"
            );
        }
    }
}
