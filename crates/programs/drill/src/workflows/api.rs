//! A REST client for the drill's tenant, which tries the nodes in turn during a fault.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_cluster_state::NodeRecord;
use conclave_net::{BufferedResponse, HttpsClient};
use conclave_runtime::FailureTimeout;
use http::{Method, Request, header};
use http_body_util::Full;
use serde_json::Value;

use super::TENANT;
use crate::client::REQUEST_TIMEOUT;
use crate::protocol::DrillToken;

const RETRY_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Repeats an action until it succeeds. After the timeout, it returns the last error.
pub(super) async fn retry<T, F: Future<Output = Result<T>>>(action: impl Fn() -> F) -> Result<T> {
    let deadline = Instant::now() + RETRY_TIMEOUT.get();
    loop {
        let result = action().await;
        if result.is_ok() || Instant::now() >= deadline {
            return result;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

pub(super) struct TenantApi {
    https: HttpsClient,
    nodes: Vec<NodeRecord>,
    token: DrillToken,
    next_node: AtomicUsize,
}

impl TenantApi {
    pub(super) fn new(https: HttpsClient, nodes: Vec<NodeRecord>, token: DrillToken) -> Self {
        Self {
            https,
            nodes,
            token,
            next_node: AtomicUsize::new(0),
        }
    }

    pub(super) async fn get(&self, path: &str) -> Result<Value> {
        let response = self.send(Method::GET, path, Bytes::new(), &[]).await?;
        Ok(serde_json::from_slice(&response.body)?)
    }

    pub(super) async fn list(&self, path: &str) -> Result<Vec<Value>> {
        let mut page = self.get(path).await?;
        Ok(serde_json::from_value(page["items"].take())?)
    }

    pub(super) async fn exists(&self, path: &str) -> Result<bool> {
        let response = self.send(Method::GET, path, Bytes::new(), &[404]).await?;
        Ok(response.status != 404)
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

    /// Sends a request until a node handles it. An error status fails unless it is `accepted`.
    async fn send(&self, method: Method, path: &str, body: Bytes, accepted: &[u16]) -> Result<BufferedResponse> {
        let response = retry(|| self.send_to_next_node(&method, path, body.clone())).await;
        let response = response.with_context(|| format!("{method} /{path} failed"))?;
        ensure!(
            response.status < 300 || accepted.contains(&response.status),
            "{method} /{path} was rejected: {}",
            String::from_utf8_lossy(&response.body)
        );
        Ok(response)
    }

    async fn send_to_next_node(&self, method: &Method, path: &str, body: Bytes) -> Result<BufferedResponse> {
        let node = &self.nodes[self.next_node.fetch_add(1, Ordering::Relaxed) % self.nodes.len()];
        let address = conclave_net::host_port(&node.address, node.ports.internal);
        let mut request = Request::builder()
            .method(method)
            .uri(format!("https://{address}/api/v3.1/{path}"))
            .header("Authentication-Token", &self.token.value)
            .header(header::CONTENT_TYPE, "application/json");
        // These requests are also sent while the tenant does not exist.
        if !path.starts_with("tenants/") && !path.starts_with("tokens/") {
            request = request.header("Tenant", TENANT);
        }
        let request = request.body(Full::new(body))?;
        let response = self.https.send(request, REQUEST_TIMEOUT.get()).await?;
        ensure!(
            response.status < 500,
            "{}: {}",
            node.name,
            String::from_utf8_lossy(&response.body)
        );
        Ok(response)
    }
}
