//! The details of the components that describe the node itself.

use std::collections::BTreeMap;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A node's role in the Raft group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RaftRole {
    Leader,
    #[default]
    Follower,
    Learner,
    /// A membership change is in progress.
    Changing,
}

impl RaftRole {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::Changing => "changing",
        }
    }
}

/// A node's view of the Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RaftDetails {
    pub role: RaftRole,
    pub term: u64,
    /// The leader's ID.
    pub leader: Option<u64>,
    /// The voters' IDs. They are absent during a membership change.
    pub voters: Option<Vec<u64>>,
    /// The number of leader changes since startup.
    pub leader_changes: u64,
    /// How often the node has lost its leadership unintentionally in the last five minutes.
    pub recent_leadership_losses: usize,
}

/// The disk of the data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DiskDetails {
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// The inode counts are absent if the file system does not limit the number of files.
    pub free_inodes: Option<u64>,
    pub total_inodes: Option<u64>,
    /// The duration of the last write and sync of a small file.
    pub sync_ms: Option<u64>,
    /// The uses of the space, as of the last measurement.
    pub uses: Vec<super::SpaceUse>,
}

/// The state of the link to a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LinkState {
    #[default]
    Unknown,
    /// The peer's heartbeats arrive.
    Alive,
    /// Heartbeats are lost, but the peer responds over TCP.
    Lossy,
    /// The peer does not respond.
    Suspected,
    /// The peer's machine refuses connections.
    Gone,
}

/// A node's view of one peer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LinkDetails {
    pub verdict: LinkState,
    /// The time since the verdict last changed.
    pub for_ms: u64,
    /// The time since the peer's last heartbeat. It is absent if none has arrived since this manager started.
    pub silent_ms: Option<u64>,
    /// Whether the peer receives this node's heartbeats.
    pub hears_us: Option<bool>,
    /// The IDs of the nodes whose heartbeats the peer receives.
    pub hears: Vec<u64>,
    pub round_trip_us: Option<u64>,
    /// The share of the peer's heartbeats that were lost in about the last minute.
    pub loss_percent: Option<u64>,
    /// Whether full-size packets reach the peer and return. It is absent if small packets fail too.
    pub full_size_packets: Option<bool>,
    /// The number of unplanned restarts of the peer's manager in the last ten minutes.
    pub recent_crashes: usize,
    /// How often the peer was unreachable and returned without a restart in the last ten minutes.
    pub recent_disconnections: usize,
    pub facts: PeerFacts,
}

/// What a peer includes in its heartbeats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PeerFacts {
    /// The one-minute load average, multiplied by 100.
    pub load: u64,
    /// The number of unhealthy components.
    pub faults: u64,
}

/// The validity of the certificates that a node presents to clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CertificateDetails {
    pub from: Timestamp,
    pub until: Timestamp,
    pub expires_in_seconds: Option<i64>,
    /// The end of the validity of `tls.certificate_file`, if that is set.
    pub operator_until: Option<Timestamp>,
}

/// The starts of a supervised server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ServerDetails {
    pub starting: bool,
    /// The number of consecutive failures.
    pub failures: u32,
    pub last_failure: Option<String>,
    /// When the server last gave up damaged files, if that was after the manager's start.
    pub data_lost_at: Option<Timestamp>,
}

/// The part of a node's configuration that must be the same on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConfigurationDetails {
    /// A keyed digest of each value, by its configuration key. The status is public, so it omits the values.
    pub digests: BTreeMap<String, String>,
    /// The revision of the cluster settings that the node has applied.
    pub revision: u64,
    /// Whether components are still restarting with that revision.
    pub is_applying: bool,
    /// A revision that the node has failed to apply. Its log has the reason.
    pub failed_revision: Option<u64>,
    /// The keys whose new values take effect when the manager restarts.
    pub pending_restart: Vec<String>,
    /// The reason why the node currently deletes nothing by its retention settings.
    pub retention_paused: Option<String>,
}

/// The background tasks of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TasksDetails {
    /// The periodic tasks, and any other task that is blocked.
    pub tasks: Vec<TaskDetails>,
}

/// The progress of a background task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TaskDetails {
    pub name: String,
    /// It is absent before the first success.
    pub seconds_since_success: Option<u64>,
    /// The maximum time between two successes while the task has work.
    pub max_age_seconds: Option<u64>,
    pub overdue: bool,
    /// The number of rounds that have failed since the last success.
    pub failed_rounds: u32,
}
