//! The values that an instance was installed with, where an update has since changed them.
//!
//! Many plugins find the resource to delete by its properties, as with a firewall rule. The uninstall in a reinstall
//! must therefore see the values that created the resource, or it would leave that resource behind.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::graph::{Graph, OperationTask, TaskKind};
use crate::lifecycle::{LIFECYCLE, MONITORING, RELATIONSHIP, VALIDATION};
use crate::topology::Topology;

/// The system property of an instance that holds its [`InstalledValues`]. The store knows this name.
const SYSTEM_PROPERTY: &str = "installed_values";
/// The input that names an operation's script. An operation always runs the current implementation.
const SCRIPT_INPUT: &str = "script_path";
const UNINSTALL_OPERATIONS: [(&str, &str); 6] = [
    (VALIDATION, "delete"),
    (MONITORING, "stop"),
    (LIFECYCLE, "prestop"),
    (LIFECYCLE, "stop"),
    (LIFECYCLE, "delete"),
    (LIFECYCLE, "postdelete"),
];

type Values = Map<String, Value>;

/// Previous values, by name. Values that have not changed are absent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InstalledValues {
    /// Properties, by node.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub properties: BTreeMap<String, Values>,
    /// Inputs of the deployment that functions read at run time.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub inputs: Values,
    /// Inputs of the operations of an uninstall, by [`operation_key`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    operations: BTreeMap<String, Values>,
}

/// A deployment before or after the start of an update.
#[derive(Debug, Clone, Copy)]
pub struct DeploymentVersion<'v> {
    pub topology: &'v Topology,
    pub inputs: &'v Value,
}

impl InstalledValues {
    /// Returns the values of an instance that an update replaces, with those that earlier updates have replaced.
    pub fn replaced_by_update(old: DeploymentVersion<'_>, new: DeploymentVersion<'_>, instance: &str) -> Self {
        let mut values = Self::default();
        let (Some(old_node), Some(new_node)) = (old.topology.node(instance), new.topology.node(instance)) else {
            return values;
        };
        // The runtime properties of a component or shared resource name its deployment.
        if !old.topology.is_installed(instance) || old.topology.is_composition(instance) {
            return values;
        }
        let properties = replaced(&old_node.properties, &new_node.properties);
        values.properties.insert(old_node.id.clone(), properties);
        let new_calls = uninstall_calls(new.topology, instance);
        let mut reads_inputs = can_read_input(&old_node.properties);
        for (key, old_call) in uninstall_calls(old.topology, instance) {
            reads_inputs |= can_read_input(&old_call.inputs);
            let Some(new_call) = new_calls.get(&key).filter(|call| call.function == old_call.function) else {
                continue;
            };
            let mut inputs = replaced(&old_call.inputs, &new_call.inputs);
            inputs.retain(|name, _| name != SCRIPT_INPUT && new_call.inputs.get(name).is_some());
            values.operations.insert(key, inputs);
        }
        if reads_inputs {
            values.inputs = replaced(old.inputs, new.inputs);
        }
        values.override_with(Self::stored(old.topology, instance));
        values.properties.retain(|_, properties| !properties.is_empty());
        values.operations.retain(|_, inputs| !inputs.is_empty());
        values
    }

    pub fn is_empty(&self) -> bool {
        self.properties.is_empty() && self.inputs.is_empty() && self.operations.is_empty()
    }

    /// Returns the previous inputs of an operation.
    pub fn inputs_of(&self, call: &OperationTask) -> Option<&Values> {
        self.operations.get(&operation_key(call))
    }

    fn stored(topology: &Topology, instance: &str) -> Self {
        Self::deserialize(&topology.check_results(instance)[SYSTEM_PROPERTY]).unwrap_or_default()
    }

    fn override_with(&mut self, other: Self) {
        self.inputs.extend(other.inputs);
        for (node, properties) in other.properties {
            self.properties.entry(node).or_default().extend(properties);
        }
        for (key, inputs) in other.operations {
            self.operations.entry(key).or_default().extend(inputs);
        }
    }
}

impl Graph {
    /// Gives the operations of an uninstall the values that their instances were installed with. `is_outdated` returns
    /// false for an instance that has applied the current values.
    pub(crate) fn with_installed_values(mut self, topology: &Topology, is_outdated: impl Fn(&str) -> bool) -> Self {
        for task in &mut self.tasks {
            let TaskKind::Operation(call) = &mut task.kind else {
                continue;
            };
            let instances = match &call.relationship {
                Some(ends) => vec![&ends.target, &ends.source],
                None => vec![&call.instance],
            };
            let mut values = InstalledValues::default();
            for instance in instances.into_iter().filter(|instance| is_outdated(instance)) {
                values.override_with(InstalledValues::stored(topology, instance));
            }
            let own_key = operation_key(call);
            values.operations.retain(|key, _| *key == own_key);
            call.installed_values = (!values.is_empty()).then(|| Box::new(values));
        }
        self
    }
}

/// Returns the name of an operation. For an operation of a relationship, it also names the side and the target.
fn operation_key(call: &OperationTask) -> String {
    match &call.relationship {
        None => call.operation.clone(),
        Some(ends) if ends.is_target => format!("{} on {}", call.operation, ends.target),
        Some(ends) => format!("{} from {}", call.operation, ends.target),
    }
}

/// Returns the operations that the uninstall of an instance runs, by [`operation_key`].
fn uninstall_calls(topology: &Topology, instance: &str) -> BTreeMap<String, OperationTask> {
    let mut calls = Vec::new();
    for (interface, name) in UNINSTALL_OPERATIONS {
        calls.extend(topology.operation(instance, &format!("{interface}.{name}")));
    }
    let unlink = format!("{RELATIONSHIP}.unlink");
    for related in topology.relationships(instance) {
        calls.extend(topology.relationship_operations(instance, &related, &unlink));
    }
    let mut by_key = BTreeMap::<String, Vec<OperationTask>>::new();
    for call in calls {
        by_key.entry(operation_key(&call)).or_default().push(call);
    }
    // A task does not record which of several relationships to the same target it belongs to.
    by_key.retain(|_, calls| calls.len() == 1);
    by_key
        .into_iter()
        .map(|(key, mut calls)| (key, calls.remove(0)))
        .collect()
}

/// Returns the entries of the old object that the new one changes or lacks.
fn replaced(old: &Value, new: &Value) -> Values {
    let entries = old.as_object().into_iter().flatten();
    let changed = entries.filter(|(name, value)| new.get(name) != Some(value));
    changed.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns whether a value has a call that the plan has left for run time, and that can lead to an input.
fn can_read_input(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(can_read_input),
        Value::Object(entries) => {
            entries.contains_key("get_input")
                || entries.contains_key("get_property")
                || entries.values().any(can_read_input)
        }
        _ => false,
    }
}
