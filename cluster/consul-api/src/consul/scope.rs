//! Decides which keys, sessions and services a caller may read and change (docs/reference/consul.md#access).

use std::collections::BTreeSet;

use conclave_cluster_state::consul::{
    CatalogNode, Check, ConsulCommand, ConsulState, KvOp, Registration, SessionId, TokenScope,
};
use sha2::{Digest, Sha256};

use super::access::Caller;

/// The number of bytes at the start of a session ID that are random. The others identify its owner.
const RANDOM_BYTES: usize = 10;

impl Caller {
    fn allows(&self, is_in_scope: impl FnOnce(&TokenScope) -> bool) -> bool {
        match self {
            Self::Anonymous => false,
            Self::Named(named) => is_in_scope(&named.token.scope),
            Self::Management => true,
        }
    }

    pub(super) fn may_write(&self) -> bool {
        self.allows(|scope| !scope.read_only)
    }

    /// Returns whether the caller may use this key, and so every key that begins with it.
    pub(super) fn has_key(&self, key: &str) -> bool {
        self.allows(|scope| scope.has_key(key))
    }

    /// Returns whether the caller may use some of the keys that begin with `prefix`.
    pub(super) fn has_keys_below(&self, prefix: &str) -> bool {
        self.has_key(prefix) || self.allows(|scope| scope.key_prefixes.iter().any(|own| own.starts_with(prefix)))
    }

    pub(super) fn has_service(&self, name: &str) -> bool {
        self.allows(|scope| scope.has_service(name))
    }

    /// Creates the ID of a new session. The ID shows its owner, because a stored session has no field for that.
    pub(super) fn new_session_id(&self) -> SessionId {
        self.owned_id(SessionId(uuid::Uuid::new_v4()))
    }

    pub(super) fn has_session(&self, id: SessionId) -> bool {
        self.allows(|_| self.owned_id(id) == id)
    }

    /// Replaces the end of an ID with a hash of its start and of the token's key prefixes. Tokens with
    /// the same keys share their sessions, so that one can replace another.
    fn owned_id(&self, id: SessionId) -> SessionId {
        let Self::Named(named) = self else { return id };
        let mut bytes = id.0.into_bytes();
        let (random, owner) = bytes.split_at_mut(RANDOM_BYTES);
        let mut hasher = Sha256::new_with_prefix(random);
        for prefix in BTreeSet::from_iter(&named.token.scope.key_prefixes) {
            hasher.update(Sha256::digest(prefix));
        }
        let hash = hasher.finalize();
        owner.iter_mut().zip(hash).for_each(|(byte, hashed)| *byte = hashed);
        SessionId(uuid::Uuid::from_bytes(bytes))
    }

    /// Returns whether the caller may run this operation, if it may write at all.
    pub(super) fn has_operation(&self, operation: &KvOp) -> bool {
        match operation {
            KvOp::Lock { write, session } => self.has_key(&write.key) && self.has_session(*session),
            KvOp::Set(write) | KvOp::Cas { write, .. } | KvOp::Unlock { write, .. } => self.has_key(&write.key),
            KvOp::Delete { key }
            | KvOp::DeleteCas { key, .. }
            | KvOp::DeleteTree { prefix: key }
            | KvOp::Get { key }
            | KvOp::GetTree { prefix: key }
            | KvOp::CheckIndex { key, .. }
            | KvOp::CheckSession { key, .. }
            | KvOp::CheckNotExists { key } => self.has_key(key),
        }
    }

    /// Returns whether the caller may propose a command. Every write of a client passes through this function.
    pub(super) fn may_propose(&self, state: &ConsulState, command: &ConsulCommand) -> bool {
        if *self == Self::Management || !self.may_write() {
            return self.may_write();
        }
        let node = |name: &str| state.services().node(name);
        match command {
            ConsulCommand::Kv(operation) => self.has_operation(operation),
            ConsulCommand::Txn(operations) => operations.iter().all(|operation| self.has_operation(operation)),
            ConsulCommand::CreateSession(_) => self.has_keys_below(""),
            ConsulCommand::EndSessions(ids) => ids.iter().all(|id| self.has_session(*id)),
            ConsulCommand::Register(registration) => {
                self.may_register(node(&registration.node).map(AsRef::as_ref), registration)
            }
            ConsulCommand::Deregister {
                node: name,
                service,
                check,
            } => node(name).is_none_or(|node| match (service, check) {
                (Some(service), _) => self.may_replace_service(node, service),
                (None, Some(check)) => self.may_replace_check(node, check),
                (None, None) => self.has_whole_node(node),
            }),
            ConsulCommand::UpdateCheck { node: name, check, .. } => {
                node(name).is_none_or(|node| self.may_replace_check(node, check))
            }
            ConsulCommand::EndSessionsOfDead { .. }
            | ConsulCommand::EndLockDelays(_)
            | ConsulCommand::DeregisterCritical { .. }
            | ConsulCommand::Restore(_)
            | ConsulCommand::BeginRestart { .. }
            | ConsulCommand::EndRestart { .. } => false,
        }
    }

    fn may_register(&self, node: Option<&CatalogNode>, registration: &Registration) -> bool {
        let service = registration.service.as_ref();
        let is_own_service = |id: &String| {
            service.is_some_and(|new| new.id == *id) || node.is_some_and(|node| self.has_instance(node, id))
        };
        // A check without a service would affect all services of the node.
        let has_own_checks = registration
            .checks
            .iter()
            .all(|check| check.service_id.as_ref().is_some_and(is_own_service));
        if !has_own_checks || service.is_some_and(|new| !self.has_service(&new.name)) {
            return false;
        }
        let Some(node) = node else { return service.is_some() };
        let changes_node = node.member.is_none() && registration.facts.as_ref().is_some_and(|new| *new != node.spec);
        let mut check_ids = registration.checks.iter().map(|check| &check.id);
        (!changes_node || self.has_whole_node(node))
            && service.is_none_or(|new| self.may_replace_service(node, &new.id))
            && check_ids.all(|id| self.may_replace_check(node, id))
    }

    pub(super) fn has_instance(&self, node: &CatalogNode, id: &str) -> bool {
        node.services
            .get(id)
            .is_some_and(|service| self.has_service(&service.spec.name))
    }

    fn has_whole_node(&self, node: &CatalogNode) -> bool {
        !node.services.is_empty() && node.services.keys().all(|id| self.has_instance(node, id))
    }

    /// Returns whether a check belongs to one of the caller's services.
    pub(super) fn has_check(&self, node: &CatalogNode, check: &Check) -> bool {
        *self == Self::Management || check.service_id.as_ref().is_some_and(|id| self.has_instance(node, id))
    }

    fn may_replace_service(&self, node: &CatalogNode, id: &str) -> bool {
        !node.services.contains_key(id) || self.has_instance(node, id)
    }

    fn may_replace_check(&self, node: &CatalogNode, id: &str) -> bool {
        node.checks.get(id).is_none_or(|check| self.has_check(node, check))
    }
}
