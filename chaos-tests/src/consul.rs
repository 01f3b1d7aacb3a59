//! A minimal Consul API client for tests that query the API directly.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use conclave_net::HttpsClient;
use conclave_types::Credential;
use http::Request;
use http_body_util::{BodyExt, Full};
use serde_json::Value;

/// Request timeout. It only exists to stop a request that would otherwise hang.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A client for one node's Consul API.
#[derive(Clone)]
pub struct ConsulClient {
    https: HttpsClient,
    base: String,
    token: Credential,
}

impl ConsulClient {
    pub(crate) fn new(base: &str, ca_file: &Path, token: &str) -> Self {
        Self {
            https: HttpsClient::trusting_file(ca_file).expect("failed to read the cluster's CA"),
            base: base.to_owned(),
            token: token.into(),
        }
    }

    fn request(&self, path: &str) -> Request<Full<Bytes>> {
        Request::get(format!("{}{path}", self.base))
            .header("x-consul-token", self.token.expose())
            .body(Full::default())
            .expect("the request path is invalid")
    }

    /// Returns a client for the same node with another token.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self {
            token: token.into(),
            ..self.clone()
        }
    }

    /// Sends a request and returns the status and body, or `None` if there is no response.
    pub async fn send(&self, method: http::Method, path: &str, body: impl Into<Bytes>) -> Option<(u16, String)> {
        let mut request = self.request(path);
        *request.method_mut() = method;
        *request.body_mut() = Full::new(body.into());
        let response = self.https.send(request, TIMEOUT).await.ok()?;
        Some((response.status, String::from_utf8_lossy(&response.body).into_owned()))
    }

    pub async fn get(&self, path: &str) -> Option<(u16, String)> {
        self.send(http::Method::GET, path, "").await
    }

    pub async fn delete(&self, path: &str) -> Option<(u16, String)> {
        self.send(http::Method::DELETE, path, "").await
    }

    /// Sends a GET request and parses the body. Returns `None` unless the response is a 200 with a JSON body.
    pub async fn json(&self, path: &str) -> Option<Value> {
        let (status, text) = self.get(path).await?;
        (status == 200).then(|| serde_json::from_str(&text).ok()).flatten()
    }

    /// Writes a key. Returns `None` if the write fails.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Option<()> {
        let (status, body) = self.send(http::Method::PUT, &format!("/v1/kv/{key}"), value).await?;
        (status == 200 && body == "true").then_some(())
    }

    /// Sends a PUT request. Returns `None` unless the response is a 200.
    pub async fn put_path(&self, path: &str, body: impl Into<Bytes>) -> Option<()> {
        let (status, _) = self.send(http::Method::PUT, path, body).await?;
        (status == 200).then_some(())
    }

    /// Returns the KV entry for a key.
    pub async fn entry(&self, key: &str) -> Option<Value> {
        Some(self.json(&format!("/v1/kv/{key}")).await?[0].clone())
    }

    /// Reads a streaming response until it contains all `expected` strings, and returns the text received.
    ///
    /// # Errors
    /// If the stream fails or ends, or `timeout` expires. The error includes the text received so far.
    pub async fn listen(&self, path: &str, expected: &[&str], timeout: Duration) -> Result<String, String> {
        self.read(self.request(path), expected, timeout).await
    }

    /// Like [`Self::listen`], but resumes an event stream after the event `last_event_id`.
    ///
    /// # Errors
    /// See [`Self::listen`].
    ///
    /// # Panics
    /// If `last_event_id` is not a valid header value.
    pub async fn listen_after(
        &self,
        path: &str,
        last_event_id: &str,
        expected: &[&str],
        timeout: Duration,
    ) -> Result<String, String> {
        let mut request = self.request(path);
        let last_event_id = last_event_id.parse().expect("the event ID is not a valid header value");
        request.headers_mut().insert("last-event-id", last_event_id);
        self.read(request, expected, timeout).await
    }

    async fn read(
        &self,
        request: Request<Full<Bytes>>,
        expected: &[&str],
        timeout: Duration,
    ) -> Result<String, String> {
        let opened = self.https.send_streaming(request, TIMEOUT).await;
        let mut body = opened.map_err(|error| error.to_string())?.into_body();
        let mut received = String::new();
        let reading = async {
            while !expected.iter().all(|text| received.contains(text)) {
                match body.frame().await {
                    Some(Ok(frame)) => {
                        received += &String::from_utf8_lossy(frame.data_ref().map_or(b"".as_slice(), |data| data));
                    }
                    Some(Err(error)) => return Err(error.to_string()),
                    None => return Err("the stream has ended".to_owned()),
                }
            }
            Ok(())
        };
        let outcome = tokio::time::timeout(timeout, reading).await;
        match outcome {
            Ok(Ok(())) => Ok(received),
            Ok(Err(error)) => Err(format!("{error} after\n{received}")),
            Err(_) => Err(format!(
                "{expected:?} was not received within {} s; received:\n{received}",
                timeout.as_secs()
            )),
        }
    }
}
