//! Finds the components and shared resources in a plan, and what an update means for their deployments. This module
//! does no I/O.

use std::collections::{BTreeSet, HashMap, HashSet};

use conclave_blueprint::plan::Node;
use conclave_blueprint::{Plan, Value as PlanValue};
use conclave_model::{AffectedInstances, InstanceAction};
use conclave_store::DeploymentRows;
use conclave_workflow::{Composition, UpdateDiff};
use serde_json::{Value, json};

/// The settings that an operation's inputs, the runtime properties or the node's properties provide.
const SETTINGS: [&str; 4] = ["resource_config", "client", "secrets", "plugins"];

/// An instance of a component that exists after an update, and is or will be installed.
#[derive(Debug, Clone)]
pub struct PlannedComponent {
    pub node_id: String,
    pub instance_id: String,
    /// The new values of [`SETTINGS`], which may contain functions.
    pub settings: Value,
    /// The runtime properties, or null if the update installs the instance.
    pub runtime_properties: Value,
    /// Whether the instance is uninstalled before it is installed.
    pub is_reinstalled: bool,
    /// The ID of the child that the instance has before the update.
    pub former_child: Option<String>,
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

fn settings(node: &Node, kind: Composition, runtime_properties: &Value) -> Value {
    let (operation, _) = kind.defining_operation();
    let inputs = json!(node.operations.get(operation).map(|operation| &operation.inputs));
    let setting = |name: &str| {
        let property = node.properties.get(name).map(PlanValue::to_json).unwrap_or_default();
        let mut overrides = [&inputs[name], &runtime_properties[name]].into_iter();
        let found = overrides.find(|value| PlanValue::from(*value).is_truthy());
        found.cloned().unwrap_or(property)
    };
    SETTINGS.iter().map(|name| (*name, setting(name))).collect()
}

/// Returns the kept instances whose node now names another deployment. If a function computes the ID, the update
/// operation finds the difference and fails.
pub(super) fn replaced_instances(plan: &Plan, rows: &DeploymentRows, difference: &UpdateDiff) -> BTreeSet<String> {
    let nodes: HashMap<&str, &Node> = plan.nodes.iter().map(|node| (&*node.name, node)).collect();
    let is_replaced = |instance: &conclave_model::NodeInstance| {
        let node = nodes.get(&*instance.node_id)?;
        let settings = settings(node, composition(node)?, &instance.runtime_properties);
        let wanted = &settings["resource_config"]["deployment"];
        let wanted_id = wanted["id"].as_str().filter(|id| !id.is_empty())?;
        let current_id = instance.runtime_properties["deployment"]["id"].as_str()?;
        let has_suffix = PlanValue::from(&wanted["auto_inc_suffix"]).is_truthy();
        let base_id = current_id.rsplit_once('-').filter(|_| has_suffix).map(|(base, _)| base);
        Some(wanted_id != current_id && Some(wanted_id) != base_id)
    };
    let instances = rows.instances.iter();
    let changed = instances.filter(|instance| difference.changed.contains(&*instance.id));
    let replaced = changed.filter(|instance| is_replaced(instance) == Some(true));
    replaced.map(|instance| instance.id.to_string()).collect()
}

/// Returns the components of a plan. `affected` is the update's effect on the deployment's own instances, and `rows`
/// is `None` for a deployment that does not exist yet.
pub(super) fn planned_components(
    plan: &Plan,
    rows: Option<&DeploymentRows>,
    affected: &[AffectedInstances],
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
    let mut children = HashMap::new();
    for row in rows.iter().flat_map(|rows| &rows.instances) {
        let child = row.runtime_properties["deployment"]["id"].as_str();
        children.extend(child.map(|child| (&*row.id, child)));
    }
    let mut components = Vec::new();
    for node in plan
        .nodes
        .iter()
        .filter(|node| composition(node) == Some(Composition::Component))
    {
        let dependencies = dependencies(node, &nodes);
        let may_change = |other: &&Node| changed_nodes.contains(&*other.name) || composition(other).is_some();
        let old_node = rows.and_then(|rows| rows.nodes.iter().find(|row| *row.id == *node.name));
        let component = |id: &str, runtime_properties: &Value| {
            let settings = settings(node, Composition::Component, runtime_properties);
            let secrets = &settings["secrets"];
            let has_functions = conclave_blueprint::functions::contains_calls(&PlanValue::from(secrets));
            PlannedComponent {
                node_id: node.name.to_string(),
                instance_id: id.to_owned(),
                runtime_properties: runtime_properties.clone(),
                is_reinstalled: actions.get(id) == Some(&InstanceAction::Reinstall),
                former_child: children.get(id).map(|child| (*child).to_owned()),
                has_new_secrets: has_functions || old_node.is_some_and(|old| old.properties["secrets"] != *secrets),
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
            components.extend(group.instance_ids.iter().map(|id| component(id, &Value::Null)));
        }
        let instances = rows.iter().flat_map(|rows| &rows.instances);
        let started = instances.filter(|row| *row.node_id == *node.name && row.state == "started");
        let kept = started.filter(|row| {
            actions
                .get(&*row.id)
                .is_none_or(|action| *action == InstanceAction::Update)
        });
        components.extend(kept.map(|row| component(&row.id, &row.runtime_properties)));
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
