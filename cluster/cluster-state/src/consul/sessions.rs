//! Sessions, which can lock keys, and the conditions that invalidate them (docs/reference/consul.md#sessions).
//!
//! This module does not read a clock. TTL expiry is a command ([`super::ConsulCommand::EndSessions`]) that the leader
//! proposes.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

/// A session ID. The node that proposes the session chooses it at random.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SessionId(pub uuid::Uuid);

impl std::fmt::Display for SessionId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl std::str::FromStr for SessionId {
    type Err = uuid::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

/// The effect that invalidating a session has on the keys that it has locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Behavior {
    /// The keys are unlocked.
    Release,
    /// The keys are deleted.
    Delete,
}

/// A Consul session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub id: SessionId,
    /// Display name.
    pub name: String,
    /// The node that the session belongs to. Removing the node invalidates the session.
    pub node: Arc<str>,
    /// The time for which the session's keys cannot be acquired after it is invalidated, in nanoseconds.
    pub lock_delay_ns: u64,
    pub behavior: Behavior,
    /// The time to live without a renewal. If `None`, the session does not expire.
    pub ttl: Option<Ttl>,
    /// Node checks that invalidate the session when they become critical.
    pub node_checks: Vec<String>,
    /// Service checks on the node that invalidate the session when they become critical.
    pub service_checks: Vec<String>,
    /// The Raft index at which the session was created.
    pub create_index: u64,
    /// Equal to `create_index`, because sessions never change.
    pub modify_index: u64,
}

impl Session {
    /// Returns whether the session is invalidated when `check` becomes critical.
    pub fn depends_on(&self, check: &str) -> bool {
        self.node_checks
            .iter()
            .chain(&self.service_checks)
            .any(|id| id == check)
    }
}

/// A time to live, as the client requested it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ttl {
    /// The original string, such as `15s`.
    pub text: String,
    /// The duration in milliseconds.
    pub millis: u64,
}

/// All sessions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Sessions {
    entries: OrdMap<SessionId, Arc<Session>>,
    index: u64,
}

impl Sessions {
    /// Returns the sessions by ID.
    pub fn entries(&self) -> &OrdMap<SessionId, Arc<Session>> {
        &self.entries
    }

    pub fn get(&self, id: &SessionId) -> Option<&Arc<Session>> {
        self.entries.get(id)
    }

    /// Returns the index at which a session was last created or invalidated.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the index for a query of one session.
    pub fn index_of(&self, id: &SessionId) -> u64 {
        self.entries.get(id).map_or(self.index, |session| session.modify_index)
    }

    pub(super) fn insert(&mut self, index: u64, session: Session) {
        self.entries.insert(session.id, Arc::new(session));
        self.index = index;
    }

    pub(super) fn remove(&mut self, index: u64, id: &SessionId) -> Option<Arc<Session>> {
        let session = self.entries.remove(id)?;
        self.index = index;
        Some(session)
    }

    /// Returns the sessions of `node` that depend on `check`, or all sessions of the node if `check` is `None`.
    pub(super) fn dependent_on(&self, node: &str, check: Option<&str>) -> Vec<SessionId> {
        let of_node = self.entries.values().filter(|session| &*session.node == node);
        let dependent = of_node.filter(|session| check.is_none_or(|check| session.depends_on(check)));
        dependent.map(|session| session.id).collect()
    }
}
