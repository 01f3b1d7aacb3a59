//! Sends the requests to the provider, bounded in time, size and number. Redirects are not followed.

use std::sync::Arc;
use std::time::Duration;

use conclave_net::HttpsClient;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full, Limited};
use openidconnect::{AsyncHttpClient, HttpRequest, HttpResponse};
use tokio::sync::Semaphore;

/// Timeout for one request, including the wait for a permit.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
const MAX_CONCURRENT_REQUESTS: usize = 16;

/// The provider could not be reached, or has reported an outage.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unreachable(pub(super) String);

#[async_trait::async_trait]
pub(super) trait Transport: Send + Sync {
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, Unreachable>;
}

#[async_trait::async_trait]
impl Transport for HttpsClient {
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, Unreachable> {
        let request = request.map(|body| Full::new(bytes::Bytes::from(body)));
        let response = self.send_streaming(request, REQUEST_TIMEOUT).await;
        let (parts, body) = response.map_err(|error| Unreachable(error.to_string()))?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(|error| Unreachable(format!("failed to read its response: {error}")))?;
        Ok(HttpResponse::from_parts(parts, body.to_bytes().into()))
    }
}

/// The HTTP client that the library uses.
pub(super) struct ProviderClient {
    transport: Arc<dyn Transport>,
    permits: Semaphore,
}

impl ProviderClient {
    pub(super) fn new(transport: Arc<dyn Transport>) -> Self {
        Self {
            transport,
            permits: Semaphore::new(MAX_CONCURRENT_REQUESTS),
        }
    }

    pub(super) async fn send(&self, request: HttpRequest) -> Result<HttpResponse, Unreachable> {
        let path = request.uri().path().to_owned();
        let exchange = async {
            let _permit = self.permits.acquire().await;
            self.transport.exchange(request).await
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
        let response = response.map_err(|_| Unreachable(format!("the request for {path} timed out")))??;
        let status = response.status();
        if status.is_server_error() || status == http::StatusCode::TOO_MANY_REQUESTS {
            return Err(Unreachable(format!("it responded to {path} with {status}")));
        }
        Ok(response)
    }
}

impl<'c> AsyncHttpClient<'c> for ProviderClient {
    type Error = Unreachable;
    type Future = BoxFuture<'c, Result<HttpResponse, Unreachable>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(self.send(request))
    }
}
