//! Relationships of node templates (docs/reference/language.md#nodes-and-relationships).

use std::collections::HashMap;
use std::sync::Arc;

use conclave_yaml::{Node as Yaml, SharedStr, SourcePosition};

use super::context::Context;
use super::data_types::DataTypes;
use super::relationships::{RelationshipType, RelationshipTypes};
use super::resolve::Plugins;
use super::templates::{TemplatePath, complete_properties, read_interfaces};
use super::type_operations::{OperationResolver, TypeOperations};
use crate::missing_plugins::Definition;
use crate::plan::{Node, Relationship};
use crate::schema::Completion;
use crate::{BlueprintError, Map, Value};

const SECTION: &str = "node_templates";
/// The relationship type that makes the source wait for a lifecycle operation of the target.
const DEPENDS_ON_LIFECYCLE: &str = "cloudify.relationships.depends_on_lifecycle_operation";
/// The relationship type that places one node inside another.
pub(super) const CONTAINED_IN: &str = "cloudify.relationships.contained_in";

type FastMap<K, V> = HashMap<K, V, std::hash::BuildHasherDefault<rustc_hash::FxHasher>>;

/// Node indexes by name.
pub(super) struct NodeIndex(FastMap<SharedStr, usize>);

impl NodeIndex {
    pub(super) fn new(nodes: &[Node]) -> Self {
        Self(
            nodes
                .iter()
                .enumerate()
                .map(|(index, node)| (node.name.clone(), index))
                .collect(),
        )
    }

    pub(super) fn get(&self, name: &str) -> Option<usize> {
        self.0.get(name).copied()
    }
}

/// Cached data that all relationships of one type share.
struct CachedType {
    relationship_type: Arc<RelationshipType>,
    source: TypeOperations,
    target: TypeOperations,
    defaults: Option<Map>,
}

/// Reads relationships of templates.
pub(super) struct RelationshipReader<'t> {
    data_types: &'t DataTypes,
    known: &'t RelationshipTypes,
    resolver: OperationResolver<'t>,
    types: FastMap<SharedStr, CachedType>,
}

impl<'t> RelationshipReader<'t> {
    pub(super) fn new(data_types: &'t DataTypes, plugins: &'t Plugins<'t>, known: &'t RelationshipTypes) -> Self {
        Self {
            data_types,
            known,
            resolver: OperationResolver::new(plugins, 19),
            types: FastMap::default(),
        }
    }

    /// Reads all relationships of a template and omits the invalid ones.
    pub(super) fn read_all(
        &mut self,
        context: &mut Context<'_>,
        name: &str,
        node: &Yaml,
        position: SourcePosition,
    ) -> Vec<Relationship> {
        let items = node.get("relationships").and_then(Yaml::as_seq).unwrap_or_default();
        let mut relationships: Vec<Relationship> = Vec::with_capacity(items.len());
        let mut containers: Vec<&Yaml> = Vec::new();
        for (index, item) in context.parse_budget.until_exceeded(items.iter().enumerate()) {
            let Some(relationship) = self.read(context, name, index, item, position) else {
                continue;
            };
            if relationship.is_a(CONTAINED_IN) {
                containers.push(item);
            }
            relationships.push(relationship);
        }
        if let [_, second, ..] = containers[..] {
            let message = format!(
                "Node '{name}' has more than one relationship that is derived from '{CONTAINED_IN}' relationship"
            );
            context.fail(
                BlueprintError::logic(112, message, format!("{SECTION}.{name}.relationships")),
                second.position,
            );
        }
        relationships
    }

    fn read(
        &mut self,
        context: &mut Context<'_>,
        name: &str,
        index: usize,
        item: &Yaml,
        position: SourcePosition,
    ) -> Option<Relationship> {
        let path = || format!("{SECTION}.{name}.relationships.{index}");
        if item.is_null() {
            let error = BlueprintError::with_code(
                crate::ErrorClass::Format,
                1,
                "a relationship must have a type and a target",
                path(),
            );
            context.fail(error, item.position);
            return None;
        }
        let type_node = item.get("type")?;
        let target_node = item.get("target")?;
        let type_name = type_node.as_shared_str()?;
        let target = target_node.as_shared_str()?;
        self.check_target(context, name, target, target_node.position, &path);
        self.cache_type(context, name, type_name, type_node.position, &path)?;
        let cached = self.types.get(type_name)?;
        let properties = self.properties(context, cached, name, item, target, &path);
        let own_path = format!("{name}.relationships.{index}");
        let own_path = TemplatePath { name: &own_path };
        let mut side = |base: &TypeOperations, key: &str| {
            let own = read_interfaces(context, item, key, &own_path);
            let position = if item.position.line > 0 {
                item.position
            } else {
                position
            };
            self.resolver
                .resolve(context, base, &own, &own_path.child(key), position)
        };
        let source = side(&cached.source, "source_interfaces");
        let targets = side(&cached.target, "target_interfaces");
        Some(Relationship {
            type_name: cached.relationship_type.name.clone(),
            target_id: target.clone(),
            type_hierarchy: cached.relationship_type.hierarchy.clone(),
            properties,
            source_interfaces: source.plan_form,
            target_interfaces: targets.plan_form,
            source_operations: source.operations,
            target_operations: targets.operations,
        })
    }

