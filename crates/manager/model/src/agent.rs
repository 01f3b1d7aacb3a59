//! The agents on hosts.

use conclave_types::Credential;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{AgentName, DeploymentId, JsonObject, NodeId, NodeInstanceId, TenantName, Time, Username, VisibilityLevel};

string_enum! {
    AgentState {
        Started = "started",
        Creating = "creating",
        Created = "created",
        Configuring = "configuring",
        Configured = "configured",
        Starting = "starting",
        Stopping = "stopping",
        Stopped = "stopped",
        Deleting = "deleting",
        Deleted = "deleted",
        Restarting = "restarting",
        Restarted = "restarted",
        Restored = "restored",
        Upgrading = "upgrading",
        Upgraded = "upgraded",
        Nonresponsive = "nonresponsive",
        Failed = "failed",
        ..Other
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Agent {
    pub id: AgentName,
    pub name: AgentName,
    pub tenant_name: TenantName,
    pub visibility: VisibilityLevel,
    pub created_by: Username,
    pub created_at: Time,
    pub updated_at: Time,
    pub last_seen: Option<Time>,
    pub state: AgentState,
    /// Whether the agent's heartbeats reach the API.
    #[serde(default)]
    pub api_connected: bool,
    /// Whether the agent is connected to a broker.
    #[serde(default)]
    pub broker_connected: bool,
    /// The address of a copy of the host, whose agent is being refused.
    pub duplicate_host: Option<String>,
    /// The version of the addresses, CAs and settings that were last sent to the agent, once it has acknowledged them.
    pub document_version: Option<String>,
    pub install_method: String,
    pub ip: Option<String>,
    pub host_key: Option<String>,
    pub system: Option<String>,
    pub version: Option<String>,
    pub node_instance_id: NodeInstanceId,
    pub host_id: NodeInstanceId,
    pub node_id: NodeId,
    pub node: NodeId,
    pub deployment_id: DeploymentId,
    pub deployment: DeploymentId,
    pub rabbitmq_exchange: String,
}

/// An agent, with its credentials if the caller may create agents.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AgentDetails {
    #[serde(flatten)]
    pub agent: Agent,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rabbitmq_username: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rabbitmq_password: Option<Credential>,
    /// The settings and certificates that `conclave-agent` needs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub setup: Option<Value>,
}

/// The new agent, or an empty object if it already existed.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum CreatedAgent {
    New(Box<AgentDetails>),
    Existed {},
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdateAgent {
    pub state: Option<AgentState>,
    pub system: Option<String>,
    pub version: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreateAgent {
    pub node_instance_id: NodeInstanceId,
    pub ip: Option<String>,
    pub install_method: Option<String>,
    #[serde(flatten)]
    pub status: UpdateAgent,
    /// Every agent gets its own broker account, whatever this field and the remaining ones say. The response has the
    /// account's name, password and exchange.
    #[serde(default)]
    pub create_rabbitmq_user: bool,
    pub rabbitmq_username: Option<String>,
    pub rabbitmq_password: Option<Credential>,
    pub rabbitmq_exchange: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreateInstallScript {
    /// Overrides the host's `agent_config`.
    pub agent_config: Option<JsonObject>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct InstallScript {
    pub script: String,
    /// A URL that serves the script.
    pub link: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ReplaceAgentCertificates {
    /// Whether agents also keep trusting the current CA.
    pub bundle: bool,
    pub manager_ca_cert: Option<String>,
    pub broker_ca_cert: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ReplacedAgentCertificates {
    pub number_of_updated_agents: usize,
}
