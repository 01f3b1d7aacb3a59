//! The cluster as the standalone API shows it: one node, which rejects all cluster administration.

use conclave_config::NodeConfig;
use conclave_model::{Backup, ClusterLogLine, NodeChecks, RollingRestart};
use conclave_net::NodeIdentity;
use conclave_services::{BrokerView, ClusterError, ClusterView, Invitation, NodeView};
use conclave_status::ClusterStatus;
use conclave_store::Store;

pub(super) struct SingleNode {
    identity: NodeIdentity,
    address: String,
    broker_port: u16,
    rest_port: u16,
    store: Store,
}

impl SingleNode {
    pub(super) fn new(config: &NodeConfig, identity: &NodeIdentity, store: Store) -> Self {
        Self {
            store,
            identity: identity.clone(),
            address: config.node.address.to_string(),
            broker_port: config.ports.broker,
            rest_port: config.ports.rest,
        }
    }
}

fn no_cluster() -> ClusterError {
    ClusterError::Rejected("this API runs without a cluster".into())
}

#[async_trait::async_trait]
impl ClusterView for SingleNode {
    fn supports(&self, _: conclave_types::Feature) -> bool {
        true
    }

    async fn nodes(&self) -> Vec<NodeView> {
        vec![NodeView {
            id: self.identity.node_id,
            name: self.identity.name.clone(),
            address: self.address.clone(),
            failures: Vec::new(),
            is_leader: true,
            online: true,
            checks: NodeChecks {
                raft: true,
                database: true,
                services: true,
                heartbeat: true,
            },
        }]
    }

    async fn status(&self, _: bool) -> ClusterStatus {
        conclave_status::example::assessed(1, |status, _| {
            status.nodes[0].name.clone_from(&self.identity.name);
            status.nodes[0].address.clone_from(&self.address);
        })
    }

    async fn is_ready(&self) -> bool {
        self.store.is_ready().await
    }

    fn brokers(&self) -> Vec<BrokerView> {
        vec![BrokerView {
            name: self.identity.name.clone(),
            address: self.address.clone(),
            networks: [(conclave_cluster_state::DEFAULT_NETWORK.into(), self.address.clone())].into(),
            port: self.broker_port,
        }]
    }

    fn ca_certificate(&self) -> String {
        self.identity.ca_bundle.pem().to_string()
    }

    fn rest_url(&self) -> String {
        format!("https://{}", conclave_net::host_port(&self.address, self.rest_port))
    }

    fn is_leader(&self) -> bool {
        true
    }

    fn leader_address(&self) -> Option<String> {
        Some(self.address.clone())
    }

    fn log(&self, _since: Option<&str>) -> Vec<ClusterLogLine> {
        Vec::new()
    }

    async fn make_active(&self, _name: &str, _user: &str) -> Result<(), ClusterError> {
        Err(no_cluster())
    }

    async fn remove(&self, _name: &str, _user: &str) -> Result<(), ClusterError> {
        Err(no_cluster())
    }

    async fn set_drained(&self, _name: &str, _is_drained: bool, _user: &str) -> Result<(), ClusterError> {
        Err(no_cluster())
    }

    fn rolling_restart(&self) -> Option<RollingRestart> {
        None
    }

    async fn start_rolling_restart(&self, _node: Option<&str>, _user: &str) -> Result<RollingRestart, ClusterError> {
        Err(no_cluster())
    }

    fn check_primary(&self) -> futures::future::BoxFuture<'static, bool> {
        Box::pin(std::future::ready(true))
    }

    async fn backups(&self) -> Result<Vec<Backup>, ClusterError> {
        Err(no_cluster())
    }

    async fn record_maintenance_change(&self, _user: &str) {}

    async fn invite(&self, _user: &str) -> Result<Invitation, ClusterError> {
        Err(no_cluster())
    }
}