    fn check_target(
        &self,
        context: &mut Context<'_>,
        name: &str,
        target: &str,
        position: SourcePosition,
        path: &dyn Fn() -> String,
    ) {
        if target == name {
            let message = format!(
                "A relationship instance under node '{name}' illegally declares the source node as the target node"
            );
            context.fail(
                BlueprintError::logic(23, message, format!("{}.target", path())),
                position,
            );
        } else if !context.has_entry(SECTION, target) {
            let message =
                format!("A relationship instance under node '{name}' declares an undefined target node '{target}'");
            let known: Vec<&str> = context.names(SECTION).collect();
            context.fail_unknown_name(
                BlueprintError::logic(25, message, format!("{}.target", path())),
                position,
                target,
                known,
            );
        }
    }

    /// Ensures that the shared data of the type is cached.
    fn cache_type(
        &mut self,
        context: &mut Context<'_>,
        name: &str,
        type_name: &SharedStr,
        position: SourcePosition,
        path: &dyn Fn() -> String,
    ) -> Option<()> {
        if self.types.contains_key(type_name) {
            return Some(());
        }
        let is_assumed = context.assume_from_plugin(Definition::RelationshipType, type_name, position);
        let assumed = is_assumed.then(|| RelationshipType::unknown(type_name));
        let Some(relationship_type) = self.known.get(type_name).or(assumed.as_ref()) else {
            if !context.has_entry("relationships", type_name) {
                let message = format!(
                    "A relationship instance under node '{name}' declares an undefined relationship type '{type_name}'"
                );
                let known: Vec<&str> = context.names("relationships").collect();
                context.fail_unknown_name(
                    BlueprintError::logic(26, message, format!("{}.type", path())),
                    position,
                    type_name,
                    known,
                );
            }
            return None;
        };
        let mut completion = Completion::new(&self.data_types.types, false);
        let defaults = completion.properties(&context.empty, &relationship_type.properties, None);
        let base = |interfaces, side| {
            self.resolver
                .base(interfaces, &format!("relationships.{type_name}.{side}"))
        };
        let cached = CachedType {
            source: base(&relationship_type.source_interfaces, "source_interfaces"),
            target: base(&relationship_type.target_interfaces, "target_interfaces"),
            defaults: completion.errors.is_empty().then_some(defaults),
            relationship_type: relationship_type.clone(),
        };
        self.types.insert(type_name.clone(), cached);
        Some(())
    }

    fn properties(
        &self,
        context: &mut Context<'_>,
        cached: &CachedType,
        name: &str,
        item: &Yaml,
        target: &str,
        path: &dyn Fn() -> String,
    ) -> Map {
        let declared = item.get("properties").filter(|properties| !properties.is_null());
        if &*cached.relationship_type.name == DEPENDS_ON_LIFECYCLE
            && !check_lifecycle(context, name, item, target, declared, path)
        {
            return context.empty.clone();
        }
        let is_empty = declared.is_none_or(|node| node.as_map().is_some_and(<[_]>::is_empty));
        if let Some(defaults) = cached.defaults.as_ref().filter(|_| is_empty) {
            return defaults.clone();
        }
        let owner = || format!("'{name}' node relationship");
        let path = || format!("{}.properties", path());
        let schema = &cached.relationship_type.properties;
        complete_properties(context, self.data_types, schema, declared, &owner, &path, item.position)
    }
}

/// Checks that the relationship names a lifecycle operation that the target template defines.
fn check_lifecycle(
    context: &mut Context<'_>,
    name: &str,
    item: &Yaml,
    target: &str,
    declared: Option<&Yaml>,
    path: &dyn Fn() -> String,
) -> bool {
    let operation = declared.and_then(|properties| properties.get("operation"));
    let Some(operation) = operation.filter(|operation| Value::from(*operation).is_truthy()) else {
        let message = format!(
            "For '{name}' node, please supply '{DEPENDS_ON_LIFECYCLE}' with a defined lifecycle operation target"
        );
        context.fail(
            BlueprintError::logic(215, message, format!("{}.properties", path())),
            item.position,
        );
        return false;
    };
    let lifecycle = context
        .entries(SECTION)
        .and_then(|templates| templates.get(target))
        .and_then(|template| template.value.get("interfaces"))
        .and_then(|interfaces| interfaces.get("cloudify.interfaces.lifecycle"));
    let operation_name = operation.as_str().unwrap_or_default();
    if lifecycle.is_some_and(|lifecycle| lifecycle.get(operation_name).is_some()) {
        return true;
    }
    if context.has_entry(SECTION, target) {
        let message = format!(
            "Please define '{}' operation in the target node '{target}' for '{name}' node's '{DEPENDS_ON_LIFECYCLE}' \
             relationship",
            operation.key_string()
        );
        context.fail(
            BlueprintError::logic(216, message, format!("{}.properties.operation", path())),
            operation.position,
        );
    }
    false
}
