//! The Consul state: keys, sessions and the service catalog (docs/reference/consul.md#conventions).
//!
//! The three are kept together because one command can affect all of them. A check that becomes critical invalidates
//! sessions, an invalidated session releases its keys, and removing a node removes its services, checks and sessions.
//!
//! Invariants:
//! - A key is locked by at most one session, and never by an invalidated one.
//! - A key's lock index increases with each new holder.
//! - A transaction applies all its changes at one index, or none of them.
//! - Indexes never decrease.

mod apply;
mod checks;
mod command;
mod delays;
mod kv;
mod liveness;
mod services;
mod sessions;
#[cfg(test)]
mod tests;
mod tokens;
mod value;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use checks::{
    Check, CheckDefinition, CheckKind, CheckSpec, CheckStatus, MAX_OUTPUT_BYTES, SERF_HEALTH, truncate_output,
};
pub use command::{
    ConsulCommand, ConsulRejection, ConsulResponse, KvOp, KvWrite, NewSession, Registration, TxnError, TxnRow,
};
pub use delays::{LockDelay, LockDelays};
pub use kv::{Kv, KvEntry};
pub use liveness::Liveness;
pub use services::{
    CatalogNode, ChecksByService, NodeSpec, Service, ServiceAddress, ServiceEntry, ServiceSpec, Services,
};
pub use sessions::{Behavior, Session, SessionId, Sessions, Ttl};
pub use tokens::{ALL_SERVICES, NamedToken, TokenScope};
pub use value::Value;

use crate::{NodeId, NodeRecord};

/// The name and ID of the service that every member has.
pub const CONSUL_SERVICE: &str = "consul";

/// The part of the cluster state that the Consul API exposes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ConsulState {
    kv: Kv,
    sessions: Sessions,
    delays: LockDelays,
    services: Services,
}

impl ConsulState {
    /// Returns the key-value store.
    pub fn kv(&self) -> &Kv {
        &self.kv
    }

    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Returns the active lock-delays, which prevent keys from being acquired.
    pub fn delays(&self) -> &LockDelays {
        &self.delays
    }

    /// Returns the catalog of nodes, services and checks.
    pub fn services(&self) -> &Services {
        &self.services
    }

    /// Returns the index of the last change that a query can see.
    pub fn index(&self) -> u64 {
        self.kv.index().max(self.sessions.index()).max(self.services.index())
    }

    /// Returns whether two versions of the state have the same sessions, lock-delays and catalog.
    pub(crate) fn has_same_catalog(&self, other: &Self) -> bool {
        self.sessions.index() == other.sessions.index()
            && self.services.index() == other.services.index()
            && self.delays.entries() == other.delays.entries()
    }

    /// Applies the command at Raft log index `index`.
    ///
    /// # Errors
    /// [`ConsulRejection`] if the command is not valid in the current state. The state is then unchanged.
    pub fn apply(&mut self, index: u64, command: ConsulCommand) -> Result<ConsulResponse, ConsulRejection> {
        match command {
            ConsulCommand::Kv(operation) => return self.apply_kv(index, &operation),
            ConsulCommand::Txn(operations) => return Ok(self.apply_txn(index, &operations)),
            ConsulCommand::CreateSession(new) => self.create_session(index, new)?,
            ConsulCommand::EndSessions(ids) => ids.into_iter().for_each(|id| self.invalidate_session(index, id)),
            ConsulCommand::EndSessionsOfDead { node } => self.invalidate_sessions_of_dead_node(index, &node),
            ConsulCommand::EndLockDelays(numbers) => numbers.into_iter().for_each(|number| self.delays.end(number)),
            ConsulCommand::Register(registration) => self.register(index, *registration)?,
            ConsulCommand::Deregister { node, service, check } => {
                self.deregister(index, &node, service.as_deref(), check.as_deref())?;
            }
            ConsulCommand::DeregisterCritical { node, check, since } => {
                self.deregister_critical(index, &node, &check, since)?;
            }
            ConsulCommand::UpdateCheck {
                node,
                check,
                status,
                output,
            } => {
                let became_critical = self.services.update_check(index, &node, &check, status, output);
                self.invalidate_sessions_of_check(index, became_critical);
            }
            ConsulCommand::Restore(entries) => self.apply_restore(index, entries),
            ConsulCommand::BeginRestart { node } => self.begin_restart(index, &node),
            ConsulCommand::EndRestart { node } => self.end_restart(index, &node),
        }
        Ok(ConsulResponse::Done)
    }

