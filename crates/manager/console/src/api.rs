//! An in-process client for the REST API.

use std::net::SocketAddr;

use axum::Router;
use axum::body::Body;
use base64::Engine;
use conclave_model::{ErrorBody, List};
use conclave_store::{StoreError, Transient, check_only, request_transaction};
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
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
    pub(crate) body: Option<Box<ErrorBody>>,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
            body: None,
            trace: Box::default(),
        }
    }
}

/// Converts the failure to commit a form's transaction.
impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        if error.is_transient() {
            return Self::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string());
        }
        tracing::error!(%error, "failed to commit the requests of a console form");
        Self::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "Failed to save the changes. The manager's log has the reason.",
        )
    }
}

/// Runs the API requests of a form in one transaction, so that either all of them take effect or none.
pub(crate) async fn atomically<T>(requests: impl Future<Output = Result<T, ApiError>> + Send) -> Result<T, ApiError> {
    request_transaction::run(Box::pin(requests)).await
}

/// A REST API request: method, path and body.
pub(crate) type ApiRequest = (Method, String, Value);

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

/// Returns the header that authenticates a request with a password.
pub(crate) fn password_credentials(
    username: &str,
    password: &str,
) -> Result<(http::HeaderName, http::HeaderValue), ApiError> {
    let encoded = base64::engine::general_purpose::STANDARD.encode(format!("{username}:{password}"));
    let value = http::HeaderValue::try_from(format!("Basic {encoded}"));
    let value = value.map_err(|_| ApiError::new(StatusCode::BAD_REQUEST, "Invalid username or password."))?;
    Ok((header::AUTHORIZATION, value))
}

/// Percent-encodes a path segment or query value.
pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, ENCODED).to_string()
}

/// Returns the API path of a resource.
pub(crate) fn resource_path(collection: &str, id: &str) -> String {
    format!("/{collection}/{}", encode(id))
}

/// Returns a query string without the parameters that are empty.
pub(crate) fn query_string(query: &[(&str, &str)]) -> String {
    let pairs = query.iter().filter(|(_, value)| !value.is_empty());
    pairs
        .map(|(name, value)| format!("{name}={}", encode(value)))
        .collect::<Vec<_>>()
        .join("&")
}

impl Api {
    /// Sends a GET request. `path` is relative to `/api/v3.1`. Empty parameters are omitted.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> Result<T, ApiError> {
        self.call(
            Method::GET,
            &format!("{path}?{}", query_string(query)),
            JSON,
            Body::empty(),
        )
        .await
    }

    pub(crate) async fn list<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<List<T>, ApiError> {
        self.get(path, query).await
    }

    /// Returns one string field of the first thousand items of a list.
    pub(crate) async fn names(&self, path: &str, field: &str) -> Result<Vec<String>, ApiError> {
        let query = [
            ("_include", field),
            ("_sort", field),
            ("_size", "1000"),
            ("_count", "false"),
        ];
        let items = self
            .list::<std::collections::BTreeMap<String, String>>(path, &query)
            .await?
            .items;
        Ok(items
            .into_iter()
            .flat_map(std::collections::BTreeMap::into_values)
            .collect())
    }

    pub(crate) async fn send<T: DeserializeOwned>(&self, (method, path, body): ApiRequest) -> Result<T, ApiError> {
        self.call(method, &path, JSON, Body::from(body.to_string())).await
    }

    /// Sends a request whose response does not matter.
    pub(crate) async fn execute(&self, request: ApiRequest) -> Result<(), ApiError> {
        self.send::<serde::de::IgnoredAny>(request).await.map(drop)
    }

    /// Runs only the checks of a request. The response is its refusal, or has the status 204.
    pub(crate) async fn check(&self, (method, path, body): &ApiRequest) -> Result<axum::response::Response, ApiError> {
        let body = if body.is_null() {
            Body::empty()
        } else {
            body.to_string().into()
        };
        let mut request = self.request(method.clone(), &format!("/api/v3.1{path}"), JSON, body)?;
        request.extensions_mut().insert(check_only::Requested);
        let Ok(response) = self.rest.clone().oneshot(request).await;
        Ok(response)
    }

    /// Streams a file to the API.
    pub(crate) async fn upload(&self, method: Method, path: &str, file: Body) -> Result<(), ApiError> {
        self.call::<serde::de::IgnoredAny>(method, path, "application/octet-stream", file)
            .await
            .map(drop)
    }

    /// Returns the streaming response for a file. `path` is absolute.
    pub(crate) async fn download(&self, path: &str) -> Result<axum::response::Response, ApiError> {
        request(&self.rest, self.request(Method::GET, path, JSON, Body::empty())?).await
    }

    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Body,
    ) -> Result<T, ApiError> {
        // An administrator must be able to log in during maintenance, in order to end it.
        let is_for_session = path.starts_with("/user?") || path.starts_with("/tenants?") || path.starts_with("/tokens");
        let mut request = self.request(method, &format!("/api/v3.1{path}"), content_type, body)?;
        if is_for_session {
            request
                .headers_mut()
                .insert("x-bypass-maintenance", http::HeaderValue::from_static("true"));
        }
        request_json(&self.rest, request).await
    }

    fn request(&self, method: Method, path: &str, content_type: &str, body: Body) -> Result<Request<Body>, ApiError> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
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

fn internal(error: impl std::fmt::Display) -> ApiError {
    ApiError::new(
        StatusCode::INTERNAL_SERVER_ERROR,
        format!("failed to read the API's response: {error}"),
    )
}

pub(crate) async fn read_body(body: Body) -> Result<bytes::Bytes, ApiError> {
    Ok(Limited::new(body, MAX_RESPONSE_BYTES)
        .collect()
        .await
        .map_err(internal)?
        .to_bytes())
}

/// Sends a request to `router`, and converts an error status to an error.
pub(crate) async fn request(router: &Router, request: Request<Body>) -> Result<axum::response::Response, ApiError> {
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    let Ok(response) = router.clone().oneshot(request).await;
    let status = response.status();
    if status.is_success() || status == StatusCode::NOT_MODIFIED {
        return Ok(response);
    }
    let id = response
        .headers()
        .get("x-request-id")
        .and_then(|id| id.to_str().ok())
        .unwrap_or_default()
        .to_owned();
    let bytes = read_body(response.into_body()).await?;
    let Ok(body) = serde_json::from_slice::<ErrorBody>(&bytes) else {
        return Err(ApiError::new(status, String::from_utf8_lossy(&bytes)));
    };
    // The ID is omitted for reads, because it would make a live page differ each time that it is rendered.
    let trace = if method.is_safe() {
        String::new()
    } else {
        format!(" ({method} {path}: {}, request {id})", body.error_code)
    };
    Err(ApiError {
        status,
        message: body.message.clone(),
        trace: trace.into(),
        body: Some(body.into()),
    })
}

/// Sends a request to `router` and parses the JSON response.
pub(crate) async fn request_json<T: DeserializeOwned>(router: &Router, sent: Request<Body>) -> Result<T, ApiError> {
    parse_response(request(router, sent).await?).await
}

pub(crate) async fn parse_response<T: DeserializeOwned>(response: axum::response::Response) -> Result<T, ApiError> {
    let body = read_body(response.into_body()).await?;
    serde_json::from_slice(if body.is_empty() { b"null" } else { &body }).map_err(internal)
}

/// Returns the number of items on all pages of a list.
pub(crate) fn total<T>(list: &List<T>) -> usize {
    usize::try_from(list.metadata.pagination.total).unwrap_or_default()
}
