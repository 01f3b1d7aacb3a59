//! Relationship types (docs/reference/language.md#nodes-and-relationships).

use std::sync::Arc;

use conclave_yaml::SharedStr;

use super::context::Context;
use super::data_types::DataTypes;
use super::interfaces::{self, Interfaces};
use super::properties::to_map;
use super::resolve::{Plugins, Subject, report_resolve_error};
use super::types::{
    assumed_parent, hierarchy, is_empty_type, ordered_types, parent_of, read_interfaces, read_properties,
};
use crate::document::Named;
use crate::missing_plugins::Definition;
use crate::schema::{Properties, unknown_properties};
use crate::{Map, Value};

const SECTION: &str = "relationships";

/// A relationship type, including everything that it inherits.
pub(super) struct RelationshipType {
    pub(super) name: SharedStr,
    pub(super) hierarchy: Arc<Vec<SharedStr>>,
    pub(super) properties: Arc<Properties>,
    pub(super) source_interfaces: Interfaces,
    pub(super) target_interfaces: Interfaces,
    parent: Value,
}

impl RelationshipType {
    /// Returns the stand-in for a type that a missing plugin is assumed to define.
    pub(super) fn unknown(name: &SharedStr) -> Arc<Self> {
        Arc::new(Self {
            name: name.clone(),
            hierarchy: hierarchy(None, name),
            properties: unknown_properties(),
            source_interfaces: Interfaces::default(),
            target_interfaces: Interfaces::default(),
            parent: Value::Null,
        })
    }
}

/// The valid relationship types by name.
#[derive(Default)]
pub(super) struct RelationshipTypes {
    types: Named<Arc<RelationshipType>>,
    /// The type names in document order.
    names: Vec<SharedStr>,
}

impl RelationshipTypes {
    pub(super) fn get(&self, name: &str) -> Option<&Arc<RelationshipType>> {
        self.types.get(name)
    }

    /// Returns the relationship types in plan format.
    pub(super) fn to_map(&self) -> Map {
        let plan_entry = |name: &SharedStr| {
            let relationship_type = self.types.get(name)?;
            let mut map = Map::from_iter([
                ("properties", Value::Map(to_map(&relationship_type.properties))),
                (
                    "source_interfaces",
                    interfaces::to_map(&relationship_type.source_interfaces).into(),
                ),
                (
                    "target_interfaces",
                    interfaces::to_map(&relationship_type.target_interfaces).into(),
                ),
                ("name", Value::from(&relationship_type.name)),
                ("type_hierarchy", relationship_type.hierarchy.iter().collect()),
            ]);
            if relationship_type.parent.is_truthy() {
                map.insert("derived_from", relationship_type.parent.clone());
            }
            Some((name.clone(), map))
        };
        self.names.iter().filter_map(plan_entry).collect()
    }
}

/// Builds all relationship types. Their operations must be resolvable, even if the type is unused.
pub(super) fn build_types(
    context: &mut Context<'_>,
    data_types: &DataTypes,
    plugins: &Plugins<'_>,
) -> RelationshipTypes {
    let mut result = RelationshipTypes {
        names: context
            .entries(SECTION)
            .into_iter()
            .flatten()
            .map(|(name, _)| name.clone())
            .collect(),
        ..RelationshipTypes::default()
    };
    for (name, entry) in ordered_types(context, SECTION) {
        if is_empty_type(context, SECTION, name, entry) {
            continue;
        }
        let node = &entry.value;
        if let Some(parent) = assumed_parent(context, Definition::RelationshipType, node) {
            result.types.insert(parent.clone(), RelationshipType::unknown(parent));
        }
        let Ok(parent) = parent_of(context, SECTION, "relationship", name, node, &result.types) else {
            continue;
        };
        let path = format!("{SECTION}.{name}");
        let errors_before = context.report.error_count();
        let inherited = parent.map(|parent| &parent.properties);
        let properties = read_properties(context, data_types, node, "properties", name, &path, inherited);
        let inherited = parent.map(|parent| &parent.source_interfaces);
        let source = read_interfaces(context, data_types, node, "source_interfaces", &path, inherited);
        let inherited = parent.map(|parent| &parent.target_interfaces);
        let target = read_interfaces(context, data_types, node, "target_interfaces", &path, inherited);
        context.report_deferred(SECTION, name);
        check_operations(context, plugins, &source, &format!("{path}.source_interfaces"));
        check_operations(context, plugins, &target, &format!("{path}.target_interfaces"));
        if context.report.error_count() > errors_before {
            continue;
        }
        let built = RelationshipType {
            name: name.clone(),
            hierarchy: hierarchy(parent.map(|parent| &parent.hierarchy), name),
            properties,
            source_interfaces: source,
            target_interfaces: target,
            parent: node.get("derived_from").map_or(Value::Null, Value::from),
        };
        result.types.insert(name.clone(), Arc::new(built));
    }
    result
}

fn check_operations(context: &mut Context<'_>, plugins: &Plugins<'_>, interfaces: &Interfaces, path: &str) {
    for (interface, operations) in interfaces.iter() {
        for (name, raw) in operations.iter().filter(|(_, raw)| !raw.implementation.is_empty()) {
            let subject = Subject {
                kind: "operation",
                name,
                code: 19,
                path: &format!("{path}.{interface}.{name}"),
            };
            if let Err(error) = plugins.resolve_call(&raw.implementation, &raw.inputs, subject) {
                report_resolve_error(context, error, raw.position);
            }
        }
    }
}
