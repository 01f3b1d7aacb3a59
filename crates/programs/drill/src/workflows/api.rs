//! A REST client for the drill's tenant, which tries the nodes in turn during a fault.

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use conclave_net::{ManagerClient, ManagerError, ManagerRequest};
use conclave_runtime::{FailureTimeout, Retry};
use http::Method;
use serde_json::Value;

use super::TENANT;
use crate::client::REQUEST_TIMEOUT;
use crate::protocol::DrillToken;

const RETRY_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Repeats an action until it succeeds. After the timeout, it returns the last error.
pub(super) async fn retry<T, F: Future<Output = Result<T>>>(action: impl Fn() -> F) -> Result<T> {
    let retry = Retry::with_interval(RETRY_INTERVAL).give_up_after(RETRY_TIMEOUT.get());
    retry.run(action, |_| true).await
}

pub(super) struct TenantApi {
    managers: ManagerClient,
    token: DrillToken,
}

impl TenantApi {
    pub(super) fn new(mut managers: ManagerClient, token: DrillToken) -> Self {
        managers.options.stall_timeout = REQUEST_TIMEOUT.get();
        managers.options.max_retry_delay = RETRY_INTERVAL;
        managers.options.retried_statuses = 500..=599;
        Self { managers, token }
    }

    pub(super) async fn get(&self, path: &str) -> Result<Value> {
        let response = self.send(Method::GET, path, Bytes::new(), &[]).await?;
        Ok(serde_json::from_slice(&response.unwrap_or_default())?)
    }

    pub(super) async fn list(&self, path: &str) -> Result<Vec<Value>> {
        let mut page = self.get(path).await?;
        Ok(serde_json::from_value(page["items"].take())?)
    }

    pub(super) async fn exists(&self, path: &str) -> Result<bool> {
        let response = self.send(Method::GET, path, Bytes::new(), &[404]).await?;
        Ok(response.is_some())
    }

    pub(super) async fn post(&self, path: &str, body: &Value) -> Result<()> {
        self.send(Method::POST, path, body.to_string().into(), &[])
            .await
            .map(drop)
    }

    /// Creates a resource, unless an attempt whose response was lost has done so.
    pub(super) async fn create(&self, method: Method, path: &str, body: Bytes) -> Result<()> {
        self.send(method, path, body, &[409]).await.map(drop)
    }

    /// Deletes a resource if it exists.
    pub(super) async fn delete(&self, path: &str) -> Result<()> {
        self.send(Method::DELETE, path, Bytes::new(), &[404]).await.map(drop)
    }

    pub(super) async fn revoke_token(&self) -> Result<()> {
        let path = format!("tokens/{}", self.token.id);
        // A retry is unauthorized if the first attempt has revoked the token.
        self.send(Method::DELETE, &path, Bytes::new(), &[401, 404])
            .await
            .map(drop)
    }

    /// Sends a request until a node handles it. Returns `None` for an error status that is `accepted`.
    async fn send(&self, method: Method, path: &str, body: Bytes, accepted: &[u16]) -> Result<Option<Bytes>> {
        let request = ManagerRequest::new(method.clone(), format!("/api/v3.1/{path}"), body);
        let mut request = request.with_header("authentication-token", &self.token.value);
        // These requests are also sent while the tenant does not exist.
        if !path.starts_with("tenants/") && !path.starts_with("tokens/") {
            request = request.with_header("tenant", TENANT);
        }
        // Each request begins at another node, so that every node has work when the fault occurs.
        if let Some(previous) = self.managers.access.hosts().first() {
            self.managers.access.deprioritize_host(previous);
        }
        match self.managers.send(&request, RETRY_TIMEOUT.get()).await {
            Ok(body) => Ok(Some(body)),
            Err(ManagerError::Rejected { status, .. }) if accepted.contains(&status) => Ok(None),
            Err(error) => Err(error).with_context(|| format!("{method} /{path} failed")),
        }
    }
}
