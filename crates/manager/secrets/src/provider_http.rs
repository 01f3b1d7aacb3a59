//! HTTP requests to secrets providers. Responses are secret, so errors quote only known explanations.

use std::time::Duration;

use conclave_net::{BufferedResponse, HttpsClient};
use http_body_util::Full;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;

use crate::ProviderError;

/// Timeout for a request, including the time to connect.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The explanation of Vault for a path at which no engine is mounted.
pub(crate) const NO_ENGINE: &str = "no handler for route";
/// The usual explanations of Vault and of another manager.
const KNOWN_REASONS: [&str; 9] = [
    "invalid token",
    "permission denied",
    "Vault is sealed",
    "rate limit quota exceeded",
    NO_ENGINE,
    "unauthorized_error",
    "forbidden_error",
    "not_found_error",
    "maintenance_mode_active",
];
/// The characters that are percent-encoded in a path segment.
const PATH_SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Sends a request without a body.
pub(crate) async fn send(
    client: &HttpsClient,
    request: http::request::Builder,
) -> Result<BufferedResponse, ProviderError> {
    let request = request.body(Full::default())?;
    Ok(Box::pin(client.send_buffered_with_retries(request, REQUEST_TIMEOUT)).await?)
}

fn failure_reason(response: &BufferedResponse) -> &'static str {
    let body = String::from_utf8_lossy(&response.body);
    let known = KNOWN_REASONS.into_iter().find(|reason| body.contains(reason));
    known.unwrap_or("see the provider's log")
}

pub(crate) fn parse_response<T: DeserializeOwned>(url: &str, response: &BufferedResponse) -> Result<T, ProviderError> {
    if response.status != 200 {
        return Err(ProviderError::HttpStatus {
            url: url.to_owned(),
            status: response.status,
            reason: failure_reason(response),
        });
    }
    serde_json::from_slice(&response.body).map_err(|error| ProviderError::InvalidResponse {
        url: url.to_owned(),
        line: error.line(),
        column: error.column(),
    })
}

pub(crate) fn encode_path(path: &str) -> Result<String, ProviderError> {
    if path.split('/').any(|part| part == "..") {
        return Err(ProviderError::InvalidSettings("a path must not contain `..`".into()));
    }
    let parts = path.split('/').filter(|part| !part.is_empty());
    let parts: Vec<String> = parts
        .map(|part| utf8_percent_encode(part, PATH_SEGMENT).to_string())
        .collect();
    Ok(parts.join("/"))
}
