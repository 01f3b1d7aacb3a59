//! Traverses the types and templates of a document that has not been validated.

use conclave_yaml::Node;

use crate::document::Document;

/// Maximum number of ancestors that are followed. The document may contain a cycle.
const MAX_ANCESTORS: usize = 100;

/// The definitions of a type and of its ancestors, from the type to the root.
pub(super) struct Ancestry<'d> {
    definitions: Vec<&'d Node>,
    /// Whether the root was reached. It is not if an ancestor comes from a missing plugin.
    pub(super) is_complete: bool,
}

impl<'d> Ancestry<'d> {
    pub(super) fn new(document: &'d Document, section: &str, type_name: Option<&Node>) -> Self {
        let mut definitions = Vec::new();
        let mut next = type_name.and_then(Node::as_str);
        while let Some(name) = next {
            let entry = document.entries(section).and_then(|types| types.get(name));
            let Some(entry) = entry.filter(|_| definitions.len() < MAX_ANCESTORS) else {
                break;
            };
            definitions.push(&entry.value);
            next = entry.value.get("derived_from").and_then(Node::as_str);
        }
        Self {
            definitions,
            is_complete: next.is_none(),
        }
    }

    /// Returns the value at a path of keys in the nearest type that has one.
    pub(super) fn find(&self, path: &[&str]) -> Option<&'d Node> {
        self.definitions.iter().find_map(|definition| at_path(definition, path))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ElementKind {
    Node,
    Relationship,
}

impl ElementKind {
    pub(super) fn type_section(self) -> &'static str {
        match self {
            Self::Node => "node_types",
            Self::Relationship => "relationships",
        }
    }

    pub(super) fn interface_keys(self) -> &'static [&'static str] {
        match self {
            Self::Node => &["interfaces"],
            Self::Relationship => &["source_interfaces", "target_interfaces"],
        }
    }
}

/// A node type, a relationship type, a node template, or a relationship of a template.
pub(super) struct Element<'d> {
    pub(super) definition: &'d Node,
    pub(super) kind: ElementKind,
    /// A type has schemas where a template has values.
    pub(super) is_type: bool,
    /// The types from which the element inherits.
    pub(super) ancestry: Ancestry<'d>,
}

pub(super) fn for_each_element<'d>(document: &'d Document, mut visit: impl FnMut(&Element<'d>)) {
    let mut visit_definition = |definition: &'d Node, kind: ElementKind, is_type: bool| {
        let parent = definition.get(if is_type { "derived_from" } else { "type" });
        visit(&Element {
            definition,
            kind,
            is_type,
            ancestry: Ancestry::new(document, kind.type_section(), parent),
        });
    };
    for kind in [ElementKind::Node, ElementKind::Relationship] {
        for definition in definitions(document, kind.type_section()) {
            visit_definition(definition, kind, true);
        }
    }
    for template in definitions(document, "node_templates") {
        visit_definition(template, ElementKind::Node, false);
        for relationship in items(template.get("relationships")) {
            visit_definition(relationship, ElementKind::Relationship, false);
        }
    }
}

/// Returns the entries of a section, except for those of the built-in types.
pub(super) fn definitions<'d>(document: &'d Document, section: &str) -> impl Iterator<Item = &'d Node> + use<'d> {
    let entries = document
        .entries(section)
        .into_iter()
        .flat_map(|entries| entries.values());
    entries.filter(|entry| !entry.is_builtin).map(|entry| &entry.value)
}

/// Returns the name, key and value of each entry of a mapping. Any other value has no entries.
pub(super) fn entries(mapping: Option<&Node>) -> impl Iterator<Item = (&str, &Node, &Node)> {
    let pairs = mapping.and_then(Node::as_map).unwrap_or_default();
    pairs
        .iter()
        .filter_map(|(key, value)| Some((key.as_str()?, key, value)))
}

/// Returns the items of a list. Any other value has no items.
pub(super) fn items(list: Option<&Node>) -> &[Node] {
    list.and_then(Node::as_seq).unwrap_or_default()
}

pub(super) fn at_path<'d>(node: &'d Node, path: &[&str]) -> Option<&'d Node> {
    path.iter().try_fold(node, |node, key| node.get(key))
}
