//! The part of the Consul state that a caller may see. Queries read the state only through it.

use std::sync::Arc;

use conclave_cluster_state::consul::{CatalogNode, ConsulState, KvEntry, Service, Session, SessionId};

use super::access::Caller;

pub(super) struct View<'a> {
    state: &'a ConsulState,
    caller: &'a Caller,
}

impl<'a> View<'a> {
    pub(super) fn new(state: &'a ConsulState, caller: &'a Caller) -> Self {
        Self { state, caller }
    }

    pub(super) fn entry(&self, key: &str) -> Option<&Arc<KvEntry>> {
        self.state.kv().get(key).filter(|_| self.caller.has_key(key))
    }

    pub(super) fn entries<'s>(&'s self, prefix: &'s str) -> impl Iterator<Item = &'s Arc<KvEntry>> {
        self.state
            .kv()
            .list(prefix)
            .filter(|entry| self.caller.has_key(&entry.key))
    }

    /// Returns the names of the keys, and of the directories that contain or lead to the caller's keys.
    pub(super) fn key_names(&self, prefix: &str, separator: Option<&str>) -> Vec<String> {
        let separator = separator.filter(|separator| !separator.is_empty());
        let is_directory = |name: &str| separator.is_some_and(|separator| name.ends_with(separator));
        let mut names = self.state.kv().names(prefix, separator);
        names.retain(|name| self.caller.has_key(name) || is_directory(name) && self.caller.has_keys_below(name));
        names
    }

    pub(super) fn session(&self, id: SessionId) -> Option<&Arc<Session>> {
        self.state.sessions().get(&id).filter(|_| self.caller.has_session(id))
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = &Arc<Session>> {
        let sessions = self.state.sessions().entries().values();
        sessions.filter(|session| self.caller.has_session(session.id))
    }

    pub(super) fn node(&self, name: &str) -> Option<Arc<CatalogNode>> {
        self.restrict(self.state.services().node(name)?)
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = Arc<CatalogNode>> {
        self.state
            .services()
            .nodes()
            .values()
            .filter_map(|node| self.restrict(node))
    }

    /// Returns the instances of a service. The nodes are complete, so only `with_checks` may list their checks.
    pub(super) fn instances(&self, name: &str) -> impl Iterator<Item = (&Arc<CatalogNode>, &Arc<Service>)> {
        let is_visible = self.caller.has_service(name);
        self.state.services().instances(name).filter(move |_| is_visible)
    }

    /// Returns a node with only the caller's services. An external node without such a service is hidden.
    fn restrict(&self, node: &Arc<CatalogNode>) -> Option<Arc<CatalogNode>> {
        match self.caller {
            Caller::Anonymous => return None,
            Caller::Management => return Some(Arc::clone(node)),
            Caller::Named(_) => {}
        }
        let mut services = Vec::from_iter(node.services.clone());
        services.retain(|(_, service)| self.caller.has_service(&service.spec.name));
        let mut checks = Vec::from_iter(node.checks.clone());
        checks.retain(|(_, check)| check.service_id.is_none() || self.caller.has_check(node, check));
        let restricted = CatalogNode {
            services: services.into(),
            checks: checks.into(),
            ..CatalogNode::clone(node)
        };
        (node.member.is_some() || !restricted.services.is_empty()).then(|| Arc::new(restricted))
    }
}
