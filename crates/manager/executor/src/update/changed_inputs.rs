//! Finds the instances that read an input which an update changes. This module does no I/O.
//!
//! A comparison of two plans is not enough, because calls that are evaluated at run time are the same in both.

use std::collections::{BTreeSet, HashMap, HashSet};

use conclave_blueprint::functions::{FunctionName, call};
use conclave_blueprint::plan::{Node, Operations};
use conclave_blueprint::topology::Instance;
use conclave_blueprint::{Plan, Value as PlanValue};
use conclave_workflow::UpdateDiff;
use serde_json::Value;

use super::components::composition;

/// The inputs of a deployment before and after an update.
#[derive(Clone, Copy)]
pub(super) struct InputChange<'a> {
    pub(super) old: &'a Value,
    pub(super) new: &'a Value,
}

/// A part of a plan that can contain function calls.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Location<'p> {
    Input(&'p str),
    Property {
        node: &'p str,
        name: &'p str,
    },
    /// The operations of a node, or those of its relationship to `target`.
    Operations {
        node: &'p str,
        target: Option<&'p str>,
    },
}

impl<'p> Location<'p> {
    fn node(self) -> Option<&'p str> {
        match self {
            Self::Input(_) => None,
            Self::Property { node, .. } | Self::Operations { node, .. } => Some(node),
        }
    }

    /// Returns the property that the arguments of a call at this location name.
    fn referenced_property(self, arguments: &'p [PlanValue]) -> Option<Self> {
        let node = match (arguments.first()?.as_str()?, self) {
            ("SELF" | "SOURCE", _) => self.node()?,
            ("TARGET", Self::Operations { target, .. }) => target?,
            (node, _) => node,
        };
        let name = arguments.get(1)?.as_str()?;
        Some(Self::Property { node, name })
    }
}

/// The references between the parts of a plan.
struct References<'p> {
    change: InputChange<'p>,
    /// The locations that read each input or property.
    readers: HashMap<Location<'p>, Vec<Location<'p>>>,
    /// The locations whose value changes, and whose readers have not been visited.
    changed: Vec<Location<'p>>,
}

impl<'a> InputChange<'a> {
    /// Returns the instances that read a changed input. `declared` is the blueprint's plan, and `evaluated` is the new
    /// plan of the deployment.
    pub(super) fn affected_instances(
        self,
        declared: &'a Plan,
        evaluated: &'a Plan,
        instances: &[Instance],
        difference: &UpdateDiff,
    ) -> BTreeSet<String> {
        let mut affected = BTreeSet::new();
        if self.old == self.new {
            return affected;
        }
        let declared_readers = self.reading_nodes(declared);
        let runtime_readers = self.reading_nodes(evaluated);
        for instance in instances {
            let id = &*instance.id;
            let node = &*instance.node_id;
            let has_new_values = declared_readers.contains(node) && difference.changed.contains(id);
            if (has_new_values || runtime_readers.contains(node)) && !difference.removed.contains(id) {
                affected.insert(id.to_owned());
            }
        }
        affected
    }

    /// Returns the nodes with a call that leads to a changed input. Components and shared resources are left out,
    /// because every update compares their values.
    fn reading_nodes(self, plan: &'a Plan) -> HashSet<&'a str> {
        let mut references = References {
            change: self,
            readers: HashMap::new(),
            changed: Vec::new(),
        };
        for (name, value) in plan.inputs.iter() {
            references.add_value(Location::Input(name), value);
        }
        for node in &plan.nodes {
            references.add_node(node);
        }
        let mut nodes = HashSet::new();
        while let Some(location) = references.changed.pop() {
            nodes.extend(location.node());
            let readers = references.readers.remove(&location);
            references.changed.extend(readers.unwrap_or_default());
        }
        for node in plan.nodes.iter().filter(|node| composition(node).is_some()) {
            nodes.remove(&*node.name);
        }
        nodes
    }

    /// Returns whether `get_input` with these arguments has a new result. The comparison ends at an argument that a
    /// function computes. An input that only the new blueprint declares has not changed.
    fn changes_path(self, path: &[PlanValue]) -> bool {
        let input = path.first().and_then(PlanValue::as_str);
        if input.is_some_and(|name| self.old.get(name).is_none()) {
            return false;
        }
        let mut old = self.old;
        let mut new = self.new;
        for key in path {
            match (child(old, key), child(new, key)) {
                (Some(old_child), Some(new_child)) => {
                    old = old_child;
                    new = new_child;
                }
                _ => break,
            }
        }
        old != new
    }
}

fn child<'v>(value: &'v Value, key: &PlanValue) -> Option<&'v Value> {
    match key.as_str() {
        Some(name) => value.get(name),
        None => value.get(usize::try_from(key.as_i64()?).ok()?),
    }
}

impl<'p> References<'p> {
    fn add_node(&mut self, declaration: &'p Node) {
        let node = &*declaration.name;
        for (name, value) in declaration.properties.iter() {
            self.add_value(Location::Property { node, name }, value);
        }
        self.add_operations(Location::Operations { node, target: None }, &declaration.operations);
        for relationship in &declaration.relationships {
            let target = Some(&*relationship.target_id);
            let location = Location::Operations { node, target };
            self.add_operations(location, &relationship.source_operations);
            self.add_operations(location, &relationship.target_operations);
            for value in relationship.properties.values() {
                self.add_value(location, value);
            }
        }
    }

    fn add_operations(&mut self, location: Location<'p>, operations: &'p Operations) {
        for (_, operation) in operations.iter() {
            for value in operation.inputs.values() {
                self.add_value(location, value);
            }
        }
    }

    fn add_value(&mut self, location: Location<'p>, value: &'p PlanValue) {
        if let Some(found) = call(value) {
            let single = std::slice::from_ref(found.argument);
            self.add_call(location, found.name, found.argument.as_list().unwrap_or(single));
        }
        match value {
            PlanValue::List(items) => items.iter().for_each(|item| self.add_value(location, item)),
            PlanValue::Map(entries) => entries.values().for_each(|entry| self.add_value(location, entry)),
            _ => {}
        }
    }

    fn add_call(&mut self, location: Location<'p>, function: FunctionName, arguments: &'p [PlanValue]) {
        let source = match function {
            FunctionName::GetInput if self.change.changes_path(arguments) => {
                self.changed.push(location);
                return;
            }
            FunctionName::GetInput => arguments.first().and_then(PlanValue::as_str).map(Location::Input),
            FunctionName::GetProperty => location.referenced_property(arguments),
            _ => None,
        };
        if let Some(source) = source {
            self.readers.entry(source).or_default().push(location);
        }
    }
}
