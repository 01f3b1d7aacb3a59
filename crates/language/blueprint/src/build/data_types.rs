//! Data types (docs/reference/language.md#properties-and-data-types).

use std::sync::Arc;

use conclave_yaml::{Kind as NodeKind, Node, SharedStr};

use super::context::Context;
use super::properties::{SchemaKind, SchemaReader, inherit, to_map};
use super::topological_sort::{cycle_message, topological_sort};
use crate::document::Named;
use crate::missing_plugins::Definition;
use crate::primitive::is_primitive;
use crate::schema::{DataTypes as Types, Properties};
use crate::{BlueprintError, ErrorClass, Map, Value};

/// Maximum number of values in the defaults of a data type, after nested defaults are filled in.
const MAX_DEFAULT_VALUES: u64 = 100_000;

/// The data types of a blueprint.
pub(super) struct DataTypes {
    pub(super) types: Types,
    plan_form: Map,
}

impl DataTypes {
    /// Returns the data types in plan format.
    pub(super) fn to_map(&self) -> Map {
        self.plan_form.clone()
    }
}

/// Builds all data types in dependency order.
pub(super) fn build(context: &mut Context<'_>) -> DataTypes {
    const SECTION: &str = "data_types";
    let entries = context.valid_entries(SECTION);
    let mut positions: Named<usize> = Named::default();
    for (index, (name, _)) in entries.iter().enumerate() {
        positions.insert((*name).clone(), index);
    }
    let edges: Vec<Vec<usize>> = entries
        .iter()
        .map(|(_, entry)| {
            dependencies(&entry.value)
                .filter_map(|name| positions.get(name).copied())
                .collect()
        })
        .collect();
    let ordered = topological_sort(&edges);
    for cycle in &ordered.cycles {
        let message = cycle_message(cycle, |index| entries[index].0);
        let (name, entry) = entries[cycle[0]];
        context.fail(
            BlueprintError::logic(100, message, format!("{SECTION}.{name}")),
            entry.key.position,
        );
    }
    let mut value_counts: Named<u64> = Named::default();
    let mut built: Named<Map> = Named::default();
    let mut types = Types::default();
    if !context.report.missing_plugins.is_empty() {
        types.allow_unknown_types();
    }
    for index in context.parse_budget.until_exceeded(ordered.order) {
        let (name, entry) = entries[index];
        let errors_before = context.report.error_count();
        let properties = read(context, &types, name, &entry.value, entry.key.position);
        context.report_deferred(SECTION, name);
        let Some(properties) = properties else { continue };
        let value_count = count_default_values(&properties, &value_counts);
        if value_count > MAX_DEFAULT_VALUES {
            let message = format!("the defaults of '{name}' contain more than {MAX_DEFAULT_VALUES} values");
            context.fail(
                BlueprintError::new(ErrorClass::Limit, message, format!("{SECTION}.{name}")),
                entry.key.position,
            );
        }
        if context.report.error_count() > errors_before {
            continue;
        }
        value_counts.insert(name.clone(), value_count);
        let field = |key: &str| entry.value.get(key).map_or(Value::Null, Value::from);
        let plan_form = Map::from_iter([
            ("properties", Value::Map(to_map(&properties))),
            ("description", field("description")),
            ("derived_from", field("derived_from")),
            ("version", field("version")),
        ]);
        types.insert(name.clone(), Arc::new(properties));
        built.insert(name.clone(), plan_form);
    }
    let plan_form = entries
        .iter()
        .filter_map(|(name, _)| Some(((*name).clone(), built.get(&***name)?.clone())))
        .collect();
    DataTypes { types, plan_form }
}

/// Returns the types that a data type depends on: its parent and the types of its properties.
fn dependencies(node: &Node) -> impl Iterator<Item = &str> {
    let properties = node.get("properties").and_then(Node::as_map).unwrap_or_default();
    let types = properties.iter().filter_map(|(_, property)| property.get("type"));
    node.get("derived_from")
        .into_iter()
        .chain(types)
        .filter_map(Node::as_str)
}

fn read(
    context: &mut Context<'_>,
    types: &Types,
    name: &SharedStr,
    node: &Node,
    position: conclave_yaml::SourcePosition,
) -> Option<Properties> {
    let path = format!("data_types.{name}");
    if node.is_null() {
        let message = format!("the data type '{name}' is expected to be a dictionary");
        context.fail(BlueprintError::new(ErrorClass::Type, message, path), position);
        return None;
    }
    if is_primitive(name) {
        context.fail(
            BlueprintError::logic(104, format!("Can't redefine primitive type {name}"), path),
            position,
        );
        return None;
    }
    let schemas = SchemaReader {
        types,
        kind: SchemaKind::Property,
    };
    reject_null_schemas(context, node.get("properties"), &path);
    let own = schemas.read_all(context, node.get("properties"), name, &format!("{path}.properties"));
    let Some(parent) = node.get("derived_from").filter(|parent| !parent.is_null()) else {
        return Some(own);
    };
    let parent_name = parent.as_str().unwrap_or_default();
    if context.has_entry("data_types", parent_name)
        || context.assume_from_plugin(Definition::DataType, parent_name, parent.position)
    {
        return Some(inherit(types.get(parent_name)?, own, types));
    }
    let message =
        format!("Missing definition for data type '{parent_name}' which is declared as derived by data type '{name}'");
    let error = BlueprintError::logic(103, message, format!("{path}.derived_from"));
    let known: Vec<&str> = context.names("data_types").collect();
    context.fail_unknown_name(error, parent.position, parent_name, known);
    None
}

/// Reports properties whose schema is null. A property of a type needs at least `{}`.
pub(super) fn reject_null_schemas(context: &mut Context<'_>, properties: Option<&Node>, path: &str) {
    for (key, value) in properties.and_then(Node::as_map).unwrap_or_default() {
        if value.is_null() {
            let message = format!(
                "the property '{}' has no schema: write '{{}}' to allow any value",
                key.key_string()
            );
            let path = format!("{path}.properties.{}", key.key_string());
            context.fail(
                BlueprintError::new(ErrorClass::ElementMatch, message, path),
                key.position,
            );
        }
    }
}

/// Returns the number of values in the defaults, including nested defaults.
fn count_default_values(properties: &Properties, known: &Named<u64>) -> u64 {
    let count_property = |property: &crate::schema::Property| {
        let of_type = property.type_name.as_ref().and_then(|name| known.get(name));
        let own = property.own_default.as_ref().map_or(1, count_values);
        1u64.saturating_add(own).saturating_add(of_type.copied().unwrap_or(0))
    };
    properties.values().map(count_property).fold(1, u64::saturating_add)
}

fn count_values(value: &Value) -> u64 {
    match value {
        Value::List(items) => 1 + items.iter().map(count_values).sum::<u64>(),
        Value::Map(map) => 1 + map.values().map(count_values).sum::<u64>(),
        _ => 1,
    }
}

/// Returns whether a YAML node is a mapping.
pub(super) fn is_map(node: &Node) -> bool {
    matches!(node.kind, NodeKind::Map(_))
}
