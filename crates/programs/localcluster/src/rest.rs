//! A client for one node's REST and status APIs.

use std::path::Path;
use std::time::Duration;

use base64::Engine;
use bytes::Bytes;
use conclave_net::{BufferedResponse, HttpsClient, NetError};
use conclave_types::Credential;
use http_body_util::Full;
use serde_json::Value;

use crate::cluster::Admin;

/// Default request timeout. It is longer than a failover, and than the 60 s for which a manager may queue an expensive
/// request.
const TIMEOUT: Duration = Duration::from_secs(120);

/// An error from a REST request.
#[derive(Debug, thiserror::Error)]
pub enum RestError {
    /// No response was received.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The API responded with an error status.
    #[error("{method} {path}: {status} {code}: {message}")]
    Rejected {
        method: String,
        path: String,
        /// The HTTP status code.
        status: u16,
        /// The API's `error_code`.
        code: String,
        /// The API's error message.
        message: String,
    },
    /// The request could not be built.
    #[error("malformed request: {0}")]
    Malformed(#[from] http::Error),
}

/// An HTTP status and a JSON body.
#[derive(Debug, Clone)]
pub struct Response {
    /// The HTTP status code.
    pub status: u16,
    /// The parsed body, or null if it is not JSON.
    pub body: Value,
}

impl From<BufferedResponse> for Response {
    fn from(response: BufferedResponse) -> Self {
        Self {
            status: response.status,
            body: serde_json::from_slice(&response.body).unwrap_or(Value::Null),
        }
    }
}

/// A REST client. By default, it authenticates as the administrator and uses the default tenant.
#[derive(Clone)]
pub struct RestClient {
    client: HttpsClient,
    rest: String,
    status: String,
    /// The header that authenticates, and its value.
    authorization: Option<(&'static str, Credential)>,
    tenant: String,
    idempotency_key: Option<String>,
}

impl RestClient {
    /// Creates a client for the APIs at these base URLs that trusts the CA in `ca_file`.
    ///
    /// # Errors
    /// If the CA certificate cannot be read.
    pub fn new(rest: &str, status: &str, ca_file: &Path, admin: &Admin) -> Result<Self, RestError> {
        let pair = format!("{}:{}", admin.username, admin.password.expose());
        let encoded = base64::engine::general_purpose::STANDARD.encode(pair);
        Ok(Self {
            client: HttpsClient::trusting_file(ca_file)?,
            rest: rest.to_owned(),
            status: status.to_owned(),
            authorization: Some(("authorization", format!("Basic {encoded}").into())),
            tenant: "default_tenant".to_owned(),
            idempotency_key: None,
        })
    }

    /// Returns the same client with another user's credentials.
    #[must_use]
    pub fn as_user(self, username: &str, password: &str) -> Self {
        let encoded = base64::engine::general_purpose::STANDARD.encode(format!("{username}:{password}"));
        let authorization = Some(("authorization", format!("Basic {encoded}").into()));
        Self { authorization, ..self }
    }

    /// Returns the same client with an API token or an execution's token.
    #[must_use]
    pub fn with_token(self, token: &str) -> Self {
        let authorization = Some(("authentication-token", token.into()));
        Self { authorization, ..self }
    }

    /// Returns the same client without credentials.
    #[must_use]
    pub fn anonymous(self) -> Self {
        Self {
            authorization: None,
            ..self
        }
    }

    /// Returns the same client for another tenant.
    #[must_use]
    pub fn in_tenant(self, tenant: &str) -> Self {
        Self {
            tenant: tenant.to_owned(),
            ..self
        }
    }

    /// Returns the same client, which sends this `Idempotency-Key` with every request.
    #[must_use]
    pub fn with_idempotency_key(self, key: &str) -> Self {
        Self {
            idempotency_key: Some(key.to_owned()),
            ..self
        }
    }

    /// Sends a request to the REST API. An error status is returned as a normal response.
    ///
    /// # Errors
    /// If no response arrives within `timeout`.
    pub async fn call(&self, method: &str, path: &str, body: Bytes, timeout: Duration) -> Result<Response, RestError> {
        Ok(self.call_raw(method, path, body, timeout).await?.into())
    }

    /// Like [`Self::call`], but returns the raw body for callers that do not need it parsed.
    ///
    /// # Errors
    /// If no response arrives within `timeout`.
    pub async fn call_raw(
        &self,
        method: &str,
        path: &str,
        body: Bytes,
        timeout: Duration,
    ) -> Result<BufferedResponse, RestError> {
        self.send(method, &format!("{}{path}", self.rest), body, timeout).await
    }

    async fn send(
        &self,
        method: &str,
        url: &str,
        body: Bytes,
        timeout: Duration,
    ) -> Result<BufferedResponse, RestError> {
        let mut request = http::Request::builder().method(method).uri(url);
        if let Some((header, credential)) = &self.authorization {
            request = request.header(*header, credential.expose());
        }
        if let Some(key) = &self.idempotency_key {
            request = request.header("idempotency-key", key);
        }
        let request = request
            .header("tenant", &self.tenant)
            .header("content-type", "application/json")
            .body(Full::new(body))?;
        Ok(self.client.send(request, timeout).await?)
    }

    /// Sends a GET request to the REST API.
    ///
    /// # Errors
    /// If no response arrives.
    pub async fn get(&self, path: &str) -> Result<Response, RestError> {
        self.call("GET", path, Bytes::new(), TIMEOUT).await
    }

    /// Sends a GET request to the status API and returns the body.
    ///
    /// # Errors
    /// If no response arrives.
    pub async fn get_status(&self, path: &str) -> Result<Value, RestError> {
        let url = format!("{}{path}", self.status);
        Ok(Response::from(self.send("GET", &url, Bytes::new(), TIMEOUT).await?).body)
    }

    /// Sends a request that must succeed, and returns the response body.
    ///
    /// # Errors
    /// [`RestError::Rejected`] if the API responds with an error status.
    pub async fn expect(&self, method: &str, path: &str, body: Bytes) -> Result<Value, RestError> {
        let response = self.call(method, path, body, TIMEOUT).await?;
        if response.status < 300 {
            return Ok(response.body);
        }
        let text = |key: &str, fallback: &str| response.body[key].as_str().unwrap_or(fallback).to_owned();
        Err(RestError::Rejected {
            method: method.into(),
            path: path.into(),
            status: response.status,
            code: text("error_code", "no_code"),
            message: text("message", "no message"),
        })
    }
}
