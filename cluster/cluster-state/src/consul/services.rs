//! The service catalog: nodes, their services and their checks (docs/reference/consul.md#catalog-and-health).
//!
//! Cluster members are added automatically, each with the service `consul` and the check `serfHealth`. Clients register
//! other nodes. There is a separate index for each node, each service and each kind of list, so that a change wakes
//! only the blocking queries that it affects.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::checks::{Check, CheckSpec, CheckStatus, truncate_output};
use crate::NodeId;

/// An additional, tagged address of a service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServiceAddress {
    pub address: String,
    pub port: u16,
}

/// A service as given in a registration.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// Unique on its node.
    pub id: String,
    pub name: String,
    /// Tags by which queries can filter.
    pub tags: Vec<String>,
    /// The service's address. If it is empty, the node's address applies.
    pub address: String,
    pub port: u16,
    /// Metadata that the client sets.
    pub meta: BTreeMap<String, String>,
    /// Additional addresses, by tag.
    pub tagged_addresses: BTreeMap<String, ServiceAddress>,
    /// The load-balancing weights for the passing and the warning status.
    pub weights: (u32, u32),
    /// Whether other clients may change the tags.
    pub enable_tag_override: bool,
}

/// A service on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The registered properties.
    pub spec: ServiceSpec,
    /// The Raft index at which the service was created.
    pub create_index: u64,
    /// The Raft index of the last change.
    pub modify_index: u64,
}

/// A node as given in a registration.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeSpec {
    /// A UUID, or empty.
    pub id: String,
    pub address: String,
    /// Additional addresses, by tag.
    pub tagged_addresses: BTreeMap<String, String>,
    /// Metadata that the client sets.
    pub meta: BTreeMap<String, String>,
}

/// A node with its services and checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogNode {
    /// Unique in the catalog.
    pub name: Arc<str>,
    /// The registered properties.
    pub spec: NodeSpec,
    /// The cluster member that this entry represents, or `None` for an external node.
    pub member: Option<NodeId>,
    /// The services by ID.
    pub services: OrdMap<Arc<str>, Arc<Service>>,
    /// The checks by ID.
    pub checks: OrdMap<Arc<str>, Arc<Check>>,
    /// The Raft index at which the node was created.
    pub create_index: u64,
    /// The Raft index of the last change to the node's own properties.
    pub modify_index: u64,
    /// The Raft index of the last change to the node, its services or its checks.
    pub index: u64,
}

impl CatalogNode {
    /// Groups the checks in one pass. A query does this once for each node, not for each of its instances.
    pub fn checks_by_service(&self) -> ChecksByService<'_> {
        let mut groups = HashMap::<_, Vec<_>>::new();
        for check in self.checks.values() {
            groups.entry(check.service_id.as_deref()).or_default().push(check);
        }
        ChecksByService(groups)
    }

    fn affected_service_names(&self, service_id: Option<&str>) -> Vec<Arc<str>> {
        let name = |service: &Arc<Service>| Arc::from(service.spec.name.as_str());
        match service_id {
            Some(id) => self.services.get(id).map(name).into_iter().collect(),
            None => self.services.values().map(name).collect(),
        }
    }
}

/// The checks of a node by service ID. The node's own checks have none.
#[derive(Debug)]
pub struct ChecksByService<'a>(HashMap<Option<&'a str>, Vec<&'a Arc<Check>>>);

impl<'a> ChecksByService<'a> {
    /// Returns the node checks and the checks of one service, in the order of their IDs.
    pub fn of(&self, service_id: &'a str) -> Vec<&'a Arc<Check>> {
        let groups = [None, Some(service_id)].map(|id| self.0.get(&id));
        let mut checks = Vec::from_iter(groups.into_iter().flatten().flatten().copied());
        checks.sort_by_key(|check| &check.id);
        checks
    }
}

/// The instances of one service name.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServiceEntry {
    /// The Raft index of the last change to an instance, its checks or its node.
    pub index: u64,
    /// The node name and service ID of each instance.
    pub instances: BTreeSet<(Arc<str>, Arc<str>)>,
}

/// The service catalog.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Services {
    nodes: OrdMap<Arc<str>, Arc<CatalogNode>>,
    by_name: OrdMap<Arc<str>, Arc<ServiceEntry>>,
    nodes_index: u64,
    services_index: u64,
    checks_index: u64,
    /// The Raft index of the latest removal of a node or of a service's last instance.
    gone_index: u64,
}

/// A check that has just become critical.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BecameCritical {
    pub(super) node: Arc<str>,
    pub(super) check: Arc<str>,
}

impl Services {
    /// Returns the nodes by name.
    pub fn nodes(&self) -> &OrdMap<Arc<str>, Arc<CatalogNode>> {
        &self.nodes
    }

    pub fn node(&self, name: &str) -> Option<&Arc<CatalogNode>> {
        self.nodes.get(name)
    }