    fn create_session(&mut self, index: u64, new: NewSession) -> Result<(), ConsulRejection> {
        let node = self.services.node(&new.node).ok_or(ConsulRejection::UnknownNode)?;
        for id in new.node_checks.iter().chain(&new.service_checks) {
            let check = node
                .checks
                .get(id.as_str())
                .ok_or_else(|| ConsulRejection::UnknownCheck(id.clone()))?;
            if check.status == CheckStatus::Critical {
                return Err(ConsulRejection::CriticalCheck(id.clone()));
            }
        }
        let session = Session {
            id: new.id,
            name: new.name,
            node: Arc::clone(&node.name),
            lock_delay_ns: new.lock_delay_ns,
            behavior: new.behavior,
            ttl: new.ttl,
            node_checks: new.node_checks,
            service_checks: new.service_checks,
            create_index: index,
            modify_index: index,
        };
        self.sessions.insert(index, session);
        Ok(())
    }

    fn invalidate_session(&mut self, index: u64, id: SessionId) {
        let Some(session) = self.sessions.remove(index, &id) else {
            return;
        };
        let keys = self.kv.release_all(index, id, session.behavior);
        self.delays.begin(session.lock_delay_ns, keys);
    }

    /// Invalidates the sessions that depend on a check that became critical, except for `serfHealth`. An unresponsive
    /// manager does not prove that its clients are dead, so a restart must not invalidate sessions. A longer outage
    /// does, through a separate command.
    fn invalidate_sessions_of_check(&mut self, index: u64, became_critical: Option<services::BecameCritical>) {
        let Some(became_critical) = became_critical.filter(|became_critical| &*became_critical.check != SERF_HEALTH)
        else {
            return;
        };
        for id in self
            .sessions
            .dependent_on(&became_critical.node, Some(&became_critical.check))
        {
            self.invalidate_session(index, id);
        }
    }

    fn invalidate_sessions_of_dead_node(&mut self, index: u64, node: &str) {
        let health = self.services.node(node).and_then(|node| node.checks.get(SERF_HEALTH));
        if health.is_some_and(|check| check.status == CheckStatus::Critical) {
            for id in self.sessions.dependent_on(node, Some(SERF_HEALTH)) {
                self.invalidate_session(index, id);
            }
        }
    }

    fn register(&mut self, index: u64, registration: Registration) -> Result<(), ConsulRejection> {
        let Registration {
            node,
            facts: node_spec,
            service,
            checks,
            replace_checks,
        } = registration;
        let existing = self.services.node(&node);
        if existing.is_none() && node_spec.is_none() {
            return Err(ConsulRejection::UnknownNode);
        }
        let new_service = service.as_ref().map(|service| service.id.clone());
        for check in &checks {
            if let Some(id) = &check.service_id {
                let exists = existing.is_some_and(|node| node.services.contains_key(id.as_str()));
                if !exists && new_service.as_ref() != Some(id) {
                    return Err(ConsulRejection::UnknownService(id.clone()));
                }
            }
        }
        let is_member = existing.is_some_and(|node| node.member.is_some());
        if is_member && checks.iter().any(|check| check.id == SERF_HEALTH) {
            return Err(ConsulRejection::OfMember(SERF_HEALTH.into()));
        }
        if is_member && new_service.as_deref() == Some(CONSUL_SERVICE) {
            return Err(ConsulRejection::OfMember(CONSUL_SERVICE.into()));
        }
        if let Some(node_spec) = node_spec.filter(|_| !is_member) {
            self.services.put_node(index, &node, node_spec, None);
        }
        if let Some(service) = service {
            self.services.put_service(index, &node, service);
        }
        if let Some(id) = new_service.filter(|_| replace_checks) {
            let is_kept = |check_id: &str| checks.iter().any(|check| check.id == check_id);
            let old = self
                .services
                .node(&node)
                .into_iter()
                .flat_map(|node| node.checks.values());
            let obsolete: Vec<_> = old
                .filter(|check| check.service_id.as_deref() == Some(id.as_str()) && !is_kept(&check.id))
                .map(|check| Arc::clone(&check.id))
                .collect();
            for obsolete_id in obsolete {
                self.remove_check(index, &node, &obsolete_id);
            }
        }
        for check in checks {
            let became_critical = self.services.put_check(index, &node, check);
            self.invalidate_sessions_of_check(index, became_critical);
        }
        Ok(())
    }

