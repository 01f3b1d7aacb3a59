//! Node templates (docs/reference/language.md#nodes-and-relationships).

use std::collections::HashMap;
use std::sync::Arc;

use conclave_yaml::{Node as Yaml, SharedStr, SourcePosition};

use super::containment::{assign_hosts, report_cycles};
use super::context::Context;
use super::data_types::DataTypes;
use super::interfaces::{Interface, InterfaceReader};
use super::relationships::RelationshipTypes;
use super::resolve::Plugins;
use super::template_relationships::{NodeIndex, RelationshipReader};
use super::topological_sort::topological_sort;
use super::type_operations::{OperationResolver, TypeOperations};
use super::types::{NodeType, NodeTypes};
use super::{plugin_usage, scalable};
use crate::document::{Entry, Named};
use crate::missing_plugins::Definition;
use crate::plan::{Capabilities, Node, Scalable};
use crate::schema::{Completion, Properties};
use crate::{BlueprintError, ErrorClass, Map, Value};

const SECTION: &str = "node_templates";

/// Cached data that all templates of one node type share.
struct CachedType {
    node_type: Arc<NodeType>,
    base: TypeOperations,
    /// The properties of a template that specifies none, if the defaults alone are valid.
    defaults: Option<Map>,
}

/// Reads all node templates.
pub(super) fn build(
    context: &mut Context<'_>,
    data_types: &DataTypes,
    plugins: &Plugins<'_>,
    node_types: &NodeTypes,
    relationship_types: &RelationshipTypes,
) -> Vec<Node> {
    let mut reader = TemplateReader {
        data_types,
        node_types,
        resolver: OperationResolver::new(plugins, 10),
        relationships: RelationshipReader::new(data_types, plugins, relationship_types),
        types: HashMap::default(),
        default_capabilities: Capabilities {
            scalable: Scalable {
                properties: scalable::defaults(),
            },
        },
        no_plugins: Arc::default(),
    };
    let entries = context.valid_entries(SECTION);
    for (name, entry) in context.parse_budget.until_exceeded(entries.iter().rev()) {
        reader.cache_type(context, name, &entry.value);
    }
    let mut built: Vec<Option<(Node, bool)>> = Vec::new();
    built.resize_with(entries.len(), || None);
    for index in context.parse_budget.until_exceeded(reading_order(&entries)) {
        let (name, entry) = entries[index];
        built[index] = reader.read(context, name, entry);
        if built[index].is_none() {
            context.mark_invalid(SECTION, name.clone());
        }
    }
    let (mut nodes, hosts_by_type): (Vec<Node>, Vec<bool>) = built.into_iter().flatten().unzip();
    let targets = NodeIndex::new(&nodes);
    report_cycles(context, &nodes, &targets);
    assign_hosts(&mut nodes, &targets, &hosts_by_type);
    plugin_usage::set_plugins(context, &mut nodes, &targets, &hosts_by_type, plugins);
    nodes
}

/// Returns the order in which to read templates: relationship targets before their sources, and cycles last.
fn reading_order(entries: &[(&SharedStr, &Entry)]) -> Vec<usize> {
    let positions: HashMap<&str, usize> = entries
        .iter()
        .enumerate()
        .map(|(index, (name, _))| (&***name, index))
        .collect();
    let edges: Vec<Vec<usize>> = entries
        .iter()
        .map(|(_, entry)| {
            let relationships = entry
                .value
                .get("relationships")
                .and_then(Yaml::as_seq)
                .unwrap_or_default();
            let target = |item: &Yaml| positions.get(item.get("target")?.as_str()?).copied();
            let mut targets: Vec<usize> = relationships.iter().filter_map(target).collect();
            targets.sort_unstable();
            targets
        })
        .collect();
    let mut reading = topological_sort(&edges).order;
    let mut is_read = vec![false; entries.len()];
    reading.iter().for_each(|index| is_read[*index] = true);
    reading.extend((0..entries.len()).filter(|index| !is_read[*index]));
    reading
}

