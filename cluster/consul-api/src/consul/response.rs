//! HTTP responses in Consul's format (docs/reference/consul.md#conventions).

use std::io::Write;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{self, HeaderName};
use http::{HeaderMap, HeaderValue, StatusCode};
use serde::Serialize;

use super::error::ApiError;
use super::request::ApiRequest;
use crate::client_queue::ResponseBudget;

/// Minimum body size to compress. Smaller bodies do not benefit.
const MIN_GZIP_BYTES: usize = 1024;

/// A response of the Consul API.
#[derive(Debug, Clone)]
pub(super) struct ApiResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

impl ApiResponse {
    /// Creates a 200 response with this content type and body.
    pub(super) fn with_content_type(content_type: &'static str, body: impl Into<Bytes>) -> Self {
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        Self {
            status: StatusCode::OK,
            headers,
            body: body.into(),
        }
    }

    /// Creates a 200 response with an empty body.
    pub(super) fn empty() -> Self {
        Self {
            status: StatusCode::OK,
            headers: HeaderMap::new(),
            body: Bytes::new(),
        }
    }

    /// Creates a 404 response with an empty body.
    pub(super) fn not_found() -> Self {
        Self::empty().with_status(StatusCode::NOT_FOUND)
    }

    pub(super) fn with_status(mut self, status: StatusCode) -> Self {
        self.status = status;
        self
    }

    pub(super) fn with_header(mut self, name: &'static str, value: &str) -> Self {
        // A value that is not valid in a header is omitted. The body contains the same information.
        if let Ok(value) = HeaderValue::from_str(value) {
            self.headers.insert(HeaderName::from_static(name), value);
        }
        self
    }

    /// Counts the body against `budget` until it has been sent.
    pub(super) fn within(mut self, budget: &ResponseBudget) -> Result<Self, ApiError> {
        self.body = budget.reserve(self.body)?;
        Ok(self)
    }

    pub(super) fn without_header(mut self, name: &'static str) -> Self {
        self.headers.remove(name);
        self
    }

    /// Compresses the body if the client accepts that, the body is large enough, and it is not compressed yet.
    pub(super) fn compressed_for(mut self, request: &ApiRequest) -> Self {
        if request.accepts_gzip()
            && self.body.len() >= MIN_GZIP_BYTES
            && !self.headers.contains_key(header::CONTENT_ENCODING)
            && let Ok(compressed) = gzip(&self.body)
        {
            self.headers
                .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            self.body = compressed.into();
        }
        self
    }

    pub(super) fn into_response(mut self) -> Response {
        self.headers
            .insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        let mut response = Response::new(Body::from(self.body));
        *response.status_mut() = self.status;
        *response.headers_mut() = self.headers;
        response
    }
}

fn gzip(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 4), Compression::fast());
    encoder.write_all(bytes)?;
    encoder.finish()
}

impl ApiRequest {
    /// Creates a JSON response. `?pretty` indents it by four spaces.
    pub(super) fn json(&self, value: &impl Serialize) -> Result<ApiResponse, ApiError> {
        let encode_error =
            |error: serde_json::Error| ApiError::Failed(format!("failed to encode the response: {error}"));
        let mut body = Vec::new();
        if self.has("pretty") {
            let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
            let mut serializer = serde_json::Serializer::with_formatter(&mut body, formatter);
            value.serialize(&mut serializer).map_err(encode_error)?;
            body.push(b'\n');
        } else {
            serde_json::to_writer(&mut body, value).map_err(encode_error)?;
        }
        Ok(ApiResponse::with_content_type("application/json", body))
    }
}
