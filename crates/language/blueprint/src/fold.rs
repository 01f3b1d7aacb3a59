//! Plans as they are stored. Nine tenths of a plan say that operations do nothing: *folded*, these stand under one key, which is all of their
//! names with U+001F between them. Operations that do something keep their keys, so who looks for one need not unfold.
//!
//! A template with the same operations and interfaces as the last one of its type says only that: its interfaces are `{"\u001f": null}`.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use crate::plan::{Node, Operations};
use crate::{Map, Plan, Text, Value};

const SEPARATOR: &str = "\u{1f}";
/// Smaller plans are stored as they are: it costs little, and managers of format 1 read them while a cluster is upgraded.
const TEMPLATES_MIN: usize = 100;

impl Plan {
    /// As the JSON that managers store; [`Plan::from_json`] reads it.
    pub fn to_stored(&self) -> serde_json::Value {
        if self.nodes.len() < TEMPLATES_MIN {
            return self.to_json();
        }
        let (mut nodes, mut last) = (self.folded_nodes(), FxHashMap::default());
        let ditto = Map::from_iter([(SEPARATOR, Value::Null)]);
        for node in &mut nodes {
            let before = last.insert(Arc::clone(&node.type_name), node.operations.clone());
            // Folding has shared both, or neither.
            if before.is_some_and(|before| before.is_same(&node.operations)) {
                (node.operations, node.interfaces) = (Operations::default(), ditto.clone());
            }
        }
        Self { nodes, ..self.clone() }.to_json()
    }

    /// Its node templates, with their operations and interfaces folded.
    pub fn folded_nodes(&self) -> Vec<Node> {
        let mut nodes = self.nodes.clone();
        let operations = |all: &Operations| fold(all.iter(), |operation| operation.is_no_op());
        let is_empty = |operation: &Value| operation.get("implementation").and_then(Value::as_str) == Some("");
        convert(&mut nodes, operations, |interface| fold(interface.iter(), is_empty));
        nodes
    }

    /// Undoes [`Plan::to_stored`]; what is not folded stays as it is.
    pub(crate) fn unfold(&mut self) {
        let mut last: FxHashMap<Text, (Operations, Map)> = FxHashMap::default();
        for node in &mut self.nodes {
            let before = last.entry(Arc::clone(&node.type_name)).or_default();
            if node.interfaces.get(SEPARATOR).is_some_and(Value::is_null) {
                (node.operations, node.interfaces) = before.clone();
            } else {
                *before = (node.operations.clone(), node.interfaces.clone());
            }
        }
        convert(
            &mut self.nodes,
            |all| unfold(all.iter()),
            |interface| unfold(interface.iter()),
        );
    }
}

/// Puts the first entry that is empty and all that equal it under one key.
fn fold<'a, V: Clone + PartialEq + 'a, M: FromIterator<(Text, V)>>(
    entries: impl Iterator<Item = (&'a Text, &'a V)>,
    is_empty: impl Fn(&V) -> bool,
) -> M {
    let (mut kept, mut names, mut empty) = (Vec::new(), Vec::new(), None);
    for (name, value) in entries {
        if is_empty(value) && *empty.get_or_insert(value) == value {
            names.push(&**name);
        } else {
            kept.push((Arc::clone(name), value.clone()));
        }
    }
    kept.extend(empty.map(|value| (names.join(SEPARATOR).into(), value.clone())));
    kept.into_iter().collect()
}

fn unfold<'a, V: Clone + 'a, M: FromIterator<(Text, V)>>(entries: impl Iterator<Item = (&'a Text, &'a V)>) -> M {
    let each = entries.flat_map(|(names, value)| names.split(SEPARATOR).map(|name| (name.into(), value.clone())));
    each.collect()
}

/// Converts all operations and interfaces.
fn convert(nodes: &mut [Node], operations: impl Fn(&Operations) -> Operations, interface: impl Fn(&Map) -> Map) {
    let one = |value: &Value| {
        value
            .as_map()
            .map_or_else(|| value.clone(), |map| interface(map).into())
    };
    let mut last: FxHashMap<(Text, bool), [(Operations, Map); 2]> = FxHashMap::default();
    // Most templates are like the one of their type before them: they share what was made of it.
    let mut both = |type_name: &Text, is_target: bool, own: &mut Operations, interfaces: &mut Map| {
        let [before, after] = last.entry((Arc::clone(type_name), is_target)).or_default();
        if !((before.0.is_same(own) || before.0 == *own) && before.1 == *interfaces) {
            let converted = interfaces.iter().map(|(name, value)| (Arc::clone(name), one(value)));
            *after = (operations(own), converted.collect());
            *before = (own.clone(), interfaces.clone());
        }
        (*own, *interfaces) = after.clone();
    };
    for node in nodes {
        both(&node.type_name, false, &mut node.operations, &mut node.interfaces);
        for to in &mut node.relationships {
            both(
                &to.type_name,
                false,
                &mut to.source_operations,
                &mut to.source_interfaces,
            );
            both(
                &to.type_name,
                true,
                &mut to.target_operations,
                &mut to.target_interfaces,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FolderResolver, parse};

    fn plan(templates: usize) -> Plan {
        let mut text = String::from(
            "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml]\n\
             node_templates:\n  host: {type: cloudify.nodes.Compute}\n",
        );
        for number in 1..templates {
            let script = format!("{{implementation: script.run, inputs: {{n: {}}}}}", number / 3);
            text += &format!(
                "  n{number}:\n    type: cloudify.nodes.Root\n    interfaces: {{own: {{go: {script}}}}}\n    \
                 relationships: [{{type: cloudify.relationships.contained_in, target: host}}]\n"
            );
        }
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("blueprint.yaml"), text).unwrap();
        parse("blueprint.yaml", &FolderResolver::new(folder.path())).unwrap()
    }

    #[test]
    fn a_large_plan_is_stored_in_less_and_comes_back_whole() {
        let plan = plan(TEMPLATES_MIN);
        let stored = plan.to_stored();
        assert!(stored.to_string().len() * 3 < plan.to_json().to_string().len());
        assert_eq!(stored["nodes"][6]["operations"]["own.go"]["inputs"]["n"], 2);
        assert_eq!(Plan::from_json(&stored).unwrap().to_json(), plan.to_json());
    }

    #[test]
    fn a_small_plan_is_stored_as_format_1_did() {
        let plan = plan(3);
        assert_eq!(plan.to_stored(), plan.to_json());
    }
}
