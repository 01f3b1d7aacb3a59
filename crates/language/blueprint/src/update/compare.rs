//! Computes the differences between two plans.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustc_hash::FxHashMap as HashMap;

use super::Deployed;
use super::effect::{is_same_operation, is_same_plugin, is_same_property};
use super::step::{Action, EntityIdSegment, EntityType, Step};
use crate::plan::{Node, Operations, Plugin, Relationship};
use crate::{Map, Plan, Text, Value};

const CONTAINED_IN: &str = "cloudify.relationships.contained_in";

fn entity_path(parts: &[&str]) -> Vec<EntityIdSegment> {
    parts.iter().map(|part| EntityIdSegment::Name((*part).into())).collect()
}

/// Returns all differences in the order of the new plan. Within each collection, removals come last.
pub(super) fn steps(deployed: &Deployed<'_>, plan: &Plan) -> Vec<Step> {
    let mut steps = Vec::new();
    if plan.description != *deployed.description {
        steps.push(Step::new(
            Action::Modify,
            EntityType::Description,
            entity_path(&["description"]),
        ));
    }
    let old: HashMap<&str, &Node> = deployed.nodes.iter().map(|node| (&*node.name, node)).collect();
    let new: HashMap<&str, &Node> = plan.nodes.iter().map(|node| (&*node.name, node)).collect();
    compare_plugins(&plan.nodes, &old, &mut steps);
    compare_nodes(deployed, plan, &old, &new, &mut steps);
    for (action, name) in compare_maps(&plan.outputs, deployed.outputs, |new, old| new == old) {
        steps.push(Step::new(action, EntityType::Output, entity_path(&["outputs", &name])));
    }
    for (action, name) in compare_maps(&plan.workflows, deployed.workflows, |new, old| new == old) {
        steps.push(Step::new(
            action,
            EntityType::Workflow,
            entity_path(&["workflows", &name]),
        ));
    }
    for (action, name) in compare_maps(&plan.groups, deployed.groups, is_same_group) {
        let step = Step::new(action, EntityType::Group, entity_path(&["groups", &name]));
        // Each instance records the scaling groups that it belongs to.
        let [new, old] = [&plan.scaling_groups, deployed.scaling_groups].map(|groups| groups.get(&name).map(members));
        steps.push(if new == old { step } else { step.unsupported() });
    }
    steps
}

/// Returns the members of a group, in a form that ignores their order.
fn members(group: &Value) -> BTreeSet<&str> {
    let members = group.get("members").and_then(Value::as_list).unwrap_or_default();
    members.iter().filter_map(Value::as_str).collect()
}

fn compare_maps(new: &Map, old: &Map, is_same: impl Fn(&Value, &Value) -> bool) -> Vec<(Action, Text)> {
    if new.ptr_eq(old) {
        return Vec::new();
    }
    let mut changes = Vec::new();
    for (name, value) in new.iter() {
        match old.get(name) {
            None => changes.push((Action::Add, name.clone())),
            Some(before) if !is_same(value, before) => changes.push((Action::Modify, name.clone())),
            Some(_) => {}
        }
    }
    let removed = old.keys().filter(|name| !new.contains_key(*name));
    changes.extend(removed.map(|name| (Action::Remove, name.clone())));
    changes
}

fn compare_properties(new: &Map, old: &Map) -> Vec<(Action, Text)> {
    let mut changes = compare_maps(new, old, |new, old| new == old);
    changes.retain(|(_, name)| !is_same_property(name, new, old));
    changes
}

fn is_same_group(new: &Value, old: &Value) -> bool {
    let rest = |group: &Value| {
        let mut rest = group.as_map().cloned()?;
        rest.remove("members");
        Some(rest)
    };
    members(new) == members(old) && rest(new) == rest(old)
}

/// Adds steps for plugins that are new or changed on existing nodes. New nodes include their plugins, and plugins that
/// are no longer needed are not removed.
fn compare_plugins(nodes: &[Node], old: &HashMap<&str, &Node>, steps: &mut Vec<Step>) {
    let mut compare = |section: &str, node: &Node, new: &[Plugin], before: &[Plugin]| {
        for plugin in new {
            let before = before
                .iter()
                .find(|other| other.name() == plugin.name() && other.executor() == plugin.executor());
            let action = match before {
                Some(before) if is_same_plugin(plugin, before) => continue,
                Some(_) => Action::Modify,
                None => Action::Add,
            };
            steps.push(Step::new(
                action,
                EntityType::Plugin,
                entity_path(&[section, &node.name, plugin.name()]),
            ));
        }
    };
    let existing = || nodes.iter().filter_map(|node| Some((node, *old.get(&*node.name)?)));
    for (node, before) in existing() {
        let list = |node: &Node| node.plugins_to_install.clone().unwrap_or_default();
        compare("plugins_to_install", node, &list(node), &list(before));
    }
    for (node, before) in existing() {
        if !Arc::ptr_eq(&node.plugins, &before.plugins) {
            compare("plugins", node, &node.plugins, &before.plugins);
        }
    }
}

