//! Applies a namespace to the names in an imported file (docs/reference/language.md#namespaces).

use std::cell::Cell;

use conclave_yaml::{Kind, Node, SharedStr, SourcePosition};

use crate::primitive::is_primitive;
use crate::shape::{Element, Form};

/// Separator between a namespace and a name.
pub(crate) const DELIMITER: &str = "--";
/// Names with this prefix are the same in all namespaces.
pub(crate) const SHARED_PREFIX: &str = "cloudify.";

/// Returns the name with the namespace prefix.
pub(crate) fn prefixed(namespace: &str, name: &str) -> String {
    format!("{namespace}{DELIMITER}{name}")
}

/// Returns the string without its namespace prefixes.
pub(crate) fn unprefixed(text: &str) -> String {
    // Each line is handled separately, because the string may be an inline script.
    let line = |line: &str| line.rsplit_once(DELIMITER).map_or(line, |(_, rest)| rest).to_owned();
    text.split('\n').map(line).collect::<Vec<_>>().join("\n")
}

/// Adds a namespace prefix to names and references.
pub(crate) struct Renamer<'s> {
    namespace: &'s str,
    /// Whether `get_input: [name, key]` is renamed too. Cloudify does not rename it in `blueprint:` imports.
    rename_list_inputs: bool,
    /// Position of the first call whose argument cannot be renamed.
    error_position: Cell<Option<SourcePosition>>,
}

impl<'s> Renamer<'s> {
    pub(crate) fn new(namespace: &'s str, rename_list_inputs: bool) -> Self {
        Self {
            namespace,
            rename_list_inputs,
            error_position: Cell::new(None),
        }
    }

    /// Returns the position of the first call whose argument cannot be renamed, if there is one.
    pub(crate) fn error_position(&self) -> Option<SourcePosition> {
        self.error_position.get()
    }

    fn fail(&self, value: &Node) -> Node {
        if self.error_position.get().is_none() {
            self.error_position.set(Some(value.position));
        }
        value.clone()
    }

    /// Renames the key of a section entry.
    pub(crate) fn name(&self, key: &Node) -> Node {
        match key.as_shared_str() {
            Some(name) if !name.starts_with(SHARED_PREFIX) => {
                Node::string(prefixed(self.namespace, name), key.position)
            }
            _ => key.clone(),
        }
    }

    /// Renames the value of a section entry: its children, or the value itself if it is a string.
    pub(crate) fn entry(&self, element: &Element, node: &Node) -> Node {
        match (&element.form, &node.kind) {
            (Form::Struct(_) | Form::StringOrStruct(_), Kind::Map(_)) => self.fields(element, node, false),
            (Form::Leaf(_), Kind::Map(_)) | (_, Kind::Seq(_)) => node.clone(),
            _ => self.apply(element, node, false),
        }
    }

    fn apply(&self, element: &Element, node: &Node, functions_done: bool) -> Node {
        match (&element.form, &node.kind) {
            (Form::Leaf(_), Kind::Map(_)) if !functions_done => self.rename_calls(node),
            (Form::Leaf(_) | Form::StringOrStruct(_) | Form::StringOrMap(_), Kind::Str(text)) if element.namespaced => {
                self.text(text, node)
            }
            (Form::Map(entry), Kind::Map(entries)) => {
                let rename = |(key, value): &(Node, Node)| {
                    let key = if element.namespaced {
                        self.name(key)
                    } else {
                        key.clone()
                    };
                    (key, self.apply(entry, value, functions_done))
                };
                Node::map(entries.iter().map(rename).collect(), node.position)
            }
            (Form::List(item), Kind::Seq(items)) => Node::seq(
                items
                    .iter()
                    .map(|value| self.apply(item, value, functions_done))
                    .collect(),
                node.position,
            ),
            (Form::Struct(_), Kind::Map(_)) => self.fields(element, node, functions_done),
            // Calls anywhere in an operation are renamed, including those in lists.
            (Form::StringOrStruct(_), Kind::Map(_)) => self.fields(element, &self.rename_calls(node), true),
            _ => node.clone(),
        }
    }

    fn fields(&self, element: &Element, node: &Node, functions_done: bool) -> Node {
        let rename = |(key, value): &(Node, Node)| {
            let field = key.as_str().and_then(|name| element.field(name));
            let value = field.map_or_else(
                || value.clone(),
                |field| self.apply(field.element, value, functions_done),
            );
            (key.clone(), value)
        };
        Node::map(
            node.as_map().unwrap_or_default().iter().map(rename).collect(),
            node.position,
        )
    }

