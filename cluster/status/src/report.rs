//! The health report that a node produces about itself.

use std::collections::BTreeMap;

use conclave_cluster_state::NodeId;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::details::{
    ArchiveDetails, BrokerDetails, CertificateDetails, ConfigurationDetails, DiskDetails, ExecutorDetails,
    FilesDetails, LinkDetails, ManagedPostgres, MetricsDetails, Optional, PostgresDetails, RaftDetails,
    RequestsDetails, SecretsDetails, ServerDetails, StoreDetails, TasksDetails, VirtualIpDetails,
};
use crate::rolling_restart::RollingRestart;
use crate::{CauseCode, MissingAgents};

/// The code and the description of a component's problem.
pub type Problem = (CauseCode, String);

/// A node's own view of its components, served to its peers on port 8300.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeReport {
    /// The reporting node.
    #[schemars(with = "u64")]
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// Version of the manager.
    pub version: String,
    /// The newest cluster version that the manager supports.
    #[serde(default)]
    pub max_cluster_version: Option<u32>,
    /// Process id of the manager.
    pub pid: u32,
    /// The time at which the manager started. A different value means that it has restarted.
    #[serde(default)]
    pub started_at: Option<Timestamp>,
    /// The node's wall clock when it responded. It is used to show clock skew to operators.
    pub clock: Timestamp,
    /// Whether the node accepts write requests.
    pub ready: bool,
    /// The running programs whose files an update has replaced: `manager`, `worker`, `postgres`, `rabbitmq` or
    /// `influxdb`. They need a restart.
    #[serde(default)]
    pub replaced_programs: Vec<String>,
    /// The agents that a restore has cut off, or that a replacement waits for.
    #[serde(default)]
    pub missing_agents: MissingAgents,
    pub parts: Components,
}

/// The health of one component of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ComponentHealth {
    /// Whether the component works.
    pub healthy: bool,
    /// The reason why the component is unhealthy, and the action that is being taken.
    pub cause: Option<String>,
    /// The code of the cause.
    #[serde(default)]
    pub code: Option<CauseCode>,
    /// The time at which the component entered its current state.
    pub since: Timestamp,
    /// The time at which the component last showed that it works. It is absent before the first success, and for a
    /// component that is turned off.
    #[serde(default)]
    pub last_success: Option<Timestamp>,
}

/// A component's health and details.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "{D}Component")]
pub struct Component<D> {
    #[serde(flatten)]
    pub health: ComponentHealth,
    pub details: Option<D>,
}

macro_rules! components {
    ($($(#[doc = $doc:literal])+ $name:ident: $details:ty,)*) => {
        /// The components of a node. During an upgrade, a node of the previous release lacks the new ones.
        #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
        pub struct Components {
            $($(#[doc = $doc])+
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub $name: Option<Component<$details>>,)*
            /// The components that a later release has added.
            #[serde(flatten)]
            pub other: BTreeMap<String, Component<serde_json::Value>>,
        }

        impl Components {
            /// Returns the name and the health of every component.
            pub fn health(&self) -> impl Iterator<Item = (&str, &ComponentHealth)> {
                let known = [$(self.$name.as_ref().map(|component| (stringify!($name), &component.health)),)*];
                let other = self.other.iter().map(|(name, component)| (name.as_str(), &component.health));
                known.into_iter().flatten().chain(other)
            }

            pub(crate) fn health_mut(&mut self) -> impl Iterator<Item = &mut ComponentHealth> {
                let known = [$(self.$name.as_mut().map(|component| &mut component.health),)*];
                let other = self.other.values_mut().map(|component| &mut component.health);
                known.into_iter().flatten().chain(other)
            }
        }

        impl NodeReport {
    /// Returns the number of logs and events that wait in the node's broker, if that is running.
    pub fn broker_backlog(&self) -> Option<u32> {
        let details = self.parts.broker.as_ref()?.details.as_ref()?;
        details.enabled()?.broker.backlog
    }

            $(#[doc = concat!("Returns the details of the component `", stringify!($name), "`.")]
            pub fn $name(&self) -> Option<&$details> {
                self.parts.$name.as_ref()?.details.as_ref()
            })*
        }
    };
}

components! {
    /// The backups. It has no details unless a backup target is configured.
    archive: ArchiveDetails,
    /// The backups in the second target. It is absent unless there is one.
    second_archive: ArchiveDetails,
    /// RabbitMQ, and the pipeline for logs and events.
    broker: Optional<BrokerDetails>,
    /// The node's certificates.
    certificate: CertificateDetails,
    /// The node's configuration and the cluster settings.
    configuration: ConfigurationDetails,
    /// The disk of the data directory.
    disk: DiskDetails,
    /// Executions and operations.
    executor: ExecutorDetails,
    /// The replicated files.
    files: FilesDetails,
    /// The connection to the LDAP servers, if there are any. It has no details.
    ldap: (),
    /// The network link to each peer, by its name.
    links: BTreeMap<String, LinkDetails>,
    /// InfluxDB and the policies.
    metrics: Optional<MetricsDetails>,
    /// The node's PostgreSQL, or the external database.
    postgres: PostgresDetails,
    /// The node's member of the Raft group.
    raft: RaftDetails,
    /// The REST API.
    requests: RequestsDetails,
    /// The latest rolling restart, if there has been one.
    restart: RollingRestart,
    /// The rotation of the secrets encryption key.
    secrets: SecretsDetails,
    /// The starts of each supervised server, by its name.
    servers: BTreeMap<String, ServerDetails>,
    /// The manager's use of the database.
    store: StoreDetails,
    /// The background tasks.
    tasks: TasksDetails,
    /// The virtual IP. It has no details unless the cluster has one.
    virtual_ip: VirtualIpDetails,
    /// The delivery of the history. It has no details.
    webhooks: (),
}

impl NodeReport {
    /// Returns the details of the node's own PostgreSQL, unless the database is external.
    pub fn managed_postgres(&self) -> Option<&ManagedPostgres> {
        match self.postgres()? {
            PostgresDetails::Managed(details) => Some(details),
            PostgresDetails::External(_) => None,
        }
    }
}

impl<D> Component<D> {
    /// Returns whether a component is reported and healthy.
    pub fn is_healthy(component: Option<&Self>) -> bool {
        component.is_some_and(|component| component.health.healthy)
    }
}