    /// Returns the services by name.
    pub fn by_name(&self) -> &OrdMap<Arc<str>, Arc<ServiceEntry>> {
        &self.by_name
    }

    /// Returns the entries whose names equal `name` if case is ignored, as it is in Consul's queries.
    fn entries_named(&self, name: &str) -> impl Iterator<Item = &Arc<ServiceEntry>> + use<'_> {
        let begins_a_name = |start: &String| {
            let mut following = self
                .by_name
                .range::<_, str>((Bound::Included(start.as_str()), Bound::Unbounded));
            following
                .next()
                .is_some_and(|(next, _)| next.starts_with(start.as_str()))
        };
        let mut spellings = vec![String::new()];
        for letter in name.chars() {
            let cases = BTreeSet::from([letter.to_ascii_uppercase(), letter.to_ascii_lowercase()]);
            let longer = spellings
                .iter()
                .flat_map(|start| cases.iter().map(move |case| format!("{start}{case}")));
            spellings = longer.filter(begins_a_name).collect();
        }
        spellings
            .into_iter()
            .filter_map(|spelling| self.by_name.get(spelling.as_str()))
    }

    /// Returns the instances of a service, with their nodes.
    pub fn instances(&self, name: &str) -> impl Iterator<Item = (&Arc<CatalogNode>, &Arc<Service>)> + use<'_> {
        let pairs = self.entries_named(name).flat_map(|entry| &entry.instances);
        pairs.filter_map(|(node, id)| {
            let node = self.nodes.get(node)?;
            Some((node, node.services.get(id)?))
        })
    }

    /// Returns the index of the last change to the list of nodes.
    pub fn nodes_index(&self) -> u64 {
        self.nodes_index
    }

    /// Returns the index of the last change to the list of services.
    pub fn services_index(&self) -> u64 {
        self.services_index
    }

    /// Returns the index of the last change to any check.
    pub fn checks_index(&self) -> u64 {
        self.checks_index
    }

    /// Returns the index of the last change to the catalog.
    pub fn index(&self) -> u64 {
        self.nodes_index.max(self.services_index).max(self.checks_index)
    }

    /// Returns the index for a query of one service. It includes the latest removal of any service, which may have had
    /// another spelling of this name.
    pub fn index_of_service(&self, name: &str) -> u64 {
        self.entries_named(name)
            .map(|entry| entry.index)
            .fold(self.gone_index, u64::max)
    }

    /// Returns the index for a query of one node.
    pub fn index_of_node(&self, name: &str) -> u64 {
        self.nodes.get(name).map_or(self.gone_index, |node| node.index)
    }

    /// Applies `edit` to a node and updates the node's query index.
    fn edit(&mut self, index: u64, name: &str, edit: impl FnOnce(&mut CatalogNode)) {
        let Some(shared) = self.nodes.get_mut(name) else { return };
        let node = Arc::make_mut(shared);
        edit(node);
        node.index = index;
    }

    fn update_service_indexes(&mut self, index: u64, names: Vec<Arc<str>>) {
        for name in names {
            if let Some(entry) = self.by_name.get_mut(&name) {
                Arc::make_mut(entry).index = index;
            }
        }
    }

    pub(super) fn put_node(&mut self, index: u64, name: &str, spec: NodeSpec, member: Option<NodeId>) {
        match self.nodes.get(name) {
            Some(node) if node.spec == spec && node.member == member => return,
            Some(node) => {
                let names = node.affected_service_names(None);
                self.edit(index, name, |node| {
                    node.spec = spec;
                    node.member = member;
                    node.modify_index = index;
                });
                self.update_service_indexes(index, names);
            }
            None => {
                let name: Arc<str> = Arc::from(name);
                let node = CatalogNode {
                    name: Arc::clone(&name),
                    spec,
                    member,
                    services: OrdMap::new(),
                    checks: OrdMap::new(),
                    create_index: index,
                    modify_index: index,
                    index,
                };
                self.nodes.insert(name, Arc::new(node));
            }
        }
        self.nodes_index = index;
    }

    pub(super) fn remove_node(&mut self, index: u64, name: &str) {
        let Some(node) = self.nodes.get(name).cloned() else {
            return;
        };
        for service in node.services.values() {
            self.remove_instance(index, &service.spec.name, name, &service.spec.id);
            self.services_index = index;
        }
        if !node.checks.is_empty() {
            self.checks_index = index;
        }
        self.nodes.remove(name);
        self.nodes_index = index;
        self.gone_index = index;
    }

    pub(super) fn put_service(&mut self, index: u64, node: &str, spec: ServiceSpec) {
        let Some(catalog_node) = self.nodes.get(node) else {
            return;
        };
        let old = catalog_node.services.get(spec.id.as_str()).cloned();
        if old.as_ref().is_some_and(|old| old.spec == spec) {
            return;
        }
        if let Some(old) = old.as_ref().filter(|old| old.spec.name != spec.name) {
            let name = old.spec.name.clone();
            self.remove_instance(index, &name, node, &spec.id);
        }
        let id: Arc<str> = Arc::from(spec.id.as_str());
        let name: Arc<str> = Arc::from(spec.name.as_str());
        let service = Service {
            spec,
            create_index: old.map_or(index, |old| old.create_index),
            modify_index: index,
        };
        self.edit(index, node, |node| {
            node.services.insert(Arc::clone(&id), Arc::new(service));
        });
        let entry = Arc::make_mut(self.by_name.entry(name).or_default());
        entry.index = index;
        entry.instances.insert((Arc::from(node), id));
        self.services_index = index;
    }

    /// Removes a service. The caller must remove its checks first.
    pub(super) fn remove_service(&mut self, index: u64, node: &str, id: &str) {
        let Some(service) = self.nodes.get(node).and_then(|node| node.services.get(id)).cloned() else {
            return;
        };
        self.edit(index, node, |node| {
            node.services.remove(id);
        });
        self.remove_instance(index, &service.spec.name, node, id);
        self.services_index = index;
    }

    fn remove_instance(&mut self, index: u64, name: &str, node: &str, id: &str) {
        let Some(shared) = self.by_name.get_mut(name) else {
            return;
        };
        let entry = Arc::make_mut(shared);
        entry.index = index;
        entry.instances.remove(&(Arc::from(node), Arc::from(id)));
        if entry.instances.is_empty() {
            self.by_name.remove(name);
            self.gone_index = index;
        }
    }

    pub(super) fn put_check(&mut self, index: u64, node: &str, spec: CheckSpec) -> Option<BecameCritical> {
        let catalog_node = self.nodes.get(node)?;
        let old = catalog_node.checks.get(spec.id.as_str()).cloned();
        let previous_result = old.as_ref().map(|old| (old.status, old.output.clone()));
        let since = |status| status_index(index, old.as_deref(), status);
        let (status, output) = match (spec.status, previous_result) {
            (None, Some(previous_result)) => previous_result,
            (requested, _) => (requested.unwrap_or(CheckStatus::Critical), truncate_output(spec.output)),
        };
        let check = Check {
            id: Arc::from(spec.id.as_str()),
            name: spec.name,
            notes: spec.notes,
            status,
            output,
            service_id: spec.service_id.map(Arc::from),
            definition: spec.definition,
            create_index: old.as_ref().map_or(index, |old| old.create_index),
            modify_index: index,
            status_index: since(status),
        };
        self.set_check(index, node, old, check)
    }

    pub(super) fn update_check(
        &mut self,
        index: u64,
        node: &str,
        id: &str,
        status: CheckStatus,
        output: String,
    ) -> Option<BecameCritical> {
        let old = Arc::clone(self.nodes.get(node)?.checks.get(id)?);
        let check = Check {
            status,
            output: truncate_output(output),
            modify_index: index,
            status_index: status_index(index, Some(&old), status),
            ..(*old).clone()
        };
        self.set_check(index, node, Some(old), check)
    }

    fn set_check(&mut self, index: u64, node: &str, old: Option<Arc<Check>>, check: Check) -> Option<BecameCritical> {
        let unchanged = |old: &Arc<Check>| {
            let same_index = Check {
                modify_index: old.modify_index,
                ..check.clone()
            };
            **old == same_index
        };
        if old.as_ref().is_some_and(unchanged) {
            return None;
        }
        let names = self
            .nodes
            .get(node)?
            .affected_service_names(check.service_id.as_deref());
        let became_critical =
            check.status == CheckStatus::Critical && old.is_none_or(|old| old.status != CheckStatus::Critical);
        let became_critical = became_critical.then(|| BecameCritical {
            node: Arc::from(node),
            check: Arc::clone(&check.id),
        });
        self.edit(index, node, |node| {
            node.checks.insert(Arc::clone(&check.id), Arc::new(check));
        });
        self.update_service_indexes(index, names);
        self.checks_index = index;
        became_critical
    }

    pub(super) fn remove_check(&mut self, index: u64, node: &str, id: &str) -> bool {
        let Some(catalog_node) = self.nodes.get(node) else {
            return false;
        };
        let Some(check) = catalog_node.checks.get(id) else {
            return false;
        };
        let names = catalog_node.affected_service_names(check.service_id.as_deref());
        self.edit(index, node, |node| {
            node.checks.remove(id);
        });
        self.update_service_indexes(index, names);
        self.checks_index = index;
        true
    }
}

fn status_index(index: u64, old: Option<&Check>, status: CheckStatus) -> u64 {
    let same = old.filter(|old| old.status == status);
    same.map_or(index, |old| old.status_index)
}
