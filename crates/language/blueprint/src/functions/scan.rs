//! Traverses the parts of a plan that are scanned for function calls
//! (docs/reference/language.md#where-functions-are-evaluated).

use rustc_hash::{FxHashMap as HashMap, FxHashSet as HashSet};

use super::call::{Call, call, is_call};
use super::engine::{MAX_DEPTH, Scope};
use super::plan_evaluator::PlanContext;
use super::value_path::ValuePath;
use crate::plan::{Node, Operations, Plan, Relationship};
use crate::{Map, Text, Value};

/// A cache of which shared mappings and operations contain nothing to evaluate.
///
/// It is keyed by memory address, so it must not outlive the plan from which it was filled.
#[derive(Debug, Default)]
pub(crate) struct CallFreeCache {
    mappings: HashMap<usize, bool>,
    operations: HashSet<usize>,
}

impl CallFreeCache {
    /// Returns true if no operation has an input that contains a call or exceeds the depth limit.
    pub(crate) fn operations(&mut self, operations: &Operations) -> bool {
        if operations.is_empty() || self.operations.contains(&operations.address()) {
            return true;
        }
        let call_free = operations.iter().all(|(_, operation)| self.mapping(&operation.inputs));
        if call_free {
            self.operations.insert(operations.address());
        }
        call_free
    }

    /// Returns true if no value of the mapping contains a call or exceeds the depth limit.
    pub(crate) fn mapping(&mut self, map: &Map) -> bool {
        if map.is_empty() {
            return true;
        }
        *self
            .mappings
            .entry(map.address())
            .or_insert_with(|| map.values().all(|value| is_call_free(value, MAX_DEPTH)))
    }
}

fn is_call_free(value: &Value, levels: usize) -> bool {
    if levels == 0 {
        return false;
    }
    match value {
        Value::List(items) => items.iter().all(|item| is_call_free(item, levels - 1)),
        Value::Map(map) => !is_call(value) && map.values().all(|value| is_call_free(value, levels - 1)),
        _ => true,
    }
}

/// A mapping in a plan whose values may contain calls.
pub(crate) struct ScanTarget<'a> {
    pub(crate) scope: Scope,
    pub(crate) context: PlanContext,
    /// The relationship, if the context is a relationship.
    pub(crate) relationship: Option<&'a Relationship>,
    pub(crate) location: ValuePath<'a>,
    pub(crate) values: &'a Map,
}

/// Visits every scan target in order. Skips operations whose inputs contain no calls.
pub(crate) fn for_each_scan_target(plan: &Plan, visit: &mut dyn FnMut(&ScanTarget<'_>)) {
    let mut call_free = CallFreeCache::default();
    let names: HashMap<&str, usize> = plan
        .nodes
        .iter()
        .enumerate()
        .map(|(index, node)| (&*node.name, index))
        .collect();
    for (index, node) in plan.nodes.iter().enumerate() {
        for_each_node_scan_target(node, index, &names, &mut call_free, visit);
    }
    let mut section = |scope: Scope, path: &[&str], values: &Map| {
        visit(&ScanTarget {
            scope,
            context: PlanContext::Global,
            relationship: None,
            location: ValuePath::Root(path),
            values,
        });
    };
    let inner = |entry: &Value, key: &str| entry.get(key).and_then(Value::as_map).cloned().unwrap_or_default();
    for (name, output) in maps(&plan.outputs) {
        section(Scope::Outputs, &["outputs", name], output);
    }
    for (name, policy) in plan.policies.iter() {
        section(
            Scope::Section("policies"),
            &["policies", name, "properties"],
            &inner(policy, "properties"),
        );
    }
    for (name, group) in plan.scaling_groups.iter() {
        let scope = Scope::Section("scaling_groups");
        section(
            scope,
            &["scaling_groups", name, "properties"],
            &inner(group, "properties"),
        );
    }
    for (name, capability) in maps(&plan.capabilities) {
        section(Scope::Section("capabilities"), &["capabilities", name], capability);
    }
    for (name, label) in maps(&plan.labels) {
        section(Scope::Section("labels"), &["labels", name], label);
    }
    section(
        Scope::Section("deployment_settings"),
        &["deployment_settings"],
        &plan.deployment_settings,
    );
}

fn maps(section: &Map) -> impl Iterator<Item = (&Text, &Map)> {
    section.iter().filter_map(|(name, entry)| Some((name, entry.as_map()?)))
}

fn for_each_node_scan_target(
    node: &Node,
    index: usize,
    names: &HashMap<&str, usize>,
    call_free: &mut CallFreeCache,
    visit: &mut dyn FnMut(&ScanTarget<'_>),
) {
    let node_context = PlanContext::Node {
        node: index,
        operation: false,
    };
    let mut visit_target = |context, relationship: Option<&Relationship>, path: &[&str], values: &Map| {
        let scope = if relationship.is_some() {
            Scope::Relationship
        } else {
            Scope::Node
        };
        visit(&ScanTarget {
            scope,
            context,
            relationship,
            location: ValuePath::Root(path),
            values,
        });
    };
    visit_target(
        node_context,
        None,
        &["nodes", &node.name, "properties"],
        &node.properties,
    );
    visit_target(
        node_context,
        None,
        &["nodes", &node.name, "capabilities", "scalable"],
        node.scalable(),
    );
    let node_context = PlanContext::Node {
        node: index,
        operation: true,
    };
    for (name, inputs) in inputs_with_calls(&node.operations, call_free) {
        visit_target(
            node_context,
            None,
            &["nodes", &node.name, "operations", name, "inputs"],
            inputs,
        );
    }
    for relationship in &node.relationships {
        let target = names.get(&*relationship.target_id).copied();
        let relationship_context = PlanContext::Relationship { source: index, target };
        for operations in [&relationship.source_operations, &relationship.target_operations] {
            for (name, inputs) in inputs_with_calls(operations, call_free) {
                let path = ["nodes", &node.name, &relationship.type_name, name, "inputs"];
                visit_target(relationship_context, Some(relationship), &path, inputs);
            }
        }
    }
}

/// Returns the inputs of the operations that contain something to evaluate.
fn inputs_with_calls<'p>(operations: &'p Operations, call_free: &mut CallFreeCache) -> Vec<(&'p Text, &'p Map)> {
    if call_free.operations(operations) {
        return Vec::new();
    }
    let inputs = operations.iter().map(|(name, operation)| (name, &operation.inputs));
    inputs.filter(|(_, inputs)| !call_free.mapping(inputs)).collect()
}

/// Visits every call in the values of a mapping, outer calls first.
pub(crate) fn for_each_call(
    map: &Map,
    location: &ValuePath<'_>,
    visit: &mut dyn FnMut(&Value, &Call<'_>, &ValuePath<'_>),
) {
    for (key, value) in map.iter() {
        for_each_call_in_value(value, &ValuePath::Key(location, key), visit);
    }
}

fn for_each_call_in_value(
    value: &Value,
    location: &ValuePath<'_>,
    visit: &mut dyn FnMut(&Value, &Call<'_>, &ValuePath<'_>),
) {
    match value {
        Value::Map(map) => {
            if let Some(call) = call(value) {
                visit(value, &call, location);
            }
            for_each_call(map, location, visit);
        }
        Value::List(items) => {
            for (index, item) in items.iter().enumerate() {
                for_each_call_in_value(item, &ValuePath::Item(location, index), visit);
            }
        }
        _ => {}
    }
}