    fn deregister(
        &mut self,
        index: u64,
        node: &str,
        service: Option<&str>,
        check: Option<&str>,
    ) -> Result<(), ConsulRejection> {
        let is_member = self.services.node(node).is_some_and(|node| node.member.is_some());
        let target = [service, check, (service.is_none() && check.is_none()).then_some(node)];
        let target = target.into_iter().flatten();
        if let Some(target) = target
            .filter(|target| [CONSUL_SERVICE, SERF_HEALTH, node].contains(target))
            .find(|_| is_member)
        {
            return Err(ConsulRejection::OfMember(target.into()));
        }
        match (service, check) {
            (None, None) => self.remove_node(index, node),
            (Some(service), _) => self.remove_service(index, node, service),
            (None, Some(check)) => self.remove_check(index, node, check),
        }
        Ok(())
    }

    fn deregister_critical(&mut self, index: u64, node: &str, id: &str, since: u64) -> Result<(), ConsulRejection> {
        let check = self.services.node(node).and_then(|node| node.checks.get(id));
        let still_critical = check.filter(|check| check.status == CheckStatus::Critical && check.status_index == since);
        match still_critical.and_then(|check| check.service_id.clone()) {
            Some(service) => self.deregister(index, node, Some(&service), None),
            None => Ok(()),
        }
    }

    fn remove_node(&mut self, index: u64, node: &str) {
        self.services.remove_node(index, node);
        for id in self.sessions.dependent_on(node, None) {
            self.invalidate_session(index, id);
        }
    }

    /// Removes a check and invalidates the sessions that depend on it.
    fn remove_check(&mut self, index: u64, node: &str, check: &str) {
        if self.services.remove_check(index, node, check) {
            for id in self.sessions.dependent_on(node, Some(check)) {
                self.invalidate_session(index, id);
            }
        }
    }

    fn remove_service(&mut self, index: u64, node: &str, service: &str) {
        let checks = self
            .services
            .node(node)
            .into_iter()
            .flat_map(|node| node.checks.values());
        let check_ids: Vec<Arc<str>> = checks
            .filter(|check| check.service_id.as_deref() == Some(service))
            .map(|check| Arc::clone(&check.id))
            .collect();
        for check in check_ids {
            self.remove_check(index, node, &check);
        }
        self.services.remove_service(index, node, service);
    }

    pub(crate) fn member_joined(&mut self, index: u64, record: &NodeRecord) {
        let addresses = ["lan", "lan_ipv4", "wan", "wan_ipv4"];
        let node_spec = NodeSpec {
            id: member_uuid(record.id),
            address: record.address.clone(),
            tagged_addresses: addresses.map(|name| (name.to_owned(), record.address.clone())).into(),
            meta: [("consul-network-segment".to_owned(), String::new())].into(),
        };
        self.services.put_node(index, &record.name, node_spec, Some(record.id));
        let service = ServiceSpec {
            id: CONSUL_SERVICE.into(),
            name: CONSUL_SERVICE.into(),
            port: record.ports.peer,
            weights: (1, 1),
            ..ServiceSpec::default()
        };
        self.services.put_service(index, &record.name, service);
        let check = CheckSpec {
            id: SERF_HEALTH.into(),
            name: "Serf Health Status".into(),
            notes: String::new(),
            status: Some(CheckStatus::Passing),
            output: Liveness::Alive.output().into(),
            service_id: None,
            definition: CheckDefinition::default(),
        };
        self.services.put_check(index, &record.name, check);
    }

    pub(crate) fn member_left(&mut self, index: u64, name: &str) {
        self.remove_node(index, name);
    }
}

/// Formats a member's node ID as the UUID that Consul clients expect.
pub fn member_uuid(id: NodeId) -> String {
    uuid::Uuid::from_u64_pair(0x4000, 0x8000_0000_0000_0000 | id.0).to_string()
}
