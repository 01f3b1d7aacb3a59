//! The HTTPS client that fails over between managers. Agents, the management worker, scripts and drills use it.

mod access;
mod request;

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use conclave_runtime::Retry;
use conclave_types::Credential;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde::Deserialize;

use crate::{HttpsClient, NetError};
pub use access::ApiAccess;
pub use request::ManagerRequest;

const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The delay between the attempts of a hedged request.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// The reason why a request to the managers failed.
#[derive(Debug, thiserror::Error)]
pub enum ManagerError {
    /// No manager responded.
    #[error("no manager is responding: {0}")]
    Unreachable(String),
    /// A full disk prevents the request. It is retried like [`Self::Unreachable`].
    #[error("{0}")]
    OutOfSpace(String),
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
    /// The response exceeds [`FailoverOptions::max_response_bytes`].
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
}

/// The timeouts and limits of a [`ManagerClient`].
#[derive(Debug, Clone)]
pub struct FailoverOptions {
    /// An attempt fails after this long without progress in either direction. A transfer can take much longer.
    pub stall_timeout: Duration,
    /// Shortens the stall timeout of a request's first attempt. The client then leaves a hung manager early, and a
    /// request that is slow on every manager still succeeds on the next one.
    pub first_stall_timeout: Duration,
    /// [`ManagerClient::send`] is cancelled after this long, even during a transfer.
    pub total_timeout: Duration,
    /// The longest delay after all managers have failed.
    pub max_retry_delay: Duration,
    /// The statuses after which the client tries the next manager.
    pub retried_statuses: RangeInclusive<u16>,
    pub max_response_bytes: usize,
    /// A header and its secret for every request. A manager confirms that it accepts the secret by responding with
    /// the same header, and counts as unreachable otherwise.
    pub secret_header: Option<(&'static str, Credential)>,
}

impl Default for FailoverOptions {
    fn default() -> Self {
        Self {
            stall_timeout: Duration::from_secs(15),
            first_stall_timeout: Duration::MAX,
            total_timeout: Duration::MAX,
            max_retry_delay: Duration::from_secs(5),
            retried_statuses: 501..=599,
            max_response_bytes: usize::MAX,
            secret_header: None,
        }
    }
}

/// An HTTPS client for all managers. Clones share the addresses and connections.
#[derive(Clone)]
pub struct ManagerClient {
    /// The addresses, in the order in which they are tried.
    pub access: ApiAccess,
    pub options: FailoverOptions,
    client: HttpsClient,
}

impl ManagerClient {
    /// Creates a client with the default options.
    ///
    /// # Errors
    /// Returns an error if the CA certificates are unusable.
    pub fn new(access: ApiAccess) -> Result<Self, NetError> {
        Ok(Self {
            client: HttpsClient::trusting(&access.authorities)?,
            access,
            options: FailoverOptions::default(),
        })
    }

    /// Sends an idempotent request. It tries each manager, and repeats that with backoff until `retry_for` has passed.
    ///
    /// # Errors
    /// Returns an error if no manager responds, or if one rejects the request.
    pub async fn send(&self, request: &ManagerRequest, retry_for: Duration) -> Result<Bytes, ManagerError> {
        let timed_out = || ManagerError::Unreachable("the request timed out".into());
        let retry = Retry::with_backoff(FIRST_RETRY_DELAY, self.options.max_retry_delay)
            .give_up_after(retry_for)
            .total_timeout(self.options.total_timeout, timed_out);
        let stall_timeout = self.options.stall_timeout;
        let mut first_timeout = Some(self.options.first_stall_timeout.min(stall_timeout));
        let round = || self.try_each_manager(request, first_timeout.take().unwrap_or(stall_timeout));
        retry.run(round, is_retryable).await
    }

    async fn try_each_manager(&self, request: &ManagerRequest, first_timeout: Duration) -> Result<Bytes, ManagerError> {
        let mut timeout = first_timeout;
        let mut last_error = ManagerError::Unreachable("no address is known".into());
        for host in self.access.hosts() {
            match self.send_to(&host, request, timeout).await {
                Err(error) if is_retryable(&error) => last_error = error,
                response => return response,
            }
            self.access.deprioritize_host(&host);
            timeout = self.options.stall_timeout;
        }
        Err(last_error)
    }

