//! A deployment's nodes and instances, as input for workflow planning.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use serde_json::Value;

use crate::builtin::Link;
use crate::composition::Composition;
use crate::graph::{CheckResultLocation, OperationTask, Placement, RelationshipSide};
use crate::rows::{InstanceCounts, Node, NodeInstance, NodeRelationship, Operation, Operations};

const COMPUTE: &str = "cloudify.nodes.Compute";
const CONTAINED_IN: &str = "cloudify.relationships.contained_in";

/// A deployment's nodes and instances. It is built from database rows whenever it is needed, and is never stored.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Topology {
    nodes: Arc<HashMap<String, Node>>,
    /// The instances in plan order.
    instances: Vec<NodeInstance>,
    /// The index of each instance in `instances`, by ID.
    positions: HashMap<String, usize>,
    /// Whether an uninstall of the whole deployment has begun since its last install. Only `heal` and `scale` need it.
    pub is_uninstalled: bool,
    /// The values of the label [`conclave_types::ALLOW_REINSTALL_LABEL`]. Only the consent to a deletion needs them.
    pub disposable: BTreeSet<String>,
    /// The values of the label [`conclave_types::UPDATE_BATCH_LABEL`]. Only the graphs of an update need them.
    pub batch_label: BTreeSet<String>,
    /// The deployment's ID, for the commands that messages advise.
    pub deployment: String,
    /// The deployment's tenant, for those commands.
    pub tenant: String,
    /// Whether other deployments depend on this one. Only the commands that `heal` advises need it.
    pub has_dependents: bool,
}

/// An instance's relationship, together with its declaration.
pub(crate) struct ResolvedRelationship<'t> {
    pub(crate) target: &'t str,
    pub(crate) target_node: &'t str,
    /// The node's declaration of this relationship.
    pub(crate) declared: &'t NodeRelationship,
}

impl<'t> ResolvedRelationship<'t> {
    /// Returns the target's lifecycle operation that the source waits for, instead of waiting for the target's entire
    /// lifecycle.
    pub(crate) fn awaited_operation(&self) -> Option<&'t str> {
        self.declared.properties["operation"]
            .as_str()
            .filter(|name| !name.is_empty())
    }
}

impl Topology {
    pub fn new(nodes: Vec<Node>, instances: Vec<NodeInstance>) -> Self {
        let nodes = nodes.into_iter().map(|node| (node.id.clone(), node)).collect();
        Self::with_shared_nodes(Arc::new(nodes), instances)
    }

    fn with_shared_nodes(nodes: Arc<HashMap<String, Node>>, instances: Vec<NodeInstance>) -> Self {
        let ids = instances.iter().map(|instance| instance.id.clone());
        let positions = ids.zip(0..).collect();
        Self {
            nodes,
            instances,
            positions,
            is_uninstalled: false,
            disposable: BTreeSet::new(),
            batch_label: BTreeSet::new(),
            deployment: String::new(),
            tenant: String::new(),
            has_dependents: false,
        }
    }

    /// Returns a topology with the instances that `keep_instance` accepts, and the relationships between them that
    /// `keep_link` accepts.
    pub(crate) fn filtered(&self, keep_instance: impl Fn(&str) -> bool, keep_link: impl Fn(&Link) -> bool) -> Self {
        let kept = self.instances.iter().filter(|instance| keep_instance(&instance.id));
        let mut instances: Vec<NodeInstance> = kept.cloned().collect();
        for instance in &mut instances {
            instance.relationships.retain(|relationship| {
                let link = Link {
                    source: instance.id.clone(),
                    target: relationship.target_id.clone().unwrap_or_default(),
                    type_name: relationship.type_name.clone(),
                };
                keep_instance(&link.target) && keep_link(&link)
            });
        }
        Self::with_shared_nodes(Arc::clone(&self.nodes), instances)
    }

    /// Returns the IDs of all instances, in plan order.
    pub fn instance_ids(&self) -> impl Iterator<Item = &str> {
        self.instances.iter().map(|instance| instance.id.as_str())
    }

    fn instance(&self, id: &str) -> Option<&NodeInstance> {
        self.instances.get(*self.positions.get(id)?)
    }

