//! Lets `object_store` send its requests through Conclave's HTTP client.

use std::time::Duration;

use async_trait::async_trait;
use conclave_net::{HttpsClient, NetError, retry_after};
use futures::{Stream, StreamExt};
use http::HeaderValue;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Body, Frame};
use object_store::client::{
    ClientOptions, HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};

use super::transfer_time;

/// Timeout for the response headers, in addition to the time that a slow link needs for the request body.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for each frame of a response body.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// All retries of a request share its signature, which expires after 15 minutes.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(120);
const MAX_ERROR_BYTES: usize = 1 << 20;
/// The headers with credentials for a store, and for the services that provide those of a role.
const TOKEN_HEADERS: [&str; 3] = ["authorization", "x-amz-security-token", "x-aws-ec2-metadata-token"];
const MASK: &str = "********";

#[derive(Clone)]
pub(super) struct Connector(pub(super) HttpsClient);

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
        let timeout = RESPONSE_TIMEOUT + transfer_time(body.len());
        let tokens = TOKEN_HEADERS.map(|name| parts.headers.get(name).cloned());
        let request = http::Request::from_parts(parts, Full::new(body));
        let response = self.0.send_streaming(request, timeout).await;
        let response = response.map_err(to_http_error)?;
        // `object_store` retries these responses, but ignores their `Retry-After`.
        if matches!(response.status().as_u16(), 429 | 503)
            && let Some(delay) = retry_after(response.headers())
        {
            tokio::time::sleep(delay.min(MAX_RETRY_AFTER)).await;
        }
        if response.status().is_client_error() || response.status().is_server_error() {
            let (parts, incoming) = response.into_parts();
            let body = StreamBody::new(Box::pin(frames_with_timeout(incoming)));
            let body = Limited::new(body, MAX_ERROR_BYTES).collect().await;
            let body =
                body.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, std::io::Error::other(error)))?;
            let text = without_tokens(&body.to_bytes(), &tokens);
            return Ok(HttpResponse::from_parts(parts, text.into()));
        }
        Ok(response.map(|incoming| HttpResponseBody::new(StreamBody::new(Box::pin(frames_with_timeout(incoming))))))
    }
}

/// Masks the request's tokens in the body of an error, which reaches the log and the status. Amazon repeats them there.
fn without_tokens(body: &[u8], tokens: &[Option<HeaderValue>]) -> String {
    let mut text = String::from_utf8_lossy(body).into_owned();
    for token in tokens.iter().flatten().filter(|token| !token.is_empty()) {
        // The error for a wrong signature also lists the bytes of the request.
        let bytes = Vec::from_iter(token.as_bytes().iter().map(|byte| format!("{byte:02x}")));
        text = text.replace(&*String::from_utf8_lossy(token.as_bytes()), MASK);
        text = text.replace(&bytes.join(" "), MASK);
    }
    text
}

/// Classifies an error for the retry logic. A request that could not be sent is retried. A request that may have
/// arrived is retried only if it is idempotent.
fn to_http_error(error: NetError) -> HttpError {
    match error {
        NetError::NoResponse { .. } => HttpError::new(HttpErrorKind::Timeout, error),
        NetError::TlsRequired(_) => HttpError::new(HttpErrorKind::Unknown, error),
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
    // `object_store` polls an empty body twice.
    .fuse()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_does_not_repeat_the_session_token() {
        let body = b"<Token-0>Fwo+</Token-0><CanonicalRequestBytes>3a 46 77 6f 2b 0a</CanonicalRequestBytes>";
        let text = without_tokens(body, &[None, Some(HeaderValue::from_static("Fwo+"))]);
        assert_eq!(
            text,
            "<Token-0>********</Token-0><CanonicalRequestBytes>3a ******** 0a</CanonicalRequestBytes>"
        );
    }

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
