//! Finds the components and shared resources in a plan, and what an update means for their deployments. This module
//! does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use conclave_blueprint::plan::Node;
use conclave_blueprint::{Plan, Value as PlanValue};
use conclave_model::{AffectedInstances, InstanceAction, NodeInstance};
use conclave_operations::component::{ComponentRecord, ComponentSettings, is_renamed, parse_or_default};
use conclave_store::DeploymentRows;
use conclave_workflow::{ChildWorkflow, Composition, UpdateDiff};
use serde_json::{Value, json};

/// An instance of a component that exists after an update, and has or will have a child.
#[derive(Debug, Clone)]
pub struct PlannedComponent {
    pub node_id: String,
    pub instance_id: String,
    /// The new settings.
    pub settings: ComponentSettings,
    /// The runtime properties, or `None` if the update installs the instance.
    pub record: Option<ComponentRecord>,
    /// Whether the instance is uninstalled before it is installed.
    pub is_reinstalled: bool,
    /// The ID of the child that the instance has before the update.
    pub former_child: Option<String>,
    /// Whether the update of the child gets the consent to its reinstalls.
    pub allows_reinstall: bool,
    /// Whether the node's secrets may have other values than before.
    pub has_new_secrets: bool,
    /// Whether it depends on a node that the update installs, which may provide a blueprint, plugin or secret.
    pub depends_on_install: bool,
    /// Whether it depends on a node whose attributes or capabilities the update may change.
    pub depends_on_change: bool,
}

pub(super) fn composition(node: &Node) -> Option<Composition> {
    Composition::of(|name| node.operations.get(name).map(|operation| &*operation.operation))
}

/// Takes each setting from the operation's inputs, the runtime properties or the node's properties, in this order.
fn settings(node: &Node, kind: Composition, runtime_properties: Option<&Value>) -> ComponentSettings {
    let (operation, _) = kind.defining_operation();
    let inputs = node.operations.get(operation).map(|operation| &operation.inputs);
    let from_inputs: ComponentSettings = parse_or_default(&json!(inputs));
    let from_instance = runtime_properties.map(parse_or_default).unwrap_or_default();
    let from_node = parse_or_default(&PlanValue::from(node.properties.clone()).to_json());
    from_inputs.or(from_instance).or(from_node)
}

/// Returns the kept instances whose node now names another deployment. If a function computes the ID, the update
/// operation finds the difference and fails.
pub(super) fn replaced_instances(plan: &Plan, rows: &DeploymentRows, difference: &UpdateDiff) -> BTreeSet<String> {
    let nodes: HashMap<&str, &Node> = plan.nodes.iter().map(|node| (&*node.name, node)).collect();
    let is_replaced = |instance: &NodeInstance| {
        let node = nodes.get(&*instance.node_id)?;
        let declared = settings(node, composition(node)?, Some(&instance.runtime_properties)).deployment();
        let record: ComponentRecord = parse_or_default(&instance.runtime_properties);
        Some(is_renamed(
            record.child_id()?,
            declared.id.as_str()?,
            declared.has_suffix(),
        ))
    };
    let instances = rows.instances.iter();
    let changed = instances.filter(|instance| difference.changed.contains(&*instance.id));
    let replaced = changed.filter(|instance| is_replaced(instance) == Some(true));
    replaced.map(|instance| instance.id.to_string()).collect()
}

/// Returns the kept components that have a child, but are not started. The install that completes one would otherwise
/// install its child with the earlier blueprint and inputs.
pub(super) fn unfinished_components(plan: &Plan, rows: &DeploymentRows, difference: &UpdateDiff) -> BTreeSet<String> {
    let is_component = |node: &&Node| composition(node) == Some(Composition::Component);
    let components: HashSet<&str> = plan.nodes.iter().filter(is_component).map(|node| &*node.name).collect();
    let mut unfinished = BTreeSet::new();
    for instance in &rows.instances {
        let is_kept = components.contains(&*instance.node_id) && !difference.removed.contains(&*instance.id);
        if is_kept && instance.state != "started" && has_child(instance) {
            unfinished.insert(instance.id.to_string());
        }
    }
    unfinished
}

fn has_child(component: &NodeInstance) -> bool {
    let record: ComponentRecord = parse_or_default(&component.runtime_properties);
    record.child_id().is_some()
}

