//! The details of the `postgres` component.

use std::collections::BTreeMap;

use conclave_cluster_state::database::Lsn;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{DatabaseCopy, WalPosition};
use crate::CauseCode;

/// The database that a node uses.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum PostgresDetails {
    External(ExternalPostgres),
    Managed(Box<ManagedPostgres>),
}

impl PostgresDetails {
    /// Returns the value of the field `role`.
    pub fn role_name(&self) -> &'static str {
        let Self::Managed(managed) = self else {
            return "external";
        };
        match managed.observation.role {
            Role::Empty => "empty",
            Role::Down => "down",
            Role::Standby => "standby",
            Role::Primary => "primary",
        }
    }
}

/// A node's own PostgreSQL server.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ManagedPostgres {
    /// Whether the server fulfils the role that the replication configuration assigns to this node.
    pub healthy: bool,
    /// The reason why the database is not healthy.
    pub cause: Option<String>,
    /// The code of that reason. The component reports it.
    #[serde(skip)]
    pub code: Option<CauseCode>,
    /// The role that the replication configuration assigns to this node.
    pub wanted: Option<Role>,
    /// Process ID of the server.
    pub process: Option<i32>,
    #[serde(default)]
    pub parameters: ParameterStatus,
    /// Number of clients connected to this node's proxy.
    #[serde(default)]
    pub connections: usize,
    /// On the primary, the replication lag of each standby by name.
    #[serde(default)]
    pub lag: BTreeMap<String, Lag>,
    /// The major version of the data directory.
    pub version: Option<u32>,
    /// A newer installed version, which is not used until `conclave database upgrade` is run.
    pub newer_version: Option<u32>,
    /// The error of the last upgrade on this node, if it failed.
    pub upgrade_failure: Option<String>,
    /// The error of the last rewind or copy on this node, if it failed.
    pub repair_failure: Option<String>,
    /// The directories in which the node keeps writes that the cluster has lost.
    #[serde(default)]
    pub lost_writes: Vec<String>,
    /// The directory in which the node keeps WAL that a rewind has discarded, and that may have been acknowledged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncertain_wal: Option<String>,
    pub checksums: ChecksumDetails,
    #[serde(flatten)]
    pub observation: Observation,
}

/// State of a node's PostgreSQL server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// There is no data directory.
    #[default]
    Empty,
    /// The data directory exists, but the postmaster is not running or does not respond yet.
    Down,
    /// The server is in recovery.
    Standby,
    /// The server accepts writes.
    Primary,
}

/// A driver's report on the state of its node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Observation {
    pub role: Role,
    /// The highest epoch that the node has promised.
    #[serde(rename = "pledge")]
    pub promised_epoch: u64,
    /// Whether the WAL position is final because the node no longer receives WAL. An epoch promise only counts once
    /// this is true.
    pub settled: bool,
    pub timeline: u32,
    /// The end of the node's WAL.
    #[schemars(with = "u64")]
    pub lsn: Lsn,
    /// On a standby, whether it is receiving WAL.
    pub streaming: bool,
    /// On a primary, the epoch in which it serves clients. It is set once that epoch's quorum has acknowledged a probe
    /// commit.
    pub serving: Option<u64>,
    /// On a drained primary, the epoch of the drain command and the end of the WAL after the last client finished.
    #[schemars(with = "Option<(u64, u64)>")]
    pub drained: Option<(u64, Lsn)>,
    /// The epoch of the switchover for which this node's own database users have paused. It is set once their in-flight
    /// work has finished.
    pub quiet: Option<u64>,
    /// After a promotion, the position at which the current timeline branched from its parent.
    #[schemars(with = "Option<u64>")]
    pub switch_lsn: Option<Lsn>,
    /// PostgreSQL's system identifier.
    pub system_id: Option<String>,
    #[serde(default)]
    pub stall: Stall,
    #[serde(default)]
    pub copy: DatabaseCopy,
}

impl Observation {
    /// Returns the end of the node's WAL.
    pub fn position(&self) -> WalPosition {
        WalPosition {
            timeline: self.timeline,
            lsn: self.lsn,
        }
    }
}

/// How long a node's disk and server take for their probes. Both values are 0 on a node that works.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Stall {
    /// How long a probe has been waiting, once that is long enough to count as a hang.
    pub hung_seconds: u64,
    /// The longest time that a probe has waited in the last minute.
    pub slowest_seconds: u64,
}

/// The integrity of a node's copy of the database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ChecksumDetails {
    /// Whether a page has failed its checksum.
    pub damaged: bool,
    /// The time at which all pages were last found intact.
    pub verified_at: Option<Timestamp>,
    /// The ID of the last rebuild request that the node has fulfilled.
    pub rebuilt: Option<String>,
    /// The error of the last rebuild, if it failed.
    pub rebuild_failure: Option<String>,
}

/// Replication lag of a standby.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Lag {
    /// Amount of WAL that the standby has not flushed.
    pub bytes: i64,
    /// Recent delay between a flush on the primary and its replay on the standby. Zero while idle.
    pub seconds: f64,
}

/// The cluster-wide parameters, and the values that a node's server runs with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ParameterStatus {
    /// The values that the operator has set.
    pub wanted: BTreeMap<String, String>,
    /// The running values of the parameters that constrain standbys.
    pub running: BTreeMap<String, u64>,
    /// The standby-constraining parameters whose running value differs from the desired one.
    pub pending: Vec<PendingParameter>,
    /// Other parameters that are pending a restart.
    pub pending_restart: Vec<String>,
}

impl ParameterStatus {
    pub const PRELOADED_LIBRARIES: &str = "shared_preload_libraries";

    /// Returns whether the server has not preloaded a library that it needs after a package update.
    pub fn lacks_libraries(&self) -> bool {
        self.pending_restart
            .iter()
            .any(|name| name == Self::PRELOADED_LIBRARIES)
    }
}

/// A parameter whose desired value takes effect only after a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PendingParameter {
    pub name: String,
    /// The desired value.
    pub wanted: u64,
    /// The value that the server was started with.
    pub running: u64,
}

/// The role that distinguishes an external database from a node's own server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ExternalRole {
    External,
}

/// Status of the external database.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ExternalPostgres {
    pub role: ExternalRole,
    /// Host and port.
    pub address: String,
    /// Whether connections use TLS with certificate verification.
    pub tls: bool,
    /// The version that the server reports.
    pub version: Option<String>,
    /// Whether the server accepts writes.
    pub writable: bool,
    /// Duration of the latest health check query, in milliseconds.
    pub latency_ms: Option<f64>,
    /// The reason why the database is currently unusable.
    pub cause: Option<String>,
}
