//! The HTTPS client that fails over between managers.

use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_agent_protocol::{TaskRequest, WORKER_HEADER};
use conclave_net::{HttpsClient, NetError};
use conclave_operations::{ApiAccess, OperationError, Outcome};
use conclave_runtime::Backoff;
use conclave_types::Credential;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http_body_util::{BodyExt, Full};
use serde::Serialize;
use serde_json::Value;

/// Read timeout. The client tries the next manager after this long without data.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// The delay between the attempts of a hedged request.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// The reason why a request to the managers failed.
#[derive(Debug, thiserror::Error)]
pub enum ManagerError {
    /// No manager responded.
    #[error("no manager is responding: {0}")]
    Unreachable(String),
    /// A manager responded with an error.
    #[error("the manager rejected the request ({status}): {message}")]
    Rejected {
        /// The HTTP status.
        status: u16,
        /// The manager's explanation.
        message: String,
    },
    /// The request could not be built.
    #[error("failed to build a request to the manager: {0}")]
    Invalid(String),
}

/// A request that can be sent to any manager.
pub struct ManagerRequest {
    path: String,
    headers: Vec<(&'static str, String)>,
    method: &'static str,
    body: Bytes,
}

impl ManagerRequest {
    /// Creates a GET request.
    pub fn get(path: String) -> Self {
        Self {
            path,
            headers: Vec::new(),
            method: "GET",
            body: Bytes::new(),
        }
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
        Self {
            method: "POST",
            body,
            ..Self::get(path.to_owned())
        }
    }

    /// Creates a PUT request with a JSON body.
    ///
    /// # Errors
    /// Returns an error if the body cannot be serialized.
    pub fn put(path: &str, body: &impl Serialize) -> Result<Self, ManagerError> {
        Ok(Self {
            method: "PUT",
            ..Self::post(path, body)?
        })
    }

    /// Adds a header.
    #[must_use]
    pub fn with_header(mut self, header: &'static str, value: &str) -> Self {
        self.headers.push((header, value.to_owned()));
        self
    }
}

/// An HTTPS client for all managers. Clones share the addresses and connections.
#[derive(Clone)]
pub struct ManagerClient {
    /// The addresses, in the order in which they are tried.
    pub access: ApiAccess,
    client: HttpsClient,
    /// The management worker's secret. It is absent for host agents, whose tasks use different routes.
    worker_secret: Option<Credential>,
}

impl ManagerClient {
    /// Creates the client of a host agent.
    ///
    /// # Errors
    /// Returns an error if the CA certificates are unusable.
    pub fn new(access: ApiAccess) -> Result<Self, NetError> {
        Ok(Self {
            client: HttpsClient::trusting(&access.authorities)?,
            access,
            worker_secret: None,
        })
    }

    pub(crate) fn for_management_worker(access: ApiAccess, secret: String) -> Result<Self, NetError> {
        Ok(Self {
            worker_secret: Some(secret.into()),
            ..Self::new(access)?
        })
    }

    /// Sends a request on behalf of a task. It retries without limit, so an operation waits through an outage.
    ///
    /// # Errors
    /// [`ManagerError::Rejected`], with status 401 if the task is no longer open.
    pub async fn send_for_task(&self, token: &str, task_request: &TaskRequest) -> Result<Bytes, ManagerError> {
        let path = match self.worker_secret {
            Some(_) => "/worker/task",
            None => "/agent/task",
        };
        let request = ManagerRequest::post(path, task_request)?.with_header("execution-token", token);
        self.send(&request, Duration::MAX).await
    }

    /// Delivers a task's result, or a failure if the managers cannot store that result.
    pub async fn reply(&self, token: &str, outcome: Outcome) {
        let mut delivered = self.send_for_task(token, &TaskRequest::Reply(outcome)).await;
        if let Err(
            error @ ManagerError::Rejected {
                status: 400 | 402.., ..
            },
        ) = &delivered
        {
            let failure = OperationError::non_recoverable(format!("failed to store the operation's result: {error}"));
            delivered = self
                .send_for_task(token, &TaskRequest::Reply(Outcome::Failed(failure)))
                .await;
        }
        if let Err(error) = delivered {
            tracing::info!(%error, "no manager is waiting for this result any more");
        }
    }

