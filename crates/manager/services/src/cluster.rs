//! The status and the members of the cluster (docs/reference/rest-api.md#status).

use std::collections::{BTreeMap, BTreeSet};

use conclave_model::{
    Backup, Broker, BrokerFilters, ClusterLogLine, ClusterService, DatabaseNode, ErrorCode, Health, JsonObject, List,
    LocalService, Manager, ManagerFilters, NodeChecks, RefreshDatabaseNodes, RollingRestart, Status, StatusOptions,
    Version,
};
use conclave_status::ClusterStatus;
use conclave_types::Credential;
use futures::future::BoxFuture;

use crate::cloudify_status::cloudify_status;
use crate::{Error, Result, Session};

/// The Cloudify version that is reported to clients.
pub(crate) const CLOUDIFY_VERSION: &str = "7.0.5";

/// A manager node as the API presents it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    pub id: u64,
    pub name: String,
    pub address: String,
    /// The reasons why the node is unhealthy. Empty if it is healthy.
    pub failures: Vec<String>,
    /// Whether the node is the leader.
    pub is_leader: bool,
    /// Whether the node is considered alive and responds.
    pub online: bool,
    /// The health of the node's components.
    pub checks: NodeChecks,
}

/// The details that a new node needs to join the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invitation {
    /// A one-time token.
    pub token: Credential,
    /// The `host:port` at which the node presents the token.
    pub peer: String,
}

/// The reason a cluster change failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// The node does not exist.
    #[error("{0}")]
    UnknownNode(String),
    /// The change is not allowed.
    #[error("{0}")]
    Rejected(String),
    /// No node could be reached, or the change timed out.
    #[error("{0}")]
    Unavailable(String),
}

/// A broker as the API presents it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerView {
    /// The name of the broker's node.
    pub name: String,
    pub address: String,
    /// The node's address in each network of agents.
    pub networks: BTreeMap<String, String>,
    pub port: u16,
}

/// The cluster information and operations that the API needs. The cluster's history names the `user` of a change.
/// A switchover, a removal, a drain and a restart end a [`conclave_store::check_only`] run before they change anything.
#[async_trait::async_trait]
pub trait ClusterView: Send + Sync {
    /// Returns all nodes with their health.
    async fn nodes(&self) -> Vec<NodeView>;
    /// Returns the cluster's one assessment. It includes other systems' error texts only if `shows_errors` is set.
    async fn status(&self, shows_errors: bool) -> ClusterStatus;
    /// Returns whether this node can serve requests, as `/health/ready` does.
    async fn is_ready(&self) -> bool;
    /// Returns all brokers.
    fn brokers(&self) -> Vec<BrokerView>;
    /// Returns the cluster's CA certificate in PEM format.
    fn ca_certificate(&self) -> String;
    /// Returns the URL of this node's REST API and console, without a path.
    fn rest_url(&self) -> String;
    /// Returns whether the upgrade that a feature waits for is finalized.
    fn supports(&self, feature: conclave_types::Feature) -> bool;
    /// Returns whether this node is the leader.
    fn is_leader(&self) -> bool;
    /// Returns the leader's Raft address as `host:port`, if a leader is known.
    fn leader_address(&self) -> Option<String>;
    /// Returns the events after this cursor, or all retained events if there is no cursor.
    fn log(&self, since: Option<&str>) -> Vec<ClusterLogLine>;
    /// Makes a node the active one: the Raft leader and the database primary.
    async fn make_active(&self, name: &str, user: &str) -> Result<(), ClusterError>;
    /// Removes a node from the cluster.
    async fn remove(&self, name: &str, user: &str) -> Result<(), ClusterError>;
    /// Drains a node and moves its roles to another one, or lets it take work again.
    async fn set_drained(&self, name: &str, is_drained: bool, user: &str) -> Result<(), ClusterError>;
    /// Returns the state of the latest rolling restart.
    fn rolling_restart(&self) -> Option<RollingRestart>;
    /// Starts a rolling restart of one node or of all, which continues while this node restarts.
    async fn start_rolling_restart(&self, node: Option<&str>, user: &str) -> Result<RollingRestart, ClusterError>;
    /// Returns the host of the database, unless the nodes run it themselves.
    fn external_database_host(&self) -> Option<String> {
        None
    }
    /// Starts a check of the primary. The future returns whether the queries that follow this call have seen every
    /// write that was acknowledged before it.
    fn check_primary(&self) -> BoxFuture<'static, bool>;
    /// Returns the database backups, newest first.
    async fn backups(&self) -> Result<Vec<Backup>, ClusterError>;
    /// Creates an invitation that lets one node join.
    async fn invite(&self, user: &str) -> Result<Invitation, ClusterError>;
    /// Records the user who has switched the maintenance mode. A failure does not undo the switch.
    async fn record_maintenance_change(&self, user: &str);
}

impl Session {
    pub(crate) fn node_names(&self) -> Vec<String> {
        self.cluster.brokers().into_iter().map(|node| node.name).collect()
    }

    /// Returns whether this node can serve requests.
    pub async fn status(&self, options: StatusOptions) -> Status<LocalService> {
        let is_ready = self.cluster.is_ready().await;
        let service = |(name, is_active): (&str, bool)| {
            let status = if is_active { "Active" } else { "Inactive" }.into();
            (
                name.to_owned(),
                LocalService {
                    status,
                    is_remote: name == "PostgreSQL" && self.cluster.external_database_host().is_some(),
                    extra_info: JsonObject::new(),
                },
            )
        };
        let services = [("Manager", true), ("PostgreSQL", is_ready)]
            .into_iter()
            .filter(|_| !options.summary);
        Status {
            status: if is_ready { Health::Ok } else { Health::Fail },
            services: services.map(service).collect(),
        }
    }

