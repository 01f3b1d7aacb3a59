//! The details of the `broker` and `metrics` components.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// RabbitMQ, and the paths on which logs and events reach the database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BrokerDetails {
    pub broker: BrokerStatus,
    #[serde(rename = "outlet")]
    pub sink: SinkDetails,
    pub pipeline: PipelineStatus,
}

/// The lifecycle state of the broker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BrokerState {
    /// The server has been started but is not responding yet.
    #[default]
    Starting,
    /// The server is accepting messages.
    Running,
    /// The server is not running or not responding. The supervisor will retry.
    Failed,
}

/// The broker's state for the status API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BrokerStatus {
    pub state: BrokerState,
    /// The reason why the server is not running or not accepting messages.
    pub cause: Option<String>,
    pub pid: Option<i32>,
    /// The number of server restarts since the manager started.
    pub restarts: u32,
    /// Milliseconds from the server's start to its first response. It is absent for an adopted server.
    pub start_ms: Option<u64>,
    /// The number of queued logs and events.
    pub backlog: Option<u32>,
    /// A newer version that is installed alongside the one in use.
    pub newer_version: Option<String>,
}

/// The writer of this node's own logs and events.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SinkDetails {
    /// The same as `pipeline.consuming`.
    pub connected: bool,
    /// The number of records that are not in the database yet.
    #[serde(rename = "under_way")]
    pub pending: u64,
    /// Always 0, because this node's own logs bypass the broker.
    pub published: u64,
    /// The number of records that were written since startup.
    #[serde(rename = "direct")]
    pub recorded: u64,
}

/// The pipeline's state for the status API. Counters start at zero when the manager starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PipelineStatus {
    /// Whether the consumer is connected to the broker.
    pub consuming: bool,
    /// Messages that were stored.
    pub recorded: u64,
    /// Messages that could not be parsed or stored.
    pub rejected: u64,
    /// Messages that were dropped because their execution does not exist.
    pub unknown: u64,
    /// Messages that are waiting for their execution to appear.
    pub parked: usize,
}

/// InfluxDB, and the number of metric points since startup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MetricsDetails {
    /// `starting`, `running`, or the reason why InfluxDB does not run.
    pub influxdb: String,
    pub stored: u64,
    pub dropped: u64,
    pub rejected: u64,
    /// The number of deployments whose policies this node evaluates.
    pub watched: u64,
    /// The number of series that have a rollup in memory.
    pub rollups: u64,
    /// The number of queries that rollups have served.
    #[serde(rename = "recalled")]
    pub rollup_hits: u64,
    /// Whether this node has yet to finish copying the earlier metrics from another node.
    pub is_copying_history: bool,
}
