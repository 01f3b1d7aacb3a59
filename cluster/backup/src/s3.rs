//! Objects in an S3-compatible store, over this program's own HTTP client.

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

/// For the answer to begin: a piece has been sent by then.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// For the next piece of an answer that has begun.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRIES: usize = 5;

/// The bucket. The secret key is read now.
pub(crate) fn open(target: &str, bucket: &str, options: &S3Section) -> Result<AmazonS3, BackupError> {
    let refused = |reason: String| BackupError::Target {
        target: target.to_owned(),
        reason,
    };
    let file = &options.secret_access_key_file;
    let secret = std::fs::read_to_string(file).map_err(BackupError::file("read", file))?;
    let client = HttpsClient::for_outside(options.ca_file.as_deref(), options.allow_http)
        .map_err(|error| refused(format!("backup.s3.ca_file: {error}")))?;
    let retries = object_store::RetryConfig {
        max_retries: RETRIES,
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
        // Buckets whose objects are locked take nothing without.
        .with_checksum_algorithm(Checksum::SHA256)
        .with_retry(retries)
        .with_http_connector(Connector(client));
    if let Some(endpoint) = &options.endpoint {
        builder = builder.with_endpoint(endpoint);
    }
    builder.build().map_err(|error| refused(error.to_string()))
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
        // Pieces are in memory already.
        let body = body.collect().await?.to_bytes();
        let request = http::Request::from_parts(parts, Full::new(body));
        let answer = self.0.open(request, ANSWER_TIMEOUT).await;
        let answer = answer.map_err(failure)?;
        Ok(answer.map(|incoming| HttpResponseBody::new(StreamBody::new(Box::pin(pieces(incoming))))))
    }
}

/// What was not sent is always repeated; what may have arrived, only where that does no harm.
fn failure(error: NetError) -> HttpError {
    match error {
        NetError::Unanswered { .. } => HttpError::new(HttpErrorKind::Timeout, error),
        _ => HttpError::new(HttpErrorKind::Connect, error),
    }
}

/// The pieces of an answer, each within its time.
fn pieces<B>(body: B) -> impl Stream<Item = Result<Frame<B::Data>, HttpError>>
where
    B: Body<Error: std::error::Error + Send + Sync + 'static> + Unpin,
{
    futures::stream::unfold(body, |mut body| async {
        let piece = match tokio::time::timeout(STALL_TIMEOUT, body.frame()).await {
            Ok(piece) => piece?.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error)),
            Err(stalled) => Err(HttpError::new(HttpErrorKind::Timeout, stalled)),
        };
        Some((piece, body))
    })
}

/// Shared by all who keep backups.
pub(crate) type Store = Arc<dyn object_store::ObjectStore>;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_time_out_is_not_taken_for_not_sent() {
        conclave_net::install_crypto_provider();
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", silent.local_addr().unwrap());
        let kind = async |limit| {
            let request = http::Request::put(&url).body(Full::default()).unwrap();
            let client = HttpsClient::for_outside(None, true).unwrap();
            failure(client.open(request, limit).await.unwrap_err()).kind()
        };
        assert_eq!(kind(Duration::from_millis(50)).await, HttpErrorKind::Timeout);
        drop(silent);
        assert_eq!(kind(ANSWER_TIMEOUT).await, HttpErrorKind::Connect);
    }
}