    pub async fn cluster_status(&self, options: &StatusOptions) -> Status<ClusterService> {
        let status = self.cluster.status(self.principal.is_sys_admin()).await;
        let mut view = cloudify_status(&status, self.cluster.external_database_host().is_some());
        if options.summary {
            view.services.clear();
        }
        view
    }

    fn manager(&self, node: NodeView) -> Manager {
        let Version {
            edition,
            version,
            distribution,
            distro_release,
            ..
        } = version();
        let broker = self
            .cluster
            .brokers()
            .into_iter()
            .find(|broker| broker.name == node.name);
        // A node that has just been removed has no broker.
        let only_default = || BTreeMap::from([("default".to_owned(), node.address.clone())]);
        let networks = broker.map_or_else(only_default, |broker| broker.networks);
        Manager {
            id: node.id,
            hostname: node.name.clone(),
            private_ip: node.address.clone(),
            public_ip: node.address.clone(),
            version,
            edition,
            distribution,
            distro_release,
            fs_sync_node_id: node.name,
            networks,
            last_seen: None,
            status_report_frequency: None,
            ca_cert_content: self.cluster.ca_certificate(),
        }
    }

    pub async fn managers(&self, filters: ManagerFilters) -> Result<List<Manager>> {
        let mut nodes = self.cluster.nodes().await;
        nodes.retain(|node| filters.hostname.as_ref().is_none_or(|name| *name == node.name));
        let mut managers: Vec<Manager> = nodes.into_iter().map(|node| self.manager(node)).collect();
        if let Some(network) = &filters.network {
            managers.retain(|manager| manager.networks.contains_key(network));
        }
        Ok(List::complete(managers))
    }

    pub async fn manager_remove(&self, name: String) -> Result<Manager> {
        Ok(self.manager(self.remove_node(&name).await?))
    }

    pub async fn brokers(&self, filters: BrokerFilters) -> Result<List<Broker>> {
        let broker = |view: BrokerView| Broker {
            name: view.name,
            host: view.address.clone(),
            management_host: view.address.clone(),
            port: view.port,
            username: None,
            password: None,
            params: JsonObject::new(),
            networks: view.networks,
            is_external: false,
            ca_cert_content: self.cluster.ca_certificate(),
        };
        let mut views = self.cluster.brokers();
        if let Some(network) = &filters.network {
            views.retain(|view| view.networks.contains_key(network));
        }
        Ok(List::complete(views.into_iter().map(broker).collect()))
    }

    pub async fn database_nodes(&self) -> Result<List<DatabaseNode>> {
        if let Some(host) = self.cluster.external_database_host() {
            let external = DatabaseNode {
                name: host.clone(),
                host,
                is_external: true,
            };
            return Ok(List::complete(vec![external]));
        }
        let node = |node: NodeView| DatabaseNode {
            name: node.name,
            host: node.address,
            is_external: false,
        };
        Ok(List::complete(
            self.cluster.nodes().await.into_iter().map(node).collect(),
        ))
    }

    /// There is nothing to refresh, because the list is always up to date.
    pub async fn database_nodes_refresh(&self, request: RefreshDatabaseNodes) -> Result<List<DatabaseNode>> {
        if request.action != "update" {
            return Err(Error::new(ErrorCode::UnknownAction, "action: update is expected"));
        }
        self.database_nodes().await
    }

    pub(crate) async fn find_node(&self, name: &str) -> Result<NodeView> {
        let nodes = self.cluster.nodes().await;
        nodes.iter().find(|node| node.name == name).cloned().ok_or_else(|| {
            let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
            Error::not_found(format!("no node is named {name:?}; the nodes are {}", names.join(", ")))
        })
    }

    pub(crate) async fn remove_node(&self, name: &str) -> Result<NodeView> {
        let node = self.find_node(name).await?;
        self.check_no_agent_needs(name).await?;
        if node.is_leader {
            return Err(Error::illegal_action(format!(
                "{name} is the active node: make another one active first, with `cfy cluster set-active` or \
                 `conclave cluster set-active`"
            )));
        }
        self.cluster.remove(name, self.username().as_str()).await?;
        Ok(node)
    }

    async fn check_no_agent_needs(&self, name: &str) -> Result<()> {
        let mut retired = BTreeSet::new();
        let mut remaining = BTreeSet::new();
        for node in self.cluster.brokers() {
            let addresses = if node.name == name {
                &mut retired
            } else {
                &mut remaining
            };
            addresses.extend(node.networks.into_values());
        }
        let mut agents = self.store.agent_endpoints().await?;
        agents.retain(|agent| agent.known.loses_last_address(&retired, &remaining));
        // The removal itself rejects the last node.
        if agents.is_empty() || remaining.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = agents
            .iter()
            .map(|agent| format!("{}/{}", agent.tenant, agent.name))
            .collect();
        Err(Error::illegal_action(format!(
            "nothing was changed, because these agents know no other node: {}. Bring them online, or run `conclave \
             cluster remove {name} --strand-agents`",
            names.join(", ")
        )))
    }
}

pub fn version() -> Version {
    Version {
        edition: "community".into(),
        version: CLOUDIFY_VERSION.into(),
        build: env!("CARGO_PKG_VERSION").into(),
        date: None,
        commit: None,
        distribution: "debian".into(),
        distro_release: "bookworm".into(),
    }
}
