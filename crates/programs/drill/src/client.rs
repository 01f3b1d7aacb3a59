//! The runner's HTTPS client for the managers.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use conclave_cluster_state::{NodeId, NodeRecord};
use conclave_net::{ApiAccess, HttpsClient, ManagerClient, NodeIdentity};
use conclave_runtime::FailureTimeout;
use conclave_status::ClusterStatus;
use http::{Method, Request, header};
use http_body_util::Full;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::lease::Renewal;
use crate::protocol::{DrillState, DrillToken, FaultRequest, TOKEN_PURPOSE};

pub(crate) const REQUEST_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(15);
/// Timeout for a probe write. It is longer than a normal failover, and shorter than a fault.
pub(crate) const PROBE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(3);

pub(crate) struct Client {
    pub(crate) https: HttpsClient,
    pub(crate) identity: NodeIdentity,
}

impl Client {
    pub(crate) fn new(identity: NodeIdentity) -> Result<Self> {
        Ok(Self {
            https: HttpsClient::trusting(&identity.ca_bundle)?,
            identity,
        })
    }

    /// Returns a client that fails over between these nodes.
    pub(crate) fn managers(&self, nodes: &[NodeRecord], port: u16) -> Result<ManagerClient> {
        let hosts = nodes.iter().map(|node| node.address.clone()).collect();
        let access = ApiAccess::new(hosts, port, self.identity.ca_bundle.clone());
        Ok(ManagerClient::new(access)?)
    }

    pub(crate) async fn status(&self, node: &NodeRecord) -> Result<ClusterStatus> {
        let request = Request::get(format!(
            "https://{}/v1/cluster/status",
            conclave_net::host_port(&node.address, node.ports.status)
        ));
        self.send(&node.name, request.body(Full::default())?, REQUEST_TIMEOUT.get())
            .await
    }

    pub(crate) async fn state(&self, node: &NodeRecord) -> Result<DrillState> {
        self.call(node, Method::GET, "state", Vec::new(), REQUEST_TIMEOUT).await
    }

    pub(crate) async fn state_with_slot(&self, node: &NodeRecord) -> Result<DrillState> {
        self.call(node, Method::GET, "state?with_slot=true", Vec::new(), REQUEST_TIMEOUT)
            .await
    }

    /// Reads the lease on the runner's node, whose internal port is at `address`.
    pub(crate) async fn lease(&self, address: &str) -> Result<Option<Renewal>> {
        let request = self.request(address, Method::GET, "lease").body(Full::default())?;
        self.send(address, request, REQUEST_TIMEOUT.get()).await
    }

    pub(crate) async fn custom_workflows(&self, node: &NodeRecord) -> Result<Vec<String>> {
        self.call(node, Method::GET, "custom-workflows", Vec::new(), REQUEST_TIMEOUT)
            .await
    }

    pub(crate) async fn revoke_token(&self, node: &NodeRecord, id: &str) -> Result<()> {
        self.call(
            node,
            Method::DELETE,
            &format!("token/{id}"),
            Vec::new(),
            REQUEST_TIMEOUT,
        )
        .await
    }

    pub(crate) async fn inject(&self, node: &NodeRecord, request: &FaultRequest) -> Result<()> {
        self.call(
            node,
            Method::POST,
            "faults",
            serde_json::to_vec(request)?,
            REQUEST_TIMEOUT,
        )
        .await
    }

    pub(crate) async fn create_token(&self, node: &NodeRecord) -> Result<DrillToken> {
        self.call(node, Method::POST, "token", Vec::new(), REQUEST_TIMEOUT)
            .await
    }

    pub(crate) async fn add_probe(&self, node: &NodeRecord, run: Uuid, number: i64) -> Result<()> {
        self.call(
            node,
            Method::PUT,
            &format!("probes/{run}/{number}"),
            Vec::new(),
            PROBE_TIMEOUT,
        )
        .await
    }

    /// Has a node probe the virtual IP. Returns the holder, or `None` if the node is that itself.
    pub(crate) async fn probe_virtual_ip(&self, node: &NodeRecord) -> Result<Option<NodeId>> {
        self.call(node, Method::GET, "virtual-ip", Vec::new(), PROBE_TIMEOUT)
            .await
    }

    pub(crate) async fn probes(&self, node: &NodeRecord, run: Uuid) -> Result<Vec<i64>> {
        self.call(node, Method::GET, &format!("probes/{run}"), Vec::new(), REQUEST_TIMEOUT)
            .await
    }

    pub(crate) async fn delete_probes(&self, node: &NodeRecord) -> Result<()> {
        self.call(node, Method::DELETE, "probes", Vec::new(), REQUEST_TIMEOUT)
            .await
    }

    async fn call<T: DeserializeOwned>(
        &self,
        node: &NodeRecord,
        method: Method,
        path: &str,
        body: Vec<u8>,
        timeout: FailureTimeout,
    ) -> Result<T> {
        let address = conclave_net::host_port(&node.address, node.ports.internal);
        let request = self.request(&address, method, path).body(Full::from(body))?;
        self.send(&node.name, request, timeout.get()).await
    }

    fn request(&self, address: &str, method: Method, path: &str) -> http::request::Builder {
        Request::builder()
            .method(method)
            .uri(format!("https://{address}/drill/{path}"))
            .header(
                header::AUTHORIZATION,
                self.identity.member_keys.authorization(TOKEN_PURPOSE),
            )
            .header(header::CONTENT_TYPE, "application/json")
    }

    async fn send<T: DeserializeOwned>(
        &self,
        name: &str,
        request: Request<Full<Bytes>>,
        timeout: Duration,
    ) -> Result<T> {
        let response = self
            .https
            .send(request, timeout)
            .await
            .with_context(|| format!("{name} is not responding"))?;
        match response.status {
            200 => serde_json::from_slice(&response.body)
                .with_context(|| format!("{name} sent an unexpected response; does it run another release?")),
            _ => bail!("{name}: {}", String::from_utf8_lossy(&response.body)),
        }
    }
}
