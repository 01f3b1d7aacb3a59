//! HTTP requests to secrets providers. No error contains a part of a response, because responses are secret.

use std::time::Duration;

use conclave_net::{BufferedResponse, HttpsClient};
use http_body_util::Full;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;

/// Timeout for a request, including the time to connect.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The characters that are percent-encoded in a path segment.
const PATH_SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Sends a request without a body.
pub(crate) async fn send(client: &HttpsClient, request: http::request::Builder) -> Result<BufferedResponse, String> {
    let request = request.body(Full::default()).map_err(|error| error.to_string())?;
    let response = client.send(request, REQUEST_TIMEOUT).await;
    response.map_err(|error| error.to_string())
}

pub(crate) fn parse_response<T: DeserializeOwned>(url: &str, response: &BufferedResponse) -> Result<T, String> {
    if response.status != 200 {
        return Err(format!("{url} responded with status {}", response.status));
    }
    serde_json::from_slice(&response.body).map_err(|error| {
        format!(
            "{url} did not respond with the expected JSON: line {}, column {} is invalid",
            error.line(),
            error.column()
        )
    })
}

pub(crate) fn encode_path(path: &str) -> Result<String, String> {
    if path.split('/').any(|part| part == "..") {
        return Err("a path must not contain `..`".into());
    }
    let parts = path.split('/').filter(|part| !part.is_empty());
    let parts: Vec<String> = parts
        .map(|part| utf8_percent_encode(part, PATH_SEGMENT).to_string())
        .collect();
    Ok(parts.join("/"))
}