    /// Sends a request that must not be repeated to the manager that responded last.
    ///
    /// # Errors
    /// After [`ManagerError::Unreachable`], the outcome is unknown.
    pub async fn send_once(&self, request: &ManagerRequest) -> Result<Bytes, ManagerError> {
        let host = self.access.hosts().first().cloned().unwrap_or_default();
        let response = self.send_to(&host, request, self.options.stall_timeout).await;
        response.inspect_err(|_| self.access.deprioritize_host(&host))
    }

    /// Sends an idempotent request to each manager in turn without waiting for earlier attempts to fail, and returns
    /// the first success. Later requests try that manager first.
    ///
    /// # Errors
    /// Returns the last error if no attempt succeeds.
    pub async fn send_hedged(&self, request: &ManagerRequest) -> Result<Bytes, ManagerError> {
        let hosts = self.access.hosts();
        let attempt = async |position: usize| {
            tokio::time::sleep(HEDGE_DELAY * u32::try_from(position).unwrap_or(u32::MAX)).await;
            (
                position,
                self.send_to(&hosts[position], request, self.options.stall_timeout)
                    .await,
            )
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

    async fn send_to(&self, host: &str, request: &ManagerRequest, timeout: Duration) -> Result<Bytes, ManagerError> {
        let response = self
            .client
            .send_until_stalled(self.build(host, request)?, timeout)
            .await;
        let response = response.map_err(|reason| host_error(host, reason))?;
        if let Some((name, _)) = &self.options.secret_header
            && !response.headers().contains_key(*name)
        {
            return Err(host_error(
                host,
                format!("this manager did not accept the {name} header"),
            ));
        }
        let status = response.status().as_u16();
        let body = self.read_body(host, response.into_body(), timeout).await?;
        if status < 300 {
            return Ok(body);
        }
        let ErrorBody {
            message,
            is_out_of_space,
        } = parse_error(status, &body);
        if is_out_of_space {
            return Err(ManagerError::OutOfSpace(message));
        }
        if self.options.retried_statuses.contains(&status) {
            return Err(host_error(host, message));
        }
        Err(ManagerError::Rejected { status, message })
    }

    fn build(&self, host: &str, request: &ManagerRequest) -> Result<http::Request<Bytes>, ManagerError> {
        let url = self.access.url(host, &request.path);
        let mut builder = http::Request::builder().method(&request.method).uri(url);
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }
        if let Some((name, secret)) = &self.options.secret_header {
            builder = builder.header(*name, secret.expose());
        }
        let built = builder.body(request.body.clone());
        built.map_err(|error| ManagerError::Invalid(error.to_string()))
    }

    async fn read_body(&self, host: &str, mut body: Incoming, timeout: Duration) -> Result<Bytes, ManagerError> {
        let stalled = |_| host_error(host, format!("the response stalled for {} ms", timeout.as_millis()));
        let mut content = Vec::new();
        while let Some(frame) = tokio::time::timeout(timeout, body.frame()).await.map_err(stalled)? {
            let frame = frame.map_err(|error| host_error(host, error.to_string()))?;
            let data = frame.into_data().unwrap_or_default();
            if content.len() + data.len() > self.options.max_response_bytes {
                return Err(ManagerError::TooLarge(self.options.max_response_bytes));
            }
            content.extend_from_slice(&data);
        }
        Ok(content.into())
    }
}

fn is_retryable(error: &ManagerError) -> bool {
    matches!(error, ManagerError::Unreachable(_) | ManagerError::OutOfSpace(_))
}

fn host_error(host: &str, reason: String) -> ManagerError {
    ManagerError::Unreachable(format!("{host}: {reason}"))
}

#[derive(Deserialize)]
struct ErrorBody {
    message: String,
    #[serde(default)]
    is_out_of_space: bool,
}

fn parse_error(status: u16, body: &[u8]) -> ErrorBody {
    let message = match serde_json::from_slice(body) {
        Ok(parsed) => return parsed,
        Err(_) if body.is_empty() => format!("it responded with {status}"),
        Err(_) => String::from_utf8_lossy(body).into_owned(),
    };
    ErrorBody {
        message,
        is_out_of_space: false,
    }
}
