//! Access to an S3-compatible object store through Conclave's HTTP client.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use conclave_config::S3Section;
use conclave_net::{HttpsClient, NetError};
use futures::Stream;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Body, Frame};
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum, S3ConditionalPut};
use object_store::client::{
    ClientOptions, HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};

use crate::BackupError;

/// Timeout for the response headers. It includes the time to upload a backup part.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for each frame of a response body.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_RETRIES: usize = 5;

/// Creates the client for a bucket. The secret key file is read once, here.
pub(crate) fn open(target: &str, bucket: &str, options: &S3Section) -> Result<AmazonS3, BackupError> {
    let invalid_target = |reason: String| BackupError::Target {
        target: target.to_owned(),
        reason,
    };
    let file = &options.secret_access_key_file;
    let secret = std::fs::read_to_string(file).map_err(BackupError::file("read", file))?;
    let client = HttpsClient::for_external(options.ca_file.as_deref(), options.allow_http)
        .map_err(|error| invalid_target(format!("backup.s3.ca_file: {error}")))?;
    let retries = object_store::RetryConfig {
        max_retries: MAX_RETRIES,
        retry_timeout: RETRY_TIMEOUT,
        ..object_store::RetryConfig::default()
    };
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_region(&options.region)
        .with_access_key_id(&options.access_key_id)
        .with_secret_access_key(secret.trim())
        .with_allow_http(options.allow_http)
        .with_conditional_put(S3ConditionalPut::ETagMatch)
        // Buckets with Object Lock reject uploads that have no checksum.
        .with_checksum_algorithm(Checksum::SHA256)
        .with_retry(retries)
        .with_http_connector(Connector(client));
    if let Some(endpoint) = &options.endpoint {
        builder = builder.with_endpoint(endpoint);
    }
    builder.build().map_err(|error| invalid_target(error.to_string()))
}

#[derive(Clone)]
struct Connector(HttpsClient);

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Connector")
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Connector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        // Request bodies are already in memory, so collecting them is cheap.
        let body = body.collect().await?.to_bytes();
        let request = http::Request::from_parts(parts, Full::new(body));
        let response = self.0.send_streaming(request, RESPONSE_TIMEOUT).await;
        let response = response.map_err(to_http_error)?;
        Ok(response.map(|incoming| HttpResponseBody::new(StreamBody::new(Box::pin(frames_with_timeout(incoming))))))
    }
}

/// Classifies an error for the retry logic. A request that was not sent is always retried. A request that may have
/// arrived is retried only if it is idempotent.
fn to_http_error(error: NetError) -> HttpError {
    match error {
        NetError::NoResponse { .. } => HttpError::new(HttpErrorKind::Timeout, error),
        _ => HttpError::new(HttpErrorKind::Connect, error),
    }
}

/// Streams the frames of a response body, applying [`STALL_TIMEOUT`] to each.
fn frames_with_timeout<B>(body: B) -> impl Stream<Item = Result<Frame<B::Data>, HttpError>>
where
    B: Body<Error: std::error::Error + Send + Sync + 'static> + Unpin,
{
    futures::stream::unfold(body, |mut body| async {
        let frame = match tokio::time::timeout(STALL_TIMEOUT, body.frame()).await {
            Ok(frame) => frame?.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error)),
            Err(stalled) => Err(HttpError::new(HttpErrorKind::Timeout, stalled)),
        };
        Some((frame, body))
    })
}

/// Shared handle to the object store.
pub(crate) type Store = Arc<dyn object_store::ObjectStore>;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn timeout_is_not_classified_as_connect_error() {
        conclave_net::install_crypto_provider();
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", silent.local_addr().unwrap());
        let kind = async |limit| {
            let request = http::Request::put(&url).body(Full::default()).unwrap();
            let client = HttpsClient::for_external(None, true).unwrap();
            to_http_error(client.send_streaming(request, limit).await.unwrap_err()).kind()
        };
        assert_eq!(kind(Duration::from_millis(50)).await, HttpErrorKind::Timeout);
        drop(silent);
        assert_eq!(kind(RESPONSE_TIMEOUT).await, HttpErrorKind::Connect);
    }
}
