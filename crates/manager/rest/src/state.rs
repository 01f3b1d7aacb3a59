//! The state that handlers share.

use std::sync::Arc;

use conclave_auth::{Authenticator, Ldap};
use conclave_config::Workflows;
use conclave_events::EventSink;
use conclave_executor::Executor;
use conclave_filesync::FileSync;
use conclave_secrets::Secrets;
use conclave_snapshots::Snapshots;
use conclave_store::Store;
use serde_json::Value;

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

/// A node's health checks, as defined by Cloudify 4.x. A node that does not respond fails all of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeChecks {
    /// Whether the node's Raft member is healthy.
    pub raft: bool,
    /// Whether the node's PostgreSQL is healthy.
    pub database: bool,
    /// Whether all other components on the node are healthy.
    pub services: bool,
    /// Whether the leader receives the node's heartbeats.
    pub heartbeat: bool,
}

/// A cluster event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// Identifies the event. A client passes it to get the events that follow.
    pub cursor: String,
    /// Time of the event, in microseconds since the Unix epoch.
    pub at: i64,
    /// A one-sentence description.
    pub text: String,
}

/// The details that a new node needs to join the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invitation {
    /// A one-time token.
    pub token: String,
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
    pub port: u16,
}

/// The cluster information and operations that the API needs.
#[async_trait::async_trait]
pub trait ClusterView: Send + Sync {
    /// Returns all nodes with their health.
    async fn nodes(&self) -> Vec<NodeView>;
    /// Returns all brokers.
    fn brokers(&self) -> Vec<BrokerView>;
    /// Returns the cluster's CA certificate in PEM format.
    fn ca_certificate(&self) -> String;
    /// Returns whether this node is the leader.
    fn is_leader(&self) -> bool;
    /// Returns the leader's Raft address as `host:port`, if a leader is known.
    fn leader_address(&self) -> Option<String>;
    /// Returns the events after this cursor, or all retained events if there is no cursor.
    fn log(&self, since: Option<&str>) -> Vec<LogLine>;
    /// Makes a node the active one: the Raft leader and the database primary.
    async fn make_active(&self, name: &str) -> Result<(), ClusterError>;
    /// Removes a node from the cluster.
    async fn remove(&self, name: &str) -> Result<(), ClusterError>;
    /// Returns the database backups in their API representation, newest first.
    async fn backups(&self) -> Result<Vec<Value>, ClusterError>;
    /// Creates an invitation that lets one node join.
    async fn invite(&self) -> Result<Invitation, ClusterError>;
}

/// The API's state on this node. It is an `Arc` because every layer of every request clones it.
pub type RestState = Arc<RestParts>;

/// The services and settings that the API uses.
pub struct RestParts {
    /// The database.
    pub store: Store,
    /// Verifies passwords and tokens.
    pub authenticator: Authenticator,
    /// LDAP client.
    pub ldap: Ldap,
    /// Per-user concurrency limits for expensive routes.
    pub admission: crate::Admission,
    /// Memory budget for request bodies.
    pub bodies: crate::BodyBudget,
    /// Cache of recently requested list pages.
    /// Encrypts and decrypts secrets.
    pub list_cache: crate::ListCache,
    pub secrets: Secrets,
    /// Validates and creates blueprints, plugins and deployments.
    pub resource_service: conclave_services::ResourceService,
    /// Runs executions.
    pub executor: Executor,
    /// Installs agents and communicates with them.
    pub agent_manager: Arc<conclave_agent_manager::AgentManager>,
    /// Metrics from hosts and managers.
    pub metrics: Arc<conclave_metrics::Metrics>,
    /// Sink for the execution logs that clients post.
    pub logs: EventSink,
    /// The replicated resource files.
    pub files: FileSync,
    /// Creates and restores snapshots of the manager.
    pub snapshots: Snapshots,
    pub cluster: Arc<dyn ClusterView>,
    /// This node's workflow settings, which clients can read.
    pub workflows: Workflows,
    /// Directory in which uploads are unpacked before they are stored.
    pub work_dir: std::path::PathBuf,
    /// Internal addresses from which archives may be downloaded despite the egress filter.
    pub allowed_addresses: Arc<[std::net::IpAddr]>,
    /// Whether `GET /status` returns 400 on all nodes except the leader, as in Cloudify 4.x.
    pub active_only: bool,
    /// Shutdown signal that ends streaming responses.
    pub shutdown: conclave_runtime::Shutdown,
}

/// A JSON object in an API response.
pub(crate) type Object = Value;