    pub(crate) fn node(&self, instance: &str) -> Option<&Node> {
        self.nodes.get(&self.instance(instance)?.node_id)
    }

    pub(crate) fn has(&self, instance: &str) -> bool {
        self.positions.contains_key(instance)
    }

    pub fn node_of(&self, instance: &str) -> &str {
        self.instance(instance).map_or("", |instance| instance.node_id.as_str())
    }

    /// Returns the name and the instance ID of each scaling group that an instance is a member of.
    pub(crate) fn groups_of(&self, instance: &str) -> impl Iterator<Item = (&str, &str)> {
        let groups = self.instance(instance).map(|instance| &instance.scaling_groups);
        let groups = groups.into_iter().flatten();
        groups.filter_map(|group| group.name.as_deref().zip(group.id.as_deref()))
    }

    pub(crate) fn state_of(&self, instance: &str) -> &str {
        let state = self.instance(instance).and_then(|instance| instance.state.as_deref());
        state.unwrap_or("uninitialized")
    }

    /// Updates an instance's state.
    pub(crate) fn set_state(&mut self, instance: &str, state: &str) {
        if let Some(at) = self.positions.get(instance) {
            self.instances[*at].state = Some(state.to_owned());
        }
    }

    /// Returns whether an install has created at least a part of the instance.
    pub(crate) fn is_installed(&self, instance: &str) -> bool {
        !["uninitialized", "deleted"].contains(&self.state_of(instance))
    }

    /// Returns whether the instance's `create` has succeeded, and its `delete` has not begun. The `stop` of a component
    /// or shared resource already gives up the other deployment.
    pub(crate) fn is_created(&self, instance: &str) -> bool {
        match self.state_of(instance) {
            "created" | "configuring" | "configured" | "starting" | "started" => true,
            "stopping" | "stopped" => !self.is_composition(instance),
            _ => false,
        }
    }

    /// Stores the result of a check, as the database does.
    pub(crate) fn set_check_result(&mut self, location: &CheckResultLocation, result: Value) {
        let Some(at) = self.positions.get(&location.instance) else {
            return;
        };
        let mut target = &mut self.instances[*at].system_properties;
        for key in &location.path {
            if !target.is_object() {
                *target = Value::Null;
            }
            target = &mut target[key];
        }
        *target = result;
    }

    /// Forgets the results of an instance's checks if it has just been started, as the database does.
    pub(crate) fn clear_checks_if_started(&mut self, instance: &str) {
        if let Some(at) = self
            .positions
            .get(instance)
            .filter(|_| self.state_of(instance) == "started")
        {
            self.instances[*at].system_properties = Value::Null;
        }
    }

    /// Returns the instance's host.
    pub(crate) fn host_of(&self, instance: &str) -> Option<&str> {
        self.instance(instance)?.host_id.as_deref()
    }

    /// Returns the current, minimum and maximum instance counts of a node.
    pub(crate) fn instance_counts(&self, node: &str) -> Option<InstanceCounts> {
        let node = self.nodes.get(node)?;
        Some(InstanceCounts {
            current_instances: node.number_of_instances,
            min_instances: node.min_number_of_instances,
            max_instances: node.max_number_of_instances,
        })
    }

    /// Returns the node that hosts a node.
    pub(crate) fn host_node(&self, node: &str) -> Option<&str> {
        self.nodes.get(node)?.host_id.as_deref()
    }

    /// Returns an instance's system properties, which hold the results of checks.
    pub(crate) fn check_results(&self, instance: &str) -> &Value {
        self.instance(instance)
            .map_or(&Value::Null, |instance| &instance.system_properties)
    }

    pub(crate) fn types_of(&self, instance: &str) -> impl Iterator<Item = &str> {
        let types = self.node(instance).map(|node| &node.type_hierarchy);
        types.into_iter().flatten().map(String::as_str)
    }

    pub(crate) fn is_host(&self, instance: &str) -> bool {
        self.types_of(instance).any(|name| name == COMPUTE)
    }

    /// Returns a host's agent install method, or `None` if the instance is not a host. If an intrinsic function
    /// determines the method, this returns `remote` and the agent operations evaluate the function.
    pub(crate) fn install_method(&self, instance: &str) -> Option<&str> {
        let properties = &self.node(instance)?.properties;
        self.is_host(instance).then(|| {
            match (
                properties["install_agent"].as_bool(),
                &properties["agent_config"]["install_method"],
            ) {
                (Some(false), _) => "none",
                (None, Value::String(method)) => method,
                _ => "remote",
            }
        })
    }

