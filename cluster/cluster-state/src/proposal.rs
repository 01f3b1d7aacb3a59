//! The commands that can be proposed, and the responses to applying them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::consul::{ConsulCommand, ConsulRejection, ConsulResponse};
use crate::database::{DatabaseCommand, DatabaseRejection};
use crate::files::{FilesCommand, FilesRejection};
use crate::{JoinToken, NodeId, NodePorts, TokenId};

/// Idempotency key of a proposal. A proposal that is applied twice with the same ID changes the state once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RequestId(pub uuid::Uuid);

/// A command and its metadata, as stored in the Raft log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// Chosen by the proposer and reused for its retries.
    pub request: RequestId,
    /// The proposer's wall clock.
    pub at: jiff::Timestamp,
    /// The last log index that the proposer had applied before its first attempt, so no attempt can be at or before
    /// this index. It lets the state machine reject a retry that arrives after the first response has been evicted from
    /// the cache.
    #[serde(default)]
    pub after: Option<u64>,
    /// The term in which a leader made this decision from its own observations. In any other term, the entry changes
    /// nothing. Without this, a leader that was paused could make its successor commit a stale decision.
    #[serde(default)]
    pub only_in_term: Option<u64>,
    pub command: Command,
}

/// A change to the replicated state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a cluster, which sets its identity and its first node. It is rejected if the cluster is
    /// already initialized.
    #[serde(rename = "Found")]
    Bootstrap {
        /// The cluster ID, which is part of every certificate.
        cluster_id: String,
        /// The CA certificate in PEM format.
        ca_certificate: String,
        /// The CA's private key, encrypted with the cluster key.
        sealed_ca_key: Vec<u8>,
        /// The name of the first node, which gets [`NodeId`] 1.
        node_name: String,
        /// The address of the first node.
        address: String,
        /// The ports of the first node.
        ports: NodePorts,
        /// The initial cluster settings.
        settings: BTreeMap<String, serde_json::Value>,
    },
    /// Creates a single-use join token.
    CreateToken(JoinToken),
    /// Revokes a join token.
    RevokeToken(TokenId),
    /// Consumes a join token and allocates a node ID. The response is [`Response::Registered`].
    RegisterNode {
        /// The public ID of the token.
        token: TokenId,
        /// The hex-encoded SHA-256 hash of the secret that the joining node presented.
        secret_hash: String,
        /// The requested name. The command is rejected if another node has it.
        node_name: String,
        address: String,
        ports: NodePorts,
    },
    /// Removes a node from the cluster. Its certificate is rejected from then on.
    RemoveNode(NodeId),
    /// Makes every node create a new key and certificate.
    RotateCertificates,
    /// Records the leader's decision that a node is alive or dead.
    DeclareNode { node: NodeId, alive: bool },
    /// Changes the PostgreSQL replication configuration.
    Database(DatabaseCommand),
    /// Changes the manifest of the resource files.
    Files(FilesCommand),
    /// Changes keys, sessions or the service catalog. The response is [`Response::Consul`].
    #[serde(rename = "Directory")]
    Consul(ConsulCommand),
    /// Stores a cluster setting.
    PutSetting { key: String, value: serde_json::Value },
    /// Stores a cluster setting if it still has the expected value. Null stands for an absent setting.
    SwapSetting {
        key: String,
        expected: serde_json::Value,
        value: serde_json::Value,
    },
    /// Removes a node if these nodes are all still members, so that two removals cannot count on each other's data.
    RemoveNodeAmong { node: NodeId, members: Vec<NodeId> },
}

impl Proposal {
    /// Creates a proposal for `command`.
    pub fn new(request: RequestId, at: jiff::Timestamp, command: Command) -> Self {
        Self {
            request,
            at,
            after: None,
            only_in_term: None,
            command,
        }
    }
}

/// Displays only the kind of command, for logging. The contents can be large or secret.
impl std::fmt::Display for Proposal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match &self.command {
            Command::Bootstrap { .. } => "found",
            Command::CreateToken(_) => "create token",
            Command::RevokeToken(_) => "revoke token",
            Command::RegisterNode { .. } => "register node",
            Command::RemoveNode(_) | Command::RemoveNodeAmong { .. } => "remove node",
            Command::RotateCertificates => "rotate certificates",
            Command::DeclareNode { .. } => "declare node",
            Command::Database(_) => "database",
            Command::Files(_) => "files",
            Command::Consul(_) => "directory",
            Command::PutSetting { .. } => "put setting",
            Command::SwapSetting { .. } => "swap setting",
        })
    }
}

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Response {
    Done,
    /// The node was registered with this ID.
    Registered(NodeId),
    /// The current version of the manifest of the resource files.
    FilesChanged(u64),
    /// The response to a Consul command.
    #[serde(rename = "Directory")]
    Consul(ConsulResponse),
    /// The command was rejected and changed nothing.
    Refused(Rejection),
}

/// The reason why a command was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// The request was retried after its first response, if there was one, had been evicted from the cache. It is
    /// unknown whether the request was applied.
    #[error("the request is too old to detect whether it was already applied; check the result before you retry")]
    TooLate,
    /// The decision was made by the leader of a different term.
    #[error("the decision was made in term {decided}, but the current term is {now}")]
    OtherTerm {
        /// The term in which the decision was made.
        decided: u64,
        /// The term of the log entry.
        now: u64,
    },
    /// A second [`Command::Bootstrap`].
    #[error("the cluster has already been initialized as {0}")]
    #[serde(rename = "AlreadyFounded")]
    AlreadyBootstrapped(String),
    /// The token was never created, has been used, or was revoked.
    #[error("join token {0} is unknown: it does not exist, has been used, or was revoked; create a new one")]
    UnknownToken(String),
    /// The token's secret does not match.
    #[error("join token {0}: wrong secret")]
    WrongSecret(String),
    #[error("join token {0} expired at {1}; create a new one")]
    ExpiredToken(String, jiff::Timestamp),
    #[error("a node named {0:?} is in the cluster already; choose another name, or remove that node first")]
    NameTaken(String),
    #[error("node {0} is not in the cluster")]
    UnknownNode(NodeId),
    /// The node runs the current primary database.
    #[error(
        "node {0} runs the primary database: move the primary with `conclave cluster set-active`, or wait for the \
         failover if the node is down"
    )]
    HoldsPrimary(NodeId),
    /// The only node of a cluster cannot be removed.
    #[error("node {0} is the only node of the cluster")]
    LastNode(NodeId),
    /// The replication configuration change was superseded or is not valid.
    #[error("replication configuration: {0}")]
    Database(DatabaseRejection),
    /// The manifest change was rejected.
    #[error("files: {0}")]
    Files(FilesRejection),
    /// The Consul command was rejected. Clients match on the start of the message, so it has no prefix.
    #[error("{0}")]
    #[serde(rename = "Directory")]
    Consul(ConsulRejection),
    /// A [`Command::SwapSetting`] expected another value.
    #[error("the cluster setting {0:?} was changed concurrently; read it again and retry")]
    SettingChanged(String),
    /// A [`Command::RemoveNodeAmong`] expected this member.
    #[error("node {0} was removed at the same time, so nothing was changed; repeat the command")]
    RemovedConcurrently(NodeId),
    /// The proposing node kept the command out of the Raft log, because the previous release could not apply it.
    #[error(
        "this change needs cluster version {needed}, but the cluster has version {current}; upgrade all nodes and run \
         `conclave cluster upgrade finalize`"
    )]
    NeedsClusterVersion { needed: u32, current: u32 },
}
