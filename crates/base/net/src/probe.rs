//! An HTTP and HTTPS client for health checks of arbitrary servers.
//!
//! It trusts the cluster's CAs and the system's CA bundle, if there is one. A check may disable certificate
//! verification, in which case it only tests reachability.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;

use crate::client::format_error_chain;
use crate::insecure_hosts::request_has_credentials;
use crate::proxy::{Connector, ProxyRules};
use crate::tls::{probe_client, unverified_client};
use crate::{BufferedResponse, CaBundle, EgressFilter, NetError, check_credential_url, check_insecure_host};

/// Maximum size of a response body that is read. Only the status determines the result of a check.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// TLS options of a health check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeTls {
    /// Disables certificate verification.
    pub skip_verify: bool,
    /// The name that the certificate must include, if it differs from the URL's host.
    pub server_name: Option<String>,
}

/// An HTTP client for health checks. It is cheap to clone.
#[derive(Clone)]
pub struct ProbeClient {
    ca_bundle: CaBundle,
    /// The cached verifying configuration, with the CA bundle that it was built from.
    verifying_config: Arc<ArcSwap<(Arc<str>, ClientConfig)>>,
    skip_verify_config: Arc<ClientConfig>,
}

impl ProbeClient {
    /// Creates a client that trusts the given CAs and the system's CAs.
    ///
    /// # Errors
    /// Fails if a certificate is unusable.
    pub fn new(ca_bundle: CaBundle) -> Result<Self, NetError> {
        let pem = ca_bundle.pem();
        let config = probe_client(&pem)?;
        Ok(Self {
            ca_bundle,
            verifying_config: Arc::new(ArcSwap::from_pointee((pem, config))),
            skip_verify_config: Arc::new(unverified_client()?),
        })
    }

    fn verifying_config(&self) -> Result<ClientConfig, NetError> {
        let pem = self.ca_bundle.pem();
        let cached = self.verifying_config.load();
        if Arc::ptr_eq(&pem, &cached.0) {
            return Ok(cached.1.clone());
        }
        let config = probe_client(&pem)?;
        self.verifying_config.store(Arc::new((pem, config.clone())));
        Ok(config)
    }

    /// Sends a request on a new connection, as a health check should. The returned body is empty if it exceeds the size
    /// limit.
    ///
    /// # Errors
    /// Fails if the request would expose a credential, or if no response arrives within the timeout.
    pub async fn send(
        &self,
        mut request: http::Request<Bytes>,
        tls: &ProbeTls,
        limit: Duration,
    ) -> Result<BufferedResponse, NetError> {
        let peer = request.uri().to_string();
        let failed = |reason: String| NetError::Connect {
            peer: peer.clone(),
            reason,
        };
        let http = Connector {
            proxies: ProxyRules::from_environment(),
            egress_filter: EgressFilter::default(),
            timeout: None,
            is_for_nodes: false,
        };
        let has_credentials = request_has_credentials(&request);
        if has_credentials && tls.skip_verify {
            check_insecure_host(request.uri().host().unwrap_or_default())?;
        } else if has_credentials {
            check_credential_url(request.uri())?;
        }
        http.proxies.check_credentials(request.uri(), has_credentials)?;
        http.proxies.authorize(&mut request);
        let config = if tls.skip_verify {
            (*self.skip_verify_config).clone()
        } else {
            self.verifying_config()?
        };
        let mut builder = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http();
        if let Some(name) = &tls.server_name {
            let name = ServerName::try_from(name.clone()).map_err(|error| failed(error.to_string()))?;
            builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
        }
        let client = Client::builder(TokioExecutor::new())
            .pool_max_idle_per_host(0)
            .build::<_, Full<Bytes>>(builder.enable_http1().wrap_connector(http));
        let exchange = async {
            let response = client
                .request(request.map(Full::new))
                .await
                .map_err(|error| failed(format_error_chain(&error)))?;
            let (parts, body) = response.into_parts();
            // A body that exceeds the limit does not fail the check.
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
            Ok(BufferedResponse {
                status: parts.status.as_u16(),
                headers: parts.headers,
                body: body.map(http_body_util::Collected::to_bytes).unwrap_or_default(),
            })
        };
        tokio::time::timeout(limit, exchange)
            .await
            .map_err(|_| failed(format!("no response within {} ms", limit.as_millis())))?
    }
}
