//! An in-process client for the REST API.

use std::net::SocketAddr;

use axum::Router;
use axum::body::Body;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tower::ServiceExt;

/// Maximum size of an API response.
const MAX_RESPONSE_BYTES: usize = 256 << 20;
const FORWARDED_FOR: &str = "x-forwarded-for";
const JSON: &str = "application/json";
/// The characters to percent-encode in paths and queries: all except the unreserved ones.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// A failed API request.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}{trace}")]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    /// The API's human-readable error message.
    pub(crate) message: String,
    /// The method, path, error code and the request ID that identifies the request in the manager log.
    trace: Box<str>,
    /// The complete response body.
    pub(crate) body: Value,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
            body: Value::Null,
            trace: Box::default(),
        }
    }
}

/// An API client for one user and one tenant.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) rest: Router,
    pub(crate) client_addr: SocketAddr,
    /// Name and value of the authentication header.
    pub(crate) credentials: (http::HeaderName, http::HeaderValue),
    pub(crate) tenant: Option<String>,
    /// The `X-Forwarded-For` headers of the browser's request.
    pub(crate) forwarded_for: Vec<http::HeaderValue>,
}

pub(crate) fn forwarded_for(headers: &http::HeaderMap) -> Vec<http::HeaderValue> {
    headers.get_all(FORWARDED_FOR).iter().cloned().collect()
}

/// Percent-encodes a path segment or query value.
pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, ENCODED).to_string()
}

impl Api {
    /// Sends a GET request. `path` is relative to `/api/v3.1`.
    pub(crate) async fn get(&self, path: &str, query: &[(&str, &str)]) -> Result<Value, ApiError> {
        let pairs: Vec<String> = query
            .iter()
            .map(|(name, value)| format!("{name}={}", encode(value)))
            .collect();
        let path = format!("{path}?{}", pairs.join("&"));
        self.call(Method::GET, &path, JSON, Body::empty()).await
    }

    pub(crate) async fn send(&self, method: Method, path: &str, body: &Value) -> Result<Value, ApiError> {
        let result = self
            .call(method.clone(), path, JSON, Body::from(body.to_string()))
            .await;
        result.map_err(|error| {
            let (request_id, code) = (
                format!("{:x}", conclave_runtime::clock::now().as_microsecond()),
                text(&error.body, "error_code"),
            );
            tracing::info!(request_id, %method, path, code, "the REST API rejected a console request");
            ApiError {
                trace: format!(" ({method} {path}: {code}, request {request_id})").into(),
                ..error
            }
        })
    }

    /// Streams a file to the API.
    pub(crate) async fn upload(&self, method: Method, path: &str, file: Body) -> Result<Value, ApiError> {
        self.call(method, path, "application/octet-stream", file).await
    }

    /// Returns the streaming response for a file download.
    pub(crate) async fn download(&self, path: &str) -> Result<axum::response::Response, ApiError> {
        let Ok(response) = self
            .rest
            .clone()
            .oneshot(self.request(Method::GET, path, JSON, Body::empty())?)
            .await;
        Ok(response)
    }

    async fn call(&self, method: Method, path: &str, content_type: &str, body: Body) -> Result<Value, ApiError> {
        request_json(&self.rest, self.request(method, path, content_type, body)?).await
    }

    fn request(&self, method: Method, path: &str, content_type: &str, body: Body) -> Result<Request<Body>, ApiError> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("/api/v3.1{path}"))
            .extension(self.client_addr)
            .header(&self.credentials.0, &self.credentials.1);
        for address in &self.forwarded_for {
            request = request.header(FORWARDED_FOR, address);
        }
        if let Some(tenant) = &self.tenant {
            request = request.header("tenant", tenant);
        }
        let request = request.header(header::CONTENT_TYPE, content_type).body(body);
        // A tenant name can contain characters that are invalid in a header.
        request.map_err(|error| ApiError::new(StatusCode::BAD_REQUEST, error.to_string()))
    }
}

/// Sends a request to `router` and parses the JSON response.
pub(crate) async fn request_json(router: &Router, request: Request<Body>) -> Result<Value, ApiError> {
    let Ok(response) = router.clone().oneshot(request).await;
    let status = response.status();
    let failed = |message: String| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, message);
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
    let body = body.map_err(|error| failed(error.to_string()))?.to_bytes();
    let value = match body.as_ref() {
        [] => Value::Null,
        text => serde_json::from_slice(text).map_err(|error| failed(error.to_string()))?,
    };
    if status.is_success() {
        return Ok(value);
    }
    let message = value["message"]
        .as_str()
        .unwrap_or("the manager returned no error message");
    Err(ApiError {
        status,
        message: message.to_owned(),
        body: value,
        trace: Box::default(),
    })
}

/// Returns a string field of a JSON object, or an empty string if it is missing.
pub(crate) fn text<'v>(value: &'v Value, name: &str) -> &'v str {
    value[name].as_str().unwrap_or_default()
}

/// Returns the items of a list response.
pub(crate) fn items(response: &Value) -> &[Value] {
    response["items"].as_array().map_or(&[], Vec::as_slice)
}

/// Returns the total number of items of a list response, across all pages.
pub(crate) fn total(response: &Value) -> usize {
    let total = response["metadata"]["pagination"]["total"].as_u64();
    total.map_or(items(response).len(), |total| {
        usize::try_from(total).unwrap_or(usize::MAX)
    })
}
