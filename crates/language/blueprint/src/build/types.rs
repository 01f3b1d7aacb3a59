//! Node types (docs/reference/language.md#nodes-and-relationships), and helpers that node types and relationship types
//! share.

use std::sync::Arc;

use conclave_yaml::{Node, SharedStr, SourcePosition};

use super::context::Context;
use super::data_types::{DataTypes, reject_null_schemas};
use super::interfaces::{self, Interface, InterfaceReader, Interfaces};
use super::properties::{SchemaKind, SchemaReader, inherit};
use super::topological_sort::{cycle_message, topological_sort};
use crate::document::{Entry, Named};
use crate::missing_plugins::Definition;
use crate::schema::{Properties, unknown_properties};
use crate::{BlueprintError, ErrorClass};

/// A type is a host type if its name, or the name of an ancestor, contains this string.
const HOST: &str = "cloudify.nodes.Compute";

/// A node type, including everything that it inherits.
pub(super) struct NodeType {
    pub(super) name: SharedStr,
    pub(super) hierarchy: Arc<Vec<SharedStr>>,
    pub(super) properties: Arc<Properties>,
    runtime_properties: Arc<Properties>,
    pub(super) interfaces: Interfaces,
    pub(super) is_host: bool,
}

impl NodeType {
    /// Returns the stand-in for a type that a missing plugin is assumed to define.
    pub(super) fn unknown(name: &SharedStr) -> Arc<Self> {
        Arc::new(Self {
            name: name.clone(),
            hierarchy: hierarchy(None, name),
            properties: unknown_properties(),
            runtime_properties: unknown_properties(),
            interfaces: Interfaces::default(),
            is_host: false,
        })
    }
}

/// The valid node types by name.
pub(super) type NodeTypes = Named<Arc<NodeType>>;

/// Returns the entries of a type section, parents before children. Cycles are reported and omitted.
pub(super) fn ordered_types<'a>(
    context: &mut Context<'a>,
    section: &'static str,
) -> impl Iterator<Item = (&'a SharedStr, &'a Entry)> + use<'a> {
    let entries = context.valid_entries(section);
    let mut positions: Named<usize> = Named::default();
    for (index, (name, _)) in entries.iter().enumerate() {
        positions.insert((*name).clone(), index);
    }
    let parent = |entry: &Entry| positions.get(entry.value.get("derived_from")?.as_str()?).copied();
    let edges: Vec<Vec<usize>> = entries
        .iter()
        .map(|(_, entry)| parent(entry).into_iter().collect())
        .collect();
    let ordered = topological_sort(&edges);
    for cycle in &ordered.cycles {
        let message = cycle_message(cycle, |index| entries[index].0);
        let (name, entry) = entries[cycle[0]];
        context.fail(
            BlueprintError::logic(100, message, format!("{section}.{name}")),
            entry.key.position,
        );
    }
    context
        .parse_budget
        .until_exceeded(ordered.order)
        .map(move |index| entries[index])
}

/// Returns whether a type's definition is null, and reports an error if so. Cloudify also fails on such a type.
pub(super) fn is_empty_type(context: &mut Context<'_>, section: &str, name: &str, entry: &Entry) -> bool {
    if !entry.value.is_null() {
        return false;
    }
    let message = format!("the type '{name}' is expected to be a dictionary: write '{{}}' for an empty type");
    context.fail(
        BlueprintError::new(ErrorClass::Key, message, format!("{section}.{name}")),
        entry.key.position,
    );
    true
}

/// Returns the parent of a type. Returns `Err` if the parent is undefined or invalid.
pub(super) fn parent_of<'t, T>(
    context: &mut Context<'_>,
    section: &'static str,
    kind: &str,
    name: &str,
    node: &Node,
    known: &'t Named<Arc<T>>,
) -> Result<Option<&'t Arc<T>>, ()> {
    let Some(parent) = node.get("derived_from").filter(|parent| !parent.is_null()) else {
        return Ok(None);
    };
    let parent_name = parent.as_str().unwrap_or_default();
    if let Some(found) = known.get(parent_name) {
        return Ok(Some(found));
    }
    if !context.has_entry(section, parent_name) {
        let message =
            format!("Missing definition for {kind} '{parent_name}' which is declared as derived by {kind} '{name}'");
        let error = BlueprintError::logic(103, message, format!("{section}.{name}.derived_from"));
        let names: Vec<&str> = context.names(section).collect();
        context.fail_unknown_name(error, parent.position, parent_name, names);
    }
    Err(())
}

