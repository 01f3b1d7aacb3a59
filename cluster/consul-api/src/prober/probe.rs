//! Runs one HTTP or TCP probe and interprets the result.

use std::time::Duration;

use base64::Engine;
use bytes::Bytes;
use conclave_cluster_state::consul::{CheckDefinition, CheckKind, CheckStatus};
use conclave_net::{BufferedResponse, NetError, ProbeClient, ProbeTls};
use conclave_types::mask_url_credentials;
use http::header::{AUTHORIZATION, COOKIE, HOST, LOCATION};
use percent_encoding::percent_decode_str;
use tokio::net::TcpStream;
use tokio::time::Instant;
use url::{Position, Url};

/// Maximum number of characters of the response body to keep in the output.
const MAX_OUTPUT_CHARS: usize = 1024;
/// Maximum number of redirects that a probe follows, as in Consul.
const MAX_REDIRECTS: usize = 10;

/// The reason why an HTTP probe got no response.
#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error("the check is not a valid HTTP request")]
    NotHttp,
    #[error("stopped after {MAX_REDIRECTS} redirects")]
    TooManyRedirects,
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error(transparent)]
    InvalidUrl(#[from] url::ParseError),
    #[error(transparent)]
    Send(#[from] NetError),
}

/// The configuration of one HTTP or TCP probe.
pub(super) struct Probe {
    kind: CheckKind,
    interval: Duration,
    timeout: Duration,
    client: ProbeClient,
}

impl Probe {
    pub(super) fn new(definition: &CheckDefinition, client: ProbeClient) -> Self {
        Self {
            kind: definition.kind.clone(),
            interval: Duration::from_millis(definition.interval_ms),
            timeout: Duration::from_millis(definition.timeout_ms),
            client,
        }
    }

    pub(super) fn interval(&self) -> Duration {
        self.interval
    }

    pub(super) async fn run(&self) -> (CheckStatus, String) {
        match &self.kind {
            CheckKind::Tcp { address } => self.probe_tcp(address).await,
            CheckKind::Http { .. } => match self.probe_http().await {
                Ok((status, output)) => (status, mask_url_credentials(&output)),
                Err(error) => (CheckStatus::Critical, mask_url_credentials(&error.to_string())),
            },
            CheckKind::Passive | CheckKind::Ttl { .. } => (CheckStatus::Critical, "nothing to probe".into()),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the server is outside the cluster")]
    async fn probe_tcp(&self, address: &str) -> (CheckStatus, String) {
        // As in Go, an address without a host means this machine.
        let host = if address.starts_with(':') { "localhost" } else { "" };
        match tokio::time::timeout(self.timeout, TcpStream::connect(format!("{host}{address}"))).await {
            Ok(Ok(_)) => (CheckStatus::Passing, format!("TCP connect {address}: Success")),
            Ok(Err(error)) => (CheckStatus::Critical, format!("TCP connect {address}: {error}")),
            Err(_) => (CheckStatus::Critical, format!("TCP connect {address}: timed out")),
        }
    }

    async fn probe_http(&self) -> Result<(CheckStatus, String), ProbeError> {
        let CheckKind::Http {
            url,
            method,
            headers,
            body,
            tls_skip_verify,
            tls_server_name,
        } = &self.kind
        else {
            return Err(ProbeError::NotHttp);
        };
        let method = if method.is_empty() { "GET" } else { method };
        let mut request = http::Request::builder()
            .method(method)
            .header(http::header::USER_AGENT, "Consul Health Check");
        for (name, values) in headers {
            for value in values {
                request = request.header(name, value);
            }
        }
        let request = request.body(Bytes::from(body.clone()))?;
        let tls = ProbeTls {
            skip_verify: *tls_skip_verify,
            server_name: Some(tls_server_name.clone()).filter(|name| !name.is_empty()),
        };
        let response = self.send(Url::parse(url)?, request, tls).await?;
        let text = String::from_utf8_lossy(&response.body);
        let output: String = text.chars().take(MAX_OUTPUT_CHARS).collect();
        let status = match response.status {
            200..=299 => CheckStatus::Passing,
            429 => CheckStatus::Warning,
            _ => CheckStatus::Critical,
        };
        Ok((
            status,
            format!("HTTP {method} {url}: {} Output: {output}", response.status),
        ))
    }

    /// Sends a request and follows its redirects, all within the check's timeout.
    async fn send(
        &self,
        mut url: Url,
        mut request: http::Request<Bytes>,
        mut tls: ProbeTls,
    ) -> Result<BufferedResponse, ProbeError> {
        let started = Instant::now();
        for _ in 0..=MAX_REDIRECTS {
            set_url(&mut request, &url)?;
            let timeout = self.timeout.saturating_sub(started.elapsed());
            let response = self.client.send(request.clone(), &tls, timeout).await?;
            let Some(target) = redirect_target(&url, &response) else {
                return Ok(response);
            };
            // The check's credentials and names are meant for its own host.
            if target.host() != url.host() {
                tls.server_name = None;
                for name in [AUTHORIZATION, COOKIE, HOST] {
                    request.headers_mut().remove(name);
                }
            }
            if matches!(response.status, 301..=303) && request.method() != http::Method::HEAD {
                *request.method_mut() = http::Method::GET;
                request.body_mut().clear();
            }
            url = target;
        }
        Err(ProbeError::TooManyRedirects)
    }
}

/// Sets the request's target. The URL's user and password become its credentials, unless it has others.
fn set_url(request: &mut http::Request<Bytes>, url: &Url) -> Result<(), http::Error> {
    let without_credentials = format!(
        "{}://{}",
        url.scheme(),
        &url[Position::BeforeHost..Position::AfterQuery]
    );
    *request.uri_mut() = without_credentials.parse()?;
    if !url.username().is_empty() || url.password().is_some() {
        let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let encoded = base64::engine::general_purpose::STANDARD.encode(Vec::from_iter(percent_decode_str(&login)));
        let value = format!("Basic {encoded}").parse()?;
        request.headers_mut().entry(AUTHORIZATION).or_insert(value);
    }
    Ok(())
}

fn redirect_target(current: &Url, response: &BufferedResponse) -> Option<Url> {
    let is_redirect = matches!(response.status, 301..=303 | 307 | 308);
    let location = response.headers.get(LOCATION).filter(|_| is_redirect)?;
    current.join(location.to_str().ok()?).ok()
}
