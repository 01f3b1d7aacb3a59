//! Commands that change the Consul state, and their responses.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::checks::{CheckSpec, CheckStatus};
use super::kv::KvEntry;
use super::services::{NodeSpec, ServiceSpec};
use super::sessions::{Behavior, SessionId, Ttl};
use super::value::Value;

/// One key-value operation. A transaction is a list of them (docs/reference/consul.md#transactions).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvOp {
    /// Writes the key, even if it is locked.
    Set(KvWrite),
    /// Writes the key if it was last modified at `index`. With index 0, writes it only if it does not exist.
    Cas {
        write: KvWrite,
        /// The expected ModifyIndex.
        index: u64,
    },
    /// Writes the key and acquires its lock, unless another session holds the lock.
    Lock {
        write: KvWrite,
        /// The session that acquires the lock.
        session: SessionId,
    },
    /// Writes the key and releases its lock, if the session holds the lock.
    Unlock {
        write: KvWrite,
        /// The session that releases the lock.
        session: SessionId,
    },
    /// Deletes the key. A missing key is not an error.
    Delete { key: Arc<str> },
    /// Deletes the key if it was last modified at `index`.
    DeleteCas {
        key: Arc<str>,
        /// The expected ModifyIndex.
        index: u64,
    },
    /// Deletes all keys that start with `prefix`.
    DeleteTree { prefix: Arc<str> },
    /// Reads the key. Fails if it does not exist.
    Get { key: Arc<str> },
    /// Reads all keys that start with `prefix`.
    GetTree { prefix: Arc<str> },
    /// Fails unless the key was last modified at `index`.
    CheckIndex {
        key: Arc<str>,
        /// The expected ModifyIndex.
        index: u64,
    },
    /// Fails unless the session holds the key's lock.
    CheckSession { key: Arc<str>, session: SessionId },
    /// Fails if the key exists.
    CheckNotExists { key: Arc<str> },
}

impl KvOp {
    /// Returns whether the operation is read-only.
    pub fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Get { .. }
                | Self::GetTree { .. }
                | Self::CheckIndex { .. }
                | Self::CheckSession { .. }
                | Self::CheckNotExists { .. }
        )
    }
}

/// A key with its new value and flags.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvWrite {
    pub key: Arc<str>,
    pub value: Value,
    pub flags: u64,
}

/// The parameters for creating a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSession {
    /// Chosen by the proposer.
    pub id: SessionId,
    /// Display name.
    pub name: String,
    /// The node that the session belongs to.
    pub node: String,
    /// The lock-delay in nanoseconds.
    pub lock_delay_ns: u64,
    /// Whether the session's keys are released or deleted when it is invalidated.
    pub behavior: Behavior,
    /// The time to live without a renewal.
    pub ttl: Option<Ttl>,
    /// Node checks that invalidate the session when they become critical.
    pub node_checks: Vec<String>,
    /// Service checks that invalidate the session when they become critical.
    pub service_checks: Vec<String>,
}

/// A node, a service and checks that are registered atomically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The node's name.
    pub node: String,
    /// The node's properties. If `None`, the node must already exist.
    pub facts: Option<NodeSpec>,
    /// A service on the node.
    pub service: Option<ServiceSpec>,
    /// Checks of the node or the service.
    pub checks: Vec<CheckSpec>,
    /// Whether to remove the service's other checks.
    pub replace_checks: bool,
}

/// A change to the Consul state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsulCommand {
    /// Applies one operation. The response is [`ConsulResponse::Written`].
    Kv(KvOp),
    /// Applies several operations atomically. The response is [`ConsulResponse::Txn`].
    Txn(Vec<KvOp>),
    CreateSession(NewSession),
    /// Invalidates sessions, because a client destroyed them or the leader found that their TTL expired. Unknown
    /// sessions are ignored.
    EndSessions(Vec<SessionId>),
    /// Invalidates the sessions that depend on a member's liveness. The leader proposes this when the member has been
    /// unreachable for too long.
    EndSessionsOfDead {
        /// The member's name.
        node: String,
    },
    /// Ends these lock-delays. The leader proposes this when they expire.
    EndLockDelays(Vec<u64>),
    /// Adds or updates catalog entries.
    Register(Box<Registration>),
    /// Removes a check, a service with its checks, or a node with all its services and checks.
    Deregister {
        node: String,
        /// The ID of a service on the node.
        service: Option<String>,
        /// The ID of a check on the node.
        check: Option<String>,
    },
    /// Deregisters the service of a check that has been critical for too long. The leader proposes this. It has no
    /// effect unless the check has been critical continuously.
    DeregisterCritical {
        node: String,
        check: String,
        /// The check's `status_index` when the leader saw that it was critical.
        since: u64,
    },
    /// Records the result of a check.
    UpdateCheck {
        node: String,
        check: String,
        status: CheckStatus,
        output: String,
    },
    /// Replaces all keys with those from a snapshot.
    Restore(Vec<KvWrite>),
    /// Keeps a member's `serfHealth` passing while the member is down, until it returns or the restart is ended.
    BeginRestart {
        node: String,
    },
    /// Makes a member's `serfHealth` show its liveness again.
    EndRestart {
        node: String,
    },
}

/// One row of a transaction's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnRow {
    /// The entry after the operation.
    pub entry: Arc<KvEntry>,
    /// Whether the response includes the value.
    pub with_value: bool,
}

/// The failure of one operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnError {
    /// The operation's index in the transaction.
    pub operation: usize,
    /// The error message.
    pub what: String,
}

/// The result of applying a Consul command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsulResponse {
    Done,
    /// Whether the write's condition was met.
    Written(bool),
    /// The entries that the transaction read and wrote, or the errors that made it roll back.
    Txn(Result<Vec<TxnRow>, Vec<TxnError>>),
}

/// The reason why a Consul command was rejected. Clients match on the start of these messages
/// (docs/reference/consul.md#errors).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ConsulRejection {
    /// The session was invalidated or never existed.
    #[error("invalid session {0:?}")]
    InvalidSession(String),
    /// A session or registration refers to a node that is not in the catalog.
    #[error("Missing node registration")]
    UnknownNode,
    /// A new session depends on a check that does not exist.
    #[error("Missing check '{0}' registration")]
    UnknownCheck(String),
    /// A new session depends on a check that is critical.
    #[error("Check '{0}' is in critical state")]
    CriticalCheck(String),
    /// A check refers to a service that does not exist.
    #[error("ServiceID {0:?} does not exist")]
    UnknownService(String),
    /// A member's node entry, `consul` service and `serfHealth` check are removed only together with the member.
    #[error("{0:?} belongs to a cluster member and cannot be removed while that node is a member")]
    OfMember(String),
}