struct TemplateReader<'t> {
    data_types: &'t DataTypes,
    node_types: &'t NodeTypes,
    resolver: OperationResolver<'t>,
    relationships: RelationshipReader<'t>,
    types: HashMap<SharedStr, CachedType, std::hash::BuildHasherDefault<rustc_hash::FxHasher>>,
    default_capabilities: Capabilities,
    no_plugins: crate::plan::PluginList,
}

impl TemplateReader<'_> {
    /// Reads one template, and returns it with whether its type is a host type. Returns `None` if the template cannot
    /// be built.
    fn read(&mut self, context: &mut Context<'_>, name: &SharedStr, entry: &Entry) -> Option<(Node, bool)> {
        let node = &entry.value;
        let position = entry.key.position;
        let path = TemplatePath { name };
        if node.is_null() {
            let message = format!("the node template '{name}' has no type");
            context.fail(
                BlueprintError::with_code(ErrorClass::Format, 1, message, path.child("type")),
                position,
            );
            return None;
        }
        let type_name = node.get("type").and_then(Yaml::as_shared_str)?;
        let cached = self.types.get(type_name)?;
        let properties = self.properties(context, cached, name, node, position);
        let (capabilities, instances) = self.capabilities(context, name, node, position);
        let own = read_interfaces(context, node, "interfaces", &path);
        let relationships = self.relationships.read_all(context, name, node, position);
        if context.report_deferred(SECTION, name) {
            return None;
        }
        let resolved = self
            .resolver
            .resolve(context, &cached.base, &own, &path.child("interfaces"), position);
        let node_type = &cached.node_type;
        let node = Node {
            name: name.clone(),
            id: name.clone(),
            type_name: node_type.name.clone(),
            type_hierarchy: node_type.hierarchy.clone(),
            properties,
            interfaces: resolved.plan_form,
            operations: resolved.operations,
            relationships,
            capabilities,
            instances,
            plugins: self.no_plugins.clone(),
            deployment_plugins_to_install: self.no_plugins.clone(),
            plugins_to_install: None,
            host_id: None,
        };
        Some((node, node_type.is_host))
    }

    /// Ensures that the shared data of the type is cached.
    fn cache_type(&mut self, context: &mut Context<'_>, name: &str, node: &Yaml) -> Option<()> {
        let path = TemplatePath { name };
        let type_node = node.get("type")?;
        let type_name = type_node.as_shared_str()?;
        if self.types.contains_key(type_name) {
            return Some(());
        }
        let is_assumed = context.assume_from_plugin(Definition::NodeType, type_name, type_node.position);
        let assumed = is_assumed.then(|| NodeType::unknown(type_name));
        let Some(node_type) = self.node_types.get(type_name).or(assumed.as_ref()) else {
            if !context.has_entry("node_types", type_name) {
                let message = format!("Could not locate node type: '{type_name}' of node '{name}'");
                let known: Vec<&str> = context.names("node_types").collect();
                context.fail_unknown_name(
                    BlueprintError::logic(7, message, path.child("type")),
                    type_node.position,
                    type_name,
                    known,
                );
            }
            return None;
        };
        let mut completion = Completion::new(&self.data_types.types, false);
        let defaults = completion.properties(&context.empty, &node_type.properties, None);
        let cached = CachedType {
            base: self
                .resolver
                .base(&node_type.interfaces, &format!("node_types.{type_name}.interfaces")),
            defaults: completion.errors.is_empty().then_some(defaults),
            node_type: node_type.clone(),
        };
        self.types.insert(type_name.clone(), cached);
        Some(())
    }

    fn properties(
        &self,
        context: &mut Context<'_>,
        cached: &CachedType,
        name: &str,
        node: &Yaml,
        position: SourcePosition,
    ) -> Map {
        let declared = node.get("properties").filter(|properties| !properties.is_null());
        let is_empty = declared.is_none_or(|node| node.as_map().is_some_and(<[_]>::is_empty));
        if let Some(defaults) = cached.defaults.as_ref().filter(|_| is_empty) {
            return defaults.clone();
        }
        let owner = || format!("'{name}' node");
        let path = || format!("{SECTION}.{name}.properties");
        complete_properties(
            context,
            self.data_types,
            &cached.node_type.properties,
            declared,
            &owner,
            &path,
            position,
        )
    }

    fn capabilities(
        &self,
        context: &mut Context<'_>,
        name: &str,
        node: &Yaml,
        position: SourcePosition,
    ) -> (Capabilities, Map) {
        let deploy = node.get("instances").and_then(|instances| instances.entry("deploy"));
        let capabilities = node.entry("capabilities").filter(|(_, value)| !value.is_null());
        let instances = match deploy {
            Some((_, count)) => Map::from_iter([("deploy", Value::from(count))]),
            None => context.empty.clone(),
        };
        let scaled = |properties| Capabilities {
            scalable: Scalable { properties },
        };
        let result = match (deploy, capabilities) {
            (None, None) => self.default_capabilities.clone(),
            (Some((key, count)), None) => {
                let value = Value::from(count);
                if value.as_i64().is_some_and(|count| count < 0) {
                    let path = format!("{SECTION}.{name}.instances.deploy");
                    let message = "deploy instances must be a non-negative number";
                    context.fail(
                        BlueprintError::with_code(ErrorClass::Format, 1, message, path),
                        key.position,
                    );
                }
                scaled(scalable::from_deploy_count(value))
            }
            (Some(_), Some((key, _))) => {
                let message = format!(
                    "Node '{name}' defines both instances.deploy and capabilities.scalable (Note: \
                     instances.deploy is deprecated)"
                );
                context.fail(
                    BlueprintError::logic(209, message, format!("{SECTION}.{name}.capabilities")),
                    key.position,
                );
                self.default_capabilities.clone()
            }
            (None, Some((_, value))) => {
                let properties = value.get("scalable").and_then(|scalable| scalable.get("properties"));
                let path = format!("{SECTION}.{name}.capabilities.scalable.properties");
                scaled(scalable::read(context, properties, &path, position))
            }
        };
        (result, instances)
    }
}

