//! A request that can be sent to any manager.

use bytes::Bytes;
use http::Method;
use serde::Serialize;

use super::ManagerError;

/// A request without a host. Its content type is JSON, unless a header replaces that.
pub struct ManagerRequest {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: Bytes,
}

impl ManagerRequest {
    /// Creates a request with a body that is already encoded.
    pub fn new(method: Method, path: String, body: Bytes) -> Self {
        Self {
            method,
            path,
            headers: vec![("content-type", "application/json".to_owned())],
            body,
        }
    }

    /// Creates a GET request.
    pub fn get(path: String) -> Self {
        Self::new(Method::GET, path, Bytes::new())
    }

    /// Creates a POST request with a JSON body.
    ///
    /// # Errors
    /// Returns an error if the body cannot be serialized.
    pub fn post(path: &str, body: &impl Serialize) -> Result<Self, ManagerError> {
        let body = serde_json::to_vec(body).map_err(|error| ManagerError::Invalid(error.to_string()))?;
        Ok(Self::post_bytes(path, body.into()))
    }

    /// Creates a POST request with a body that is already encoded.
    pub fn post_bytes(path: &str, body: Bytes) -> Self {
        Self::new(Method::POST, path.to_owned(), body)
    }

    /// Creates a PUT request with a JSON body.
    ///
    /// # Errors
    /// Returns an error if the body cannot be serialized.
    pub fn put(path: &str, body: &impl Serialize) -> Result<Self, ManagerError> {
        Ok(Self {
            method: Method::PUT,
            ..Self::post(path, body)?
        })
    }

    /// Sets a header.
    #[must_use]
    pub fn with_header(mut self, header: &'static str, value: &str) -> Self {
        self.headers.retain(|(name, _)| !name.eq_ignore_ascii_case(header));
        self.headers.push((header, value.to_owned()));
        self
    }
}