fn compare_nodes(
    deployed: &Deployed<'_>,
    plan: &Plan,
    old: &HashMap<&str, &Node>,
    new: &HashMap<&str, &Node>,
    steps: &mut Vec<Step>,
) {
    for node in &plan.nodes {
        let Some(before) = old.get(&*node.name) else {
            steps.push(Step::new(
                Action::Add,
                EntityType::Node,
                entity_path(&["nodes", &node.name]),
            ));
            continue;
        };
        // A node with a different type or container is effectively a different node.
        if node.type_name != before.type_name || container(node) != container(before) {
            steps.push(Step::new(Action::Modify, EntityType::Node, entity_path(&["nodes", &node.name])).unsupported());
            continue;
        }
        compare_operations(
            &node.operations,
            &before.operations,
            &entity_path(&["nodes", &node.name, "operations"]),
            &plan.data_types,
            steps,
        );
        compare_relationships(node, before, &plan.data_types, steps);
        for (action, name) in compare_properties(&node.properties, &before.properties) {
            let id = entity_path(&["nodes", &node.name, "properties", &name]);
            steps.push(Step::new(action, EntityType::Property, id));
        }
    }
    for node in deployed.nodes.iter().filter(|node| !new.contains_key(&*node.name)) {
        steps.push(Step::new(
            Action::Remove,
            EntityType::Node,
            entity_path(&["nodes", &node.name]),
        ));
    }
}

fn container(node: &Node) -> Option<&Text> {
    let containment = node
        .relationships
        .iter()
        .find(|relationship| relationship.is_a(CONTAINED_IN));
    containment.map(|relationship| &relationship.target_id)
}

fn compare_operations(
    new: &Operations,
    old: &Operations,
    base: &[EntityIdSegment],
    data_types: &Map,
    steps: &mut Vec<Step>,
) {
    if new.ptr_eq(old) {
        return;
    }
    let mut add = |action: Action, name: &Text| {
        if is_same_operation(name, new, old, data_types) {
            return;
        }
        let mut id = base.to_vec();
        id.push(EntityIdSegment::Name(name.clone()));
        steps.push(Step::new(action, EntityType::Operation, id));
    };
    for (name, operation) in new.iter() {
        match old.get(name) {
            None => add(Action::Add, name),
            Some(before) if !Arc::ptr_eq(before, operation) && before != operation => add(Action::Modify, name),
            Some(_) => {}
        }
    }
    for (name, _) in old.iter().filter(|(name, _)| new.get(name).is_none()) {
        add(Action::Remove, name);
    }
}

/// Returns the relationship indexes by type and target. Relationships with the same key are matched in order.
fn positions(node: &Node) -> HashMap<(&Text, &Text), Vec<usize>> {
    let mut positions: HashMap<_, Vec<usize>> = HashMap::default();
    for (index, relationship) in node.relationships.iter().enumerate() {
        positions.entry(key(relationship)).or_default().push(index);
    }
    positions
}

fn key(relationship: &Relationship) -> (&Text, &Text) {
    (&relationship.type_name, &relationship.target_id)
}

fn compare_relationships(node: &Node, before: &Node, data_types: &Map, steps: &mut Vec<Step>) {
    let relationship_path = |indexes: &[usize]| {
        let mut id = entity_path(&["nodes", &node.name, "relationships"]);
        id.extend(indexes.iter().copied().map(EntityIdSegment::Index));
        id
    };
    let old = positions(before);
    let new = positions(node);
    let mut seen: HashMap<_, usize> = HashMap::default();
    for (index, relationship) in node.relationships.iter().enumerate() {
        let count = seen.entry(key(relationship)).or_insert(0);
        let matching = old
            .get(&key(relationship))
            .and_then(|positions| positions.get(*count))
            .copied();
        *count += 1;
        let Some(old_index) = matching else {
            steps.push(Step::new(
                Action::Add,
                EntityType::Relationship,
                relationship_path(&[index]),
            ));
            continue;
        };
        if old_index != index {
            steps.push(Step::new(
                Action::Modify,
                EntityType::Relationship,
                relationship_path(&[old_index, index]),
            ));
        }
        let before = &before.relationships[old_index];
        for (section, new, old) in [
            (
                "source_operations",
                &relationship.source_operations,
                &before.source_operations,
            ),
            (
                "target_operations",
                &relationship.target_operations,
                &before.target_operations,
            ),
        ] {
            let mut base = relationship_path(&[index]);
            base.push(EntityIdSegment::Name(section.into()));
            compare_operations(new, old, &base, data_types, steps);
        }
        for (action, name) in compare_properties(&relationship.properties, &before.properties) {
            let mut id = relationship_path(&[index]);
            id.extend(entity_path(&["properties", &name]));
            steps.push(Step::new(action, EntityType::Property, id).unsupported());
        }
    }
    let mut seen: HashMap<_, usize> = HashMap::default();
    for (index, relationship) in before.relationships.iter().enumerate() {
        let count = seen.entry(key(relationship)).or_insert(0);
        let still_exists = new
            .get(&key(relationship))
            .is_some_and(|positions| positions.len() > *count);
        *count += 1;
        if !still_exists {
            steps.push(Step::new(
                Action::Remove,
                EntityType::Relationship,
                relationship_path(&[index]),
            ));
        }
    }
}
