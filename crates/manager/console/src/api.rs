//! The REST API, asked within the process.

use std::net::SocketAddr;

use axum::Router;
use axum::body::Body;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tower::ServiceExt;

/// No page is made from more.
const ANSWER_BYTES_MAX: usize = 256 << 20;
const JSON: &str = "application/json";
/// What stands for itself in a path and in a query.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Why there is no answer.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}{trace}")]
pub(crate) struct Refused {
    pub(crate) status: StatusCode,
    /// For people, as the API says it.
    pub(crate) message: String,
    /// What was tried, and by what the log finds it.
    trace: Box<str>,
    /// The whole answer.
    pub(crate) answer: Value,
}

impl Refused {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
            answer: Value::Null,
            trace: Box::default(),
        }
    }
}

/// The API as one user sees it from one tenant.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) rest: Router,
    pub(crate) from: SocketAddr,
    /// Name and value of the header that says who asks.
    pub(crate) credentials: (http::HeaderName, http::HeaderValue),
    pub(crate) tenant: Option<String>,
}

/// A part of an address.
pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, ENCODED).to_string()
}

impl Api {
    /// What is at a path below the API's version.
    pub(crate) async fn get(&self, path: &str, query: &[(&str, &str)]) -> Result<Value, Refused> {
        let pairs: Vec<String> = query
            .iter()
            .map(|(name, value)| format!("{name}={}", encode(value)))
            .collect();
        let path = format!("{path}?{}", pairs.join("&"));
        self.call(Method::GET, &path, JSON, Body::empty()).await
    }

    pub(crate) async fn send(&self, method: Method, path: &str, body: &Value) -> Result<Value, Refused> {
        let answer = self
            .call(method.clone(), path, JSON, Body::from(body.to_string()))
            .await;
        answer.map_err(|refused| {
            let (request, code) = (
                format!("{:x}", conclave_runtime::clock::now().as_microsecond()),
                text(&refused.answer, "error_code"),
            );
            tracing::info!(request, %method, path, code, "what a page has asked for is refused");
            Refused {
                trace: format!(" ({method} {path}: {code}, request {request})").into(),
                ..refused
            }
        })
    }

    /// Sends a file as it comes in.
    pub(crate) async fn upload(&self, method: Method, path: &str, file: Body) -> Result<Value, Refused> {
        self.call(method, path, "application/octet-stream", file).await
    }

    /// The answer as it comes, for files.
    pub(crate) async fn download(&self, path: &str) -> Result<axum::response::Response, Refused> {
        let Ok(answer) = self
            .rest
            .clone()
            .oneshot(self.request(Method::GET, path, JSON, Body::empty())?)
            .await;
        Ok(answer)
    }

    async fn call(&self, method: Method, path: &str, kind: &str, body: Body) -> Result<Value, Refused> {
        ask(&self.rest, self.request(method, path, kind, body)?).await
    }

    fn request(&self, method: Method, path: &str, kind: &str, body: Body) -> Result<Request<Body>, Refused> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("/api/v3.1{path}"))
            .extension(self.from)
            .header(&self.credentials.0, &self.credentials.1);
        if let Some(tenant) = &self.tenant {
            request = request.header("tenant", tenant);
        }
        let request = request.header(header::CONTENT_TYPE, kind).body(body);
        // A tenant's name may hold what no header can.
        request.map_err(|error| Refused::new(StatusCode::BAD_REQUEST, error.to_string()))
    }
}

/// The answer to a request, as JSON.
pub(crate) async fn ask(router: &Router, request: Request<Body>) -> Result<Value, Refused> {
    let Ok(answer) = router.clone().oneshot(request).await;
    let status = answer.status();
    let failed = |message: String| Refused::new(StatusCode::INTERNAL_SERVER_ERROR, message);
    let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
    let body = body.map_err(|error| failed(error.to_string()))?.to_bytes();
    let value = match body.as_ref() {
        [] => Value::Null,
        text => serde_json::from_slice(text).map_err(|error| failed(error.to_string()))?,
    };
    if status.is_success() {
        return Ok(value);
    }
    let message = value["message"].as_str().unwrap_or("the manager gives no reason");
    Err(Refused {
        status,
        message: message.to_owned(),
        answer: value,
        trace: Box::default(),
    })
}

/// A text of an answer; empty when there is none.
pub(crate) fn text<'v>(value: &'v Value, name: &str) -> &'v str {
    value[name].as_str().unwrap_or_default()
}

/// The items of a list.
pub(crate) fn items(answer: &Value) -> &[Value] {
    answer["items"].as_array().map_or(&[], Vec::as_slice)
}

/// How many there are, with those that are not among the items.
pub(crate) fn total(answer: &Value) -> usize {
    let total = answer["metadata"]["pagination"]["total"].as_u64();
    total.map_or(items(answer).len(), |total| {
        usize::try_from(total).unwrap_or(usize::MAX)
    })
}