/// The dotted path of a template, which is formatted only when it is needed.
pub(super) struct TemplatePath<'n> {
    pub(super) name: &'n str,
}

impl TemplatePath<'_> {
    pub(super) fn child(&self, part: &str) -> String {
        format!("{SECTION}.{}.{part}", self.name)
    }
}

/// Reads the interfaces that a template or one of its relationships declares.
pub(super) fn read_interfaces(
    context: &mut Context<'_>,
    node: &Yaml,
    key: &str,
    path: &TemplatePath<'_>,
) -> Named<Interface> {
    match node.get(key).filter(|interfaces| !interfaces.is_null()) {
        None => Named::default(),
        Some(interfaces) => InterfaceReader { schemas: None }.read(context, Some(interfaces), &path.child(key)),
    }
}

/// Merges property values over their defaults, and reports all schema violations.
pub(super) fn complete_properties(
    context: &mut Context<'_>,
    data_types: &DataTypes,
    schema: &Properties,
    declared: Option<&Yaml>,
    owner: &dyn Fn() -> String,
    path: &dyn Fn() -> String,
    position: SourcePosition,
) -> Map {
    context.parse_budget.record_copies(schema.len());
    let values = match declared.map(Value::from) {
        Some(Value::Map(map)) => map,
        _ => context.empty.clone(),
    };
    let mut completion = Completion::new(&data_types.types, false);
    let completed = completion.properties(&values, schema, None);
    if !completion.errors.is_empty() {
        let errors = std::mem::take(&mut completion.errors);
        context.fail_properties(errors, &owner(), &path(), declared, position);
    }
    completed
}