    fn text(&self, text: &SharedStr, node: &Node) -> Node {
        if is_primitive(text) || text.starts_with(SHARED_PREFIX) {
            return node.clone();
        }
        Node::string(prefixed(self.namespace, text), node.position)
    }

    /// Renames the inputs and nodes that function calls in this value refer to.
    fn rename_calls(&self, node: &Node) -> Node {
        match &node.kind {
            Kind::Seq(items) => Node::seq(
                items.iter().map(|item| self.rename_calls(item)).collect(),
                node.position,
            ),
            Kind::Map(entries) => {
                let rename = |(key, value): &(Node, Node)| {
                    let value = match key.as_str() {
                        Some("get_input") => self.input_argument(value),
                        Some("get_property" | "get_attribute") => self.node_argument(value),
                        _ => value.clone(),
                    };
                    (key.clone(), self.rename_calls(&value))
                };
                Node::map(entries.iter().map(rename).collect(), node.position)
            }
            _ => node.clone(),
        }
    }

    fn input_argument(&self, value: &Node) -> Node {
        match &value.kind {
            Kind::Map(_) => self.fail(value),
            Kind::Seq(items) if items.is_empty() => self.fail(value),
            Kind::Seq(items) if self.rename_list_inputs => {
                let is_name = items.first().is_some_and(|first| first.as_str().is_some());
                if is_name {
                    self.prefix_first_item(items, value)
                } else {
                    value.clone()
                }
            }
            Kind::Seq(_) => value.clone(),
            _ => Node::string(prefixed(self.namespace, &value.key_string()), value.position),
        }
    }

    fn node_argument(&self, value: &Node) -> Node {
        match &value.kind {
            Kind::Seq(items) if items.is_empty() => self.fail(value),
            Kind::Seq(items) if !matches!(items.first().and_then(Node::as_str), Some("SELF" | "SOURCE" | "TARGET")) => {
                self.prefix_first_item(items, value)
            }
            Kind::Seq(_) => value.clone(),
            _ => self.fail(value),
        }
    }

    fn prefix_first_item(&self, items: &[Node], value: &Node) -> Node {
        let mut items = items.to_vec();
        if let Some(first) = items.first_mut() {
            *first = Node::string(prefixed(self.namespace, &first.key_string()), first.position);
        }
        Node::seq(items, value.position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shape::section;

    fn renamed(name: &str, yaml: &str) -> serde_json::Value {
        let node = conclave_yaml::parse(yaml, &conclave_yaml::Limits::default()).unwrap();
        let Form::Map(entry) = section(name).unwrap().element.form else {
            panic!("{name} has no entries")
        };
        Renamer::new("ns", true).entry(entry, &node).to_json()
    }

    #[test]
    fn references_are_prefixed_and_values_are_not() {
        let template = "{type: t, properties: {a: b, c: {get_input: x}, \
                        d: [{get_property: [n, p]}, {get_property: [SELF, p]}]}, \
                        relationships: [{type: cloudify.relationships.connected_to, target: m}], \
                        interfaces: {i: {o: {implementation: p.f, executor: host_agent, \
                        inputs: {x: {concat: [{get_input: [y, k]}]}}}}}}";
        assert_eq!(
            renamed("node_templates", template),
            serde_json::json!({
                "type": "ns--t",
                "properties": {
                    "a": "b",
                    "c": {"get_input": "ns--x"},
                    "d": [{"get_property": ["ns--n", "p"]}, {"get_property": ["SELF", "p"]}],
                },
                "relationships": [{"type": "cloudify.relationships.connected_to", "target": "ns--m"}],
                "interfaces": {"i": {"o": {"implementation": "ns--p.f", "executor": "host_agent",
                    "inputs": {"x": {"concat": [{"get_input": ["ns--y", "k"]}]}}}}},
            })
        );
    }

    #[test]
    fn string_outputs_are_treated_as_references() {
        assert_eq!(
            renamed("outputs", "{value: plain, description: words}")["value"],
            "ns--plain"
        );
        assert_eq!(renamed("resource_tags", "plain"), "ns--plain");
        assert_eq!(
            renamed("labels", "{values: [{get_input: x}, a]}"),
            serde_json::json!({"values": [{"get_input": "x"}, "a"]})
        );
        assert_eq!(renamed("workflows", "p.f"), "ns--p.f");
        assert_eq!(
            renamed("inputs", "{type: integer, default: 1, description: d}"),
            serde_json::json!({"type": "integer", "default": 1, "description": "d"})
        );
    }

    #[test]
    fn all_prefixes_are_stripped_from_script_paths() {
        assert_eq!(unprefixed("a--b--scripts/x.sh"), "scripts/x.sh");
        assert_eq!(unprefixed("scripts/x.sh"), "scripts/x.sh");
    }
}