    /// Returns whether any host has an agent, or gets one when it is installed.
    pub fn has_agents(&self) -> bool {
        let mut methods = self
            .instances
            .iter()
            .filter_map(|instance| self.install_method(&instance.id));
        methods.any(|method| method != "none")
    }

    /// Returns an instance's relationships in blueprint order. Two relationships to the same node's instances remain
    /// separate.
    pub(crate) fn relationships(&self, instance: &str) -> Vec<ResolvedRelationship<'_>> {
        let Some(node) = self.node(instance) else {
            return Vec::new();
        };
        let relationships = self.instance(instance).map(|instance| &instance.relationships);
        let resolved = relationships.into_iter().flatten().filter_map(|relationship| {
            let declared = node.relationships.iter().find(|declared| {
                declared.target_id == relationship.target_name && declared.type_name == relationship.type_name
            })?;
            Some(ResolvedRelationship {
                target: relationship.target_id.as_deref()?,
                target_node: relationship.target_name.as_deref()?,
                declared,
            })
        });
        resolved.collect()
    }

    /// Returns whether no installed instance of some node would be left without these instances.
    pub fn would_lose_a_node(&self, removals: &BTreeSet<&str>) -> bool {
        let installed = self.instance_ids().filter(|id| self.is_installed(id));
        let (removed, kept): (Vec<&str>, Vec<&str>) = installed.partition(|id| removals.contains(id));
        let kept_nodes: HashSet<&str> = kept.into_iter().map(|id| self.node_of(id)).collect();
        removed.into_iter().any(|id| !kept_nodes.contains(self.node_of(id)))
    }

    /// Returns the instance that directly contains this one.
    pub(crate) fn container_of(&self, instance: &str) -> Option<&str> {
        let is_container = |related: &ResolvedRelationship<'_>| {
            related.declared.type_hierarchy.iter().any(|name| name == CONTAINED_IN)
        };
        Some(self.relationships(instance).into_iter().find(is_container)?.target)
    }

    /// Returns these instances and all instances that they contain at any depth, without duplicates.
    pub(crate) fn contained(&self, roots: &[&str]) -> Vec<&str> {
        let mut contents: HashMap<&str, Vec<&str>> = HashMap::new();
        for id in self.instance_ids() {
            if let Some(container) = self.container_of(id) {
                contents.entry(container).or_default().push(id);
            }
        }
        let root_set: HashSet<&str> = roots.iter().copied().collect();
        let mut found: Vec<&str> = self.instance_ids().filter(|id| root_set.contains(id)).collect();
        let mut seen: HashSet<&str> = found.iter().copied().collect();
        let mut next = 0;
        while let Some(container) = found.get(next).copied() {
            let inside = contents.remove(container).unwrap_or_default();
            found.extend(inside.into_iter().filter(|id| seen.insert(id)));
            next += 1;
        }
        found
    }

    /// Returns the instances that these instances depend on, directly or indirectly.
    pub(crate) fn dependencies<'t>(&'t self, roots: impl IntoIterator<Item = &'t str>) -> HashSet<&'t str> {
        let targets_of = |id: &str| Vec::from_iter(self.relationships(id).iter().map(|related| related.target));
        reachable(roots, targets_of)
    }

    /// Returns the instances that depend on these instances, directly or indirectly.
    pub(crate) fn dependents<'t>(&'t self, roots: impl IntoIterator<Item = &'t str>) -> HashSet<&'t str> {
        let mut sources: HashMap<&str, Vec<&str>> = HashMap::new();
        for id in self.instance_ids() {
            for related in self.relationships(id) {
                sources.entry(related.target).or_default().push(id);
            }
        }
        reachable(roots, |id| sources.remove(id).unwrap_or_default())
    }

    /// Returns the way in which an instance stands for another deployment, if it does.
    pub(crate) fn composition(&self, instance: &str) -> Option<Composition> {
        let operations = &self.node(instance)?.operations;
        Composition::of(|name| operations.get(name).map(|operation| operation.function.as_str()))
    }

    pub(crate) fn is_composition(&self, instance: &str) -> bool {
        self.composition(instance).is_some()
    }

    /// Returns the call of an instance's operation, or `None` if the operation has no implementation.
    pub(crate) fn operation(&self, instance: &str, name: &str) -> Option<OperationTask> {
        let declared = self.node(instance)?.operations.get(name);
        let declared = declared.map(|operation| self.operation_task(operation, name, instance, None));
        let Some(built_in) = self.composition_operation(instance, name) else {
            return declared;
        };
        match declared {
            Some(declared) if declared.function == built_in.function => Some(declared.with_default_inputs(built_in)),
            declared => declared.or(Some(built_in)),
        }
    }

    /// Returns the built-in update or heal of a component or shared resource. It has the inputs of the operation that
    /// created the other deployment, because they override the node's properties.
    fn composition_operation(&self, instance: &str, name: &str) -> Option<OperationTask> {
        let composition = self.composition(instance)?;
        let function = composition.implicit_function(name)?;
        let (defining, _) = composition.defining_operation();
        let defining_operation = self.node(instance)?.operations.get(defining)?;
        let template = self.operation_task(defining_operation, name, instance, None);
        Some(OperationTask { function, ..template })
    }

    /// Returns the calls of a relationship operation on its source and its target.
    pub(crate) fn relationship_operations(
        &self,
        source: &str,
        related: &ResolvedRelationship<'_>,
        name: &str,
    ) -> Vec<OperationTask> {
        let side = |operations: &Operations, is_target: bool| {
            let operation = operations.get(name)?;
            let ends = RelationshipSide {
                source: source.into(),
                target: related.target.into(),
                is_target,
            };
            let instance = if is_target { related.target } else { source };
            Some(self.operation_task(operation, name, instance, Some(ends)))
        };
        let on_source = side(&related.declared.source_operations, false);
        let on_target = side(&related.declared.target_operations, true);
        on_source.into_iter().chain(on_target).collect()
    }

    /// Returns a stored call as it would be planned now, or `None` if that is no longer clear.
    pub(crate) fn current_call(&self, call: &OperationTask) -> Option<OperationTask> {
        let Some(side) = &call.relationship else {
            return self.operation(&call.instance, &call.operation);
        };
        let related = self.relationships(&side.source);
        let mut calls = related
            .iter()
            .flat_map(|related| self.relationship_operations(&side.source, related, &call.operation))
            .filter(|current| current.relationship == call.relationship);
        // A task does not record which of several relationships to the same target it belongs to.
        calls.next().filter(|_| calls.next().is_none())
    }

    fn operation_task(
        &self,
        stored: &Operation,
        name: &str,
        instance: &str,
        relationship: Option<RelationshipSide>,
    ) -> OperationTask {
        let executor = stored.executor.as_deref().unwrap_or("central_deployment_agent");
        OperationTask {
            operation: name.to_owned(),
            instance: instance.to_owned(),
            node: self.node_of(instance).to_owned(),
            relationship,
            plugin: stored.plugin.clone(),
            function: stored.function.clone(),
            executor: executor.to_owned(),
            placement: Placement::of(executor, instance, self.host_of(instance)),
            inputs: stored.inputs.clone(),
            has_functions: stored.has_intrinsic_functions,
            installed_values: None,
            max_retries: stored.max_retries,
            retry_interval: stored.retry_interval,
            timeout: stored.timeout,
            timeout_recoverable: stored.timeout_recoverable,
            until_true: false,
            check_result: None,
            retry_number: 0,
            retried_task: None,
            execute_after_ms: 0,
        }
        .keeping_shared_instances()
    }
}

/// Returns the instances that one or more calls of `neighbours` lead to from the roots.
fn reachable<'t>(
    roots: impl IntoIterator<Item = &'t str>,
    mut neighbours: impl FnMut(&str) -> Vec<&'t str>,
) -> HashSet<&'t str> {
    let mut found = HashSet::new();
    let mut unvisited = Vec::from_iter(roots);
    while let Some(id) = unvisited.pop() {
        unvisited.extend(neighbours(id).into_iter().filter(|next| found.insert(*next)));
    }
    found
}