/// Returns the name of a type's parent, if a missing plugin is assumed to define it.
pub(super) fn assumed_parent<'n>(
    context: &mut Context<'_>,
    definition: Definition,
    node: &'n Node,
) -> Option<&'n SharedStr> {
    let parent = node.get("derived_from")?;
    let name = parent.as_shared_str()?;
    context
        .assume_from_plugin(definition, name, parent.position)
        .then_some(name)
}

/// Returns the type names from the root type to this type.
pub(super) fn hierarchy(parent: Option<&Arc<Vec<SharedStr>>>, name: &SharedStr) -> Arc<Vec<SharedStr>> {
    let mut hierarchy = parent.map_or_else(Vec::new, |parent| (**parent).clone());
    hierarchy.push(name.clone());
    Arc::new(hierarchy)
}

/// Reads the properties of a type and merges them with the inherited ones.
pub(super) fn read_properties(
    context: &mut Context<'_>,
    data_types: &DataTypes,
    node: &Node,
    key: &str,
    name: &SharedStr,
    path: &str,
    parent: Option<&Arc<Properties>>,
) -> Arc<Properties> {
    let schemas = SchemaReader {
        types: &data_types.types,
        kind: SchemaKind::Property,
    };
    reject_null_schemas(context, node.get(key), path);
    let own = schemas.read_all(context, node.get(key), name, &format!("{path}.{key}"));
    match parent {
        Some(parent) if own.is_empty() => parent.clone(),
        Some(parent) => {
            context.parse_budget.record_copies(parent.len());
            Arc::new(inherit(parent, own, &data_types.types))
        }
        None => Arc::new(own),
    }
}

/// Reads the interfaces of a type and merges them with the inherited ones.
pub(super) fn read_interfaces(
    context: &mut Context<'_>,
    data_types: &DataTypes,
    node: &Node,
    key: &str,
    path: &str,
    parent: Option<&Interfaces>,
) -> Interfaces {
    let reader = InterfaceReader {
        schemas: Some(&data_types.types),
    };
    let own: Named<Interface> = reader.read(context, node.get(key), &format!("{path}.{key}"));
    match parent {
        Some(parent) => {
            if !own.is_empty() {
                context
                    .parse_budget
                    .record_copies(parent.values().map(|interface| interface.len()).sum());
            }
            interfaces::inherit(parent, own)
        }
        None => Arc::new(own),
    }
}

/// Reads all node types.
pub(super) fn build_node_types(context: &mut Context<'_>, data_types: &DataTypes) -> NodeTypes {
    const SECTION: &str = "node_types";
    let mut types = NodeTypes::default();
    for (name, entry) in ordered_types(context, SECTION) {
        if is_empty_type(context, SECTION, name, entry) {
            continue;
        }
        if let Some(parent) = assumed_parent(context, Definition::NodeType, &entry.value) {
            types.insert(parent.clone(), NodeType::unknown(parent));
        }
        let Ok(parent) = parent_of(context, SECTION, "type", name, &entry.value, &types) else {
            continue;
        };
        let path = format!("{SECTION}.{name}");
        let errors_before = context.report.error_count();
        let read_section = |context: &mut Context<'_>, key, parent: Option<&Arc<Properties>>| {
            read_properties(context, data_types, &entry.value, key, name, &path, parent)
        };
        let properties = read_section(context, "properties", parent.map(|parent| &parent.properties));
        let runtime_properties = read_section(
            context,
            "runtime_properties",
            parent.map(|parent| &parent.runtime_properties),
        );
        let inherited = parent.map(|parent| &parent.interfaces);
        let interfaces = read_interfaces(context, data_types, &entry.value, "interfaces", &path, inherited);
        context.report_deferred(SECTION, name);
        if context.report.error_count() > errors_before {
            continue;
        }
        let node_type = NodeType {
            name: name.clone(),
            hierarchy: hierarchy(parent.map(|parent| &parent.hierarchy), name),
            is_host: name.contains(HOST) || parent.is_some_and(|parent| parent.is_host),
            properties,
            runtime_properties,
            interfaces,
        };
        types.insert(name.clone(), Arc::new(node_type));
    }
    types
}

/// Returns the source position of an entry's name.
pub(super) fn entry_position(context: &Context<'_>, section: &str, name: &str) -> SourcePosition {
    context
        .entries(section)
        .and_then(|entries| entries.get(name))
        .map_or_else(SourcePosition::default, |entry| entry.key.position)
}