    /// Sends a request. It tries each manager at least once, and retries with backoff until `timeout` has passed.
    ///
    /// # Errors
    /// Returns an error if no manager responds, or if one rejects the request.
    pub async fn send(&self, request: &ManagerRequest, timeout: Duration) -> Result<Bytes, ManagerError> {
        let start = Instant::now();
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        loop {
            let mut last_error = String::new();
            for host in self.access.hosts() {
                match self.send_to(&host, request).await {
                    Err(ManagerError::Unreachable(reason)) => last_error = reason,
                    response => return response,
                }
                self.access.deprioritize_host(&host);
            }
            if start.elapsed() >= timeout {
                return Err(ManagerError::Unreachable(last_error));
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Sends a request that must not be repeated to the manager that responded last.
    ///
    /// # Errors
    /// After [`ManagerError::Unreachable`], the outcome is unknown.
    pub async fn send_once(&self, request: &ManagerRequest) -> Result<Bytes, ManagerError> {
        let host = self.access.hosts().first().cloned().unwrap_or_default();
        let response = self.send_to(&host, request).await;
        response.inspect_err(|_| self.access.deprioritize_host(&host))
    }

    /// Sends an idempotent request to each manager in turn without waiting for earlier attempts to fail, and returns
    /// the first success. Later requests try that manager first.
    pub(crate) async fn send_hedged(&self, request: &ManagerRequest) -> Result<Bytes, ManagerError> {
        let hosts = self.access.hosts();
        let attempt = async |position: usize| {
            tokio::time::sleep(HEDGE_DELAY * u32::try_from(position).unwrap_or(u32::MAX)).await;
            (position, self.send_to(&hosts[position], request).await)
        };
        let mut attempts = FuturesUnordered::new();
        for position in 0..hosts.len() {
            attempts.push(attempt(position));
        }
        let mut last_error = ManagerError::Unreachable("no address is known".into());
        while let Some((position, response)) = attempts.next().await {
            match response {
                Ok(body) => {
                    hosts[..position]
                        .iter()
                        .for_each(|slow| self.access.deprioritize_host(slow));
                    return Ok(body);
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn send_to(&self, host: &str, request: &ManagerRequest) -> Result<Bytes, ManagerError> {
        let connection_error = |reason: &dyn std::fmt::Display| ManagerError::Unreachable(format!("{host}: {reason}"));
        let mut builder = http::Request::builder()
            .method(request.method)
            .uri(self.access.url(host, &request.path))
            .header("content-type", "application/json");
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }
        if let Some(secret) = &self.worker_secret {
            builder = builder.header(WORKER_HEADER, secret.expose());
        }
        let built = builder.body(Full::new(request.body.clone()));
        let built = built.map_err(|error| ManagerError::Invalid(error.to_string()))?;
        let mut response = self
            .client
            .send_streaming(built, READ_TIMEOUT)
            .await
            .map_err(|error| connection_error(&error))?;
        if self.worker_secret.is_some() && !response.headers().contains_key(WORKER_HEADER) {
            return Err(connection_error(&"this manager does not serve the management worker"));
        }
        let mut body = Vec::new();
        while let Some(frame) = tokio::time::timeout(READ_TIMEOUT, response.frame())
            .await
            .map_err(|error| connection_error(&error))?
        {
            body.extend_from_slice(
                &frame
                    .map_err(|error| connection_error(&error))?
                    .into_data()
                    .unwrap_or_default(),
            );
        }
        let status = response.status().as_u16();
        if status < 300 {
            return Ok(body.into());
        }
        let error: Value = serde_json::from_slice(&body).unwrap_or_default();
        let message = error["message"]
            .as_str()
            .map_or_else(|| String::from_utf8_lossy(&body).into_owned(), str::to_owned);
        Err(if status > 500 {
            connection_error(&message)
        } else {
            ManagerError::Rejected { status, message }
        })
    }
}