/// Returns the components of a plan. `affected` is the update's effect on the deployment's own instances, and `rows`
/// is `None` for a deployment that does not exist yet.
pub(super) fn planned_components(
    plan: &Plan,
    rows: Option<&DeploymentRows>,
    affected: &[AffectedInstances],
    child_workflows: &BTreeMap<String, ChildWorkflow>,
) -> Vec<PlannedComponent> {
    let nodes: HashMap<&str, &Node> = plan.nodes.iter().map(|node| (&*node.name, node)).collect();
    let is_install =
        |group: &&AffectedInstances| matches!(group.action, InstanceAction::Add | InstanceAction::Reinstall);
    let installed_nodes = HashSet::<&str>::from_iter(affected.iter().filter(is_install).map(|group| &*group.node_id));
    let changed_nodes = HashSet::<&str>::from_iter(affected.iter().map(|group| &*group.node_id));
    let mut actions = HashMap::new();
    for group in affected {
        actions.extend(group.instance_ids.iter().map(|id| (id.as_str(), group.action)));
    }
    let old_instances = rows.iter().flat_map(|rows| &rows.instances);
    let old_properties: HashMap<&str, &Value> = old_instances.map(|row| (&*row.id, &row.runtime_properties)).collect();
    let mut components = Vec::new();
    for node in plan
        .nodes
        .iter()
        .filter(|node| composition(node) == Some(Composition::Component))
    {
        let dependencies = dependencies(node, &nodes);
        let may_change = |other: &&Node| changed_nodes.contains(&*other.name) || composition(other).is_some();
        let old_node = rows.and_then(|rows| rows.nodes.iter().find(|row| *row.id == *node.name));
        let old_settings: Option<ComponentSettings> = old_node.map(|old| parse_or_default(&old.properties));
        let component = |id: &str, runtime_properties: Option<&Value>| {
            let settings = settings(node, Composition::Component, runtime_properties);
            let secrets = &settings.secrets;
            let old_record: Option<ComponentRecord> = old_properties.get(id).copied().map(parse_or_default);
            let has_functions = conclave_blueprint::functions::contains_calls(&PlanValue::from(secrets));
            PlannedComponent {
                node_id: node.name.to_string(),
                instance_id: id.to_owned(),
                record: runtime_properties.map(parse_or_default),
                is_reinstalled: actions.get(id) == Some(&InstanceAction::Reinstall),
                former_child: old_record.and_then(|record| record.child_id().map(str::to_owned)),
                allows_reinstall: child_workflows.get(id) == Some(&ChildWorkflow::Update { allow_reinstall: true }),
                has_new_secrets: has_functions || old_settings.as_ref().is_some_and(|old| old.secrets != *secrets),
                depends_on_install: dependencies.iter().any(|other| installed_nodes.contains(&*other.name)),
                depends_on_change: dependencies.iter().any(may_change),
                settings,
            }
        };
        for group in affected
            .iter()
            .filter(is_install)
            .filter(|group| *group.node_id == *node.name)
        {
            components.extend(group.instance_ids.iter().map(|id| component(id, None)));
        }
        let instances = rows.iter().flat_map(|rows| &rows.instances);
        let own = instances.filter(|row| *row.node_id == *node.name);
        let updated = own.filter(|row| row.state == "started" || has_child(row));
        let kept = updated.filter(|row| {
            actions
                .get(&*row.id)
                .is_none_or(|action| *action == InstanceAction::Update)
        });
        components.extend(kept.map(|row| component(&row.id, Some(&row.runtime_properties))));
    }
    components
}

/// Returns the nodes that a node depends on, directly or indirectly.
fn dependencies<'p>(node: &'p Node, nodes: &HashMap<&str, &'p Node>) -> Vec<&'p Node> {
    let mut seen = HashSet::new();
    let mut found = Vec::new();
    let mut unvisited = vec![node];
    while let Some(source) = unvisited.pop() {
        for relationship in &source.relationships {
            if let Some(target) = nodes
                .get(&*relationship.target_id)
                .filter(|target| seen.insert(&target.name))
            {
                found.push(*target);
                unvisited.push(target);
            }
        }
    }
    found
}
