//! The plan that a blueprint is parsed into (docs/reference/language.md#the-plan). Fields that the code branches on are
//! typed; the others are free-form values.
//!
//! Everything in a plan is cheap to clone. Node templates of one type share properties, operations and plugins, so a
//! plan with 50,000 templates uses little more memory than the templates' own values. A plan is serialized to and from
//! the JSON that managers store and clients see.

use std::hash::BuildHasherDefault;
use std::sync::Arc;

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use crate::{Map, Text, Value};

/// A parsed blueprint.
///
/// Every section is present. A section that the blueprint omits is an empty mapping, an empty list or null.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Plan {
    /// The DSL version that the main file declares.
    pub version: Version,
    /// A string, or null.
    pub description: Value,
    /// A free-form mapping, or null.
    pub metadata: Value,
    /// Input schemas by name. Each has only the keys that the blueprint specifies.
    pub inputs: Map,
    /// Node templates, in document order.
    pub nodes: Vec<Node>,
    /// Relationship types by name: `properties`, `source_interfaces`, `target_interfaces`, `name`, `type_hierarchy` and
    /// optionally `derived_from`.
    pub relationships: Map,
    /// Data types by name: `derived_from`, `description`, `version`, `properties`.
    pub data_types: Map,
    /// Workflows by name: `plugin`, `operation`, `parameters`, `is_cascading`, `availability_rules`.
    pub workflows: Map,
    /// Policy types by name: `source`, `properties`.
    pub policy_types: Map,
    /// Policy triggers by name: `source`, `parameters`.
    pub policy_triggers: Map,
    /// Scaling policies by name: `type`, `properties`, `targets`.
    pub policies: Map,
    /// Groups by name: `members`, `policies`.
    pub groups: Map,
    /// Groups that a scaling policy targets, by name: `members`, `properties`.
    pub scaling_groups: Map,
    /// Outputs by name: `value` and optionally `description`.
    pub outputs: Map,
    /// Capabilities by name: `value` and optionally `description`.
    pub capabilities: Map,
    /// Deployment labels by key: `values`.
    pub labels: Map,
    /// Blueprint labels by key: `values`.
    pub blueprint_labels: Map,
    /// Arbitrary values by name.
    pub resource_tags: Map,
    /// Either empty, or a mapping with at least `default_schedules`.
    pub deployment_settings: Map,
    /// Plugins that run on the manager, one per name.
    pub deployment_plugins_to_install: PluginList,
    /// Plugins that workflows use.
    pub workflow_plugins_to_install: PluginList,
    /// Plugins that run on hosts, one per name.
    pub host_agent_plugins_to_install: PluginList,
    /// IDs of the `blueprint:` imports, including duplicates.
    pub imported_blueprints: Vec<Text>,
    /// IDs of imported blueprints by namespace.
    pub namespaces_mapping: Map,
    /// External values that the blueprint requires: `parent_capabilities`, `secrets`.
    pub requirements: Map,
}

/// A DSL version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The version string as written in the blueprint.
    pub raw: Text,
    /// The DSL name: `cloudify_dsl`.
    pub definitions_name: Text,
    /// The major and minor version.
    pub definitions_version: (u32, u32),
}

impl Default for Version {
    fn default() -> Self {
        Self {
            raw: "cloudify_dsl_1_0".into(),
            definitions_name: "cloudify_dsl".into(),
            definitions_version: (1, 0),
        }
    }
}

/// A node template with its type merged in.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Node {
    /// The name of the template.
    pub name: Text,
    /// Same as `name`. Clients expect both fields.
    pub id: Text,
    /// The node type.
    #[serde(rename = "type")]
    pub type_name: Text,
    /// The type names from the root type to the node's own type.
    pub type_hierarchy: Arc<Vec<Text>>,
    /// The type's defaults, overridden by the template's values.
    pub properties: Map,
    /// The merged operations, by interface and operation name, before they are resolved against plugins.
    #[serde(default)]
    pub interfaces: Map,
    /// Operations by `interface.operation`, and also by short name if only one interface has that name.
    pub operations: Operations,
    /// Relationships, in document order.
    pub relationships: Vec<Relationship>,
    /// The instance counts and their limits.
    pub capabilities: Capabilities,
    /// Either empty, or a mapping with `deploy`.
    #[serde(default)]
    pub instances: Map,
    /// Plugins used by the node's operations, by the source operations of its relationships, and by the target
    /// operations of incoming relationships.
    pub plugins: PluginList,
    /// The entries of `plugins` that run on the manager.
    pub deployment_plugins_to_install: PluginList,
    /// Plugins that run on this host. Set only for host types.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plugins_to_install: Option<PluginList>,
    /// The nearest host in the containment chain, which may be the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_id: Option<Text>,
}

impl Node {
    /// Returns the properties of the `scalable` capability: `default_instances`, `min_instances`, `max_instances`,
    /// `current_instances` and `planned_instances`. Each is an integer or, before inputs are known, a function call.
    pub fn scalable(&self) -> &Map {
        &self.capabilities.scalable.properties
    }

    /// Returns whether the node's type or one of its ancestors is `name`.
    pub fn is_a(&self, name: &str) -> bool {
        self.type_hierarchy.iter().any(|ancestor| &**ancestor == name)
    }
}

/// The capabilities of a node template.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Capabilities {
    /// The only supported capability.
    pub scalable: Scalable,
}

/// See [`Node::scalable`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Scalable {
    /// See [`Node::scalable`].
    pub properties: Map,
}

/// A relationship of a node template.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Relationship {
    /// The relationship type.
    #[serde(rename = "type")]
    pub type_name: Text,
    /// The name of the target node template.
    pub target_id: Text,
    /// The type names from the root type to the relationship's own type.
    pub type_hierarchy: Arc<Vec<Text>>,
    /// The type's defaults, overridden by the template's values.
    pub properties: Map,
    /// Same format as [`Node::interfaces`].
    #[serde(default)]
    pub source_interfaces: Map,
    /// Same format as [`Node::interfaces`].
    #[serde(default)]
    pub target_interfaces: Map,
    /// Operations that run on the source, in the format of [`Node::operations`].
    pub source_operations: Operations,
    /// Operations that run on the target, in the format of [`Node::operations`].
    pub target_operations: Operations,
}

impl Relationship {
    /// Returns whether the relationship's type or one of its ancestors is `name`.
    pub fn is_a(&self, name: &str) -> bool {
        self.type_hierarchy.iter().any(|ancestor| &**ancestor == name)
    }
}

/// Operations by name. The map is reference-counted and shared by templates that have the same operations.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Operations(Arc<IndexMap<Text, Arc<Operation>, BuildHasherDefault<rustc_hash::FxHasher>>>);

impl Operations {
    pub fn get(&self, name: &str) -> Option<&Arc<Operation>> {
        self.0.get(name)
    }

    /// Iterates in insertion order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&Text, &Arc<Operation>)> {
        self.0.iter()
    }

    /// Sets an operation. Copies the map first if it is shared.
    pub fn insert(&mut self, name: Text, operation: Arc<Operation>) {
        Arc::make_mut(&mut self.0).insert(name, operation);
    }

    /// Iterates over the operations so that they can be modified through [`Arc::make_mut`]. Copies the map first if it
    /// is shared.
    pub fn iter_mut(&mut self) -> impl ExactSizeIterator<Item = (&Text, &mut Arc<Operation>)> {
        Arc::make_mut(&mut self.0).iter_mut()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether both share one allocation, in which case a result computed for one is valid for the other.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the address of the allocation. It can serve as a cache key for as long as the operations are alive.
    pub fn address(&self) -> usize {
        Arc::as_ptr(&self.0) as usize
    }
}

impl FromIterator<(Text, Arc<Operation>)> for Operations {
    fn from_iter<I: IntoIterator<Item = (Text, Arc<Operation>)>>(operations: I) -> Self {
        Self(Arc::new(operations.into_iter().collect()))
    }
}

/// A resolved operation. A no-op has empty strings for `plugin` and `operation`. Cloudify 4 plans have fewer fields.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Operation {
    /// The plugin's name.
    pub plugin: Text,
    /// The function within the plugin.
    pub operation: Text,
    /// `central_deployment_agent`, `host_agent`, `auto`, or null.
    pub executor: Value,
    /// Arguments by name.
    pub inputs: Map,
    /// Whether the inputs still contain a function call that can only be evaluated at run time.
    #[serde(default)]
    pub has_intrinsic_functions: bool,
    /// An integer; -1 for unlimited retries, or null for the manager's default.
    #[serde(default)]
    pub max_retries: Value,
    /// Seconds, or null for the manager's default.
    #[serde(default)]
    pub retry_interval: Value,
    /// Seconds, or null.
    #[serde(default)]
    pub timeout: Value,
    /// A boolean, or null.
    #[serde(default)]
    pub timeout_recoverable: Value,
    /// The types of the inputs whose value contains a `type` key; absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inputs_types: Option<Map>,
}

impl Operation {
    /// Returns an operation that does nothing.
    pub fn no_op() -> Self {
        Self {
            plugin: "".into(),
            operation: "".into(),
            executor: Value::Null,
            inputs: Map::new(),
            has_intrinsic_functions: false,
            max_retries: Value::Null,
            retry_interval: Value::Null,
            timeout: Value::Null,
            timeout_recoverable: Value::Null,
            inputs_types: None,
        }
    }

    pub fn is_no_op(&self) -> bool {
        self.plugin.is_empty() && self.operation.is_empty()
    }
}

/// A reference-counted list of plugins, shared by templates that use the same plugins.
pub type PluginList = Arc<Vec<Plugin>>;

/// A plugin entry in the plan: all fields from docs/reference/language.md#plugins, plus `name`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Plugin(pub Map);

impl Plugin {
    pub fn name(&self) -> &str {
        self.string_field("name")
    }

    /// Returns where the plugin runs.
    pub fn executor(&self) -> &str {
        self.string_field("executor")
    }

    fn string_field(&self, key: &str) -> &str {
        self.0.get(key).and_then(Value::as_str).unwrap_or_default()
    }
}

impl Plan {
    /// Returns the JSON that clients see.
    pub fn to_json(&self) -> serde_json::Value {
        // Serialization cannot fail: all keys are strings, and non-finite numbers are written as tagged objects.
        serde_json::to_value(self).unwrap_or_default()
    }

    /// Reads the output of [`Plan::to_json`] or [`Plan::to_stored`]. Missing sections are empty, because older managers
    /// wrote fewer.
    ///
    /// # Errors
    /// If the JSON is not a plan.
    pub fn from_json(json: &serde_json::Value) -> Result<Self, serde_json::Error> {
        Self::read(json)
    }

    /// Like [`Plan::from_json`], but parses a string, which saves the memory for a JSON tree.
    ///
    /// # Errors
    /// If the string is not a plan.
    pub fn from_json_str(text: &str) -> Result<Self, serde_json::Error> {
        Self::read(&mut serde_json::Deserializer::from_str(text))
    }

    fn read<'de, D: serde::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let mut plan = Self::deserialize(source)?;
        plan.unfold();
        Ok(plan)
    }

    /// Returns the node template with this name. This is a linear search, so build an index for repeated lookups.
    pub fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| &*node.name == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_round_trips_through_json() {
        let mut plan = Plan::default();
        let mut operations = Operations::default();
        operations.insert("i.create".into(), Arc::new(Operation::no_op()));
        plan.nodes.push(Node {
            name: "a".into(),
            id: "a".into(),
            operations,
            plugins: Arc::new(vec![Plugin(Map::from_iter([
                ("name", "p"),
                ("executor", "host_agent"),
            ]))]),
            ..Node::default()
        });
        plan.inputs
            .insert("x", Map::from_iter([("default", Value::Float(1.5))]));
        let json = plan.to_json();
        assert_eq!(
            json["nodes"][0]["operations"]["i.create"]["executor"],
            serde_json::Value::Null
        );
        assert_eq!(json["version"]["definitions_version"], serde_json::json!([1, 0]));
        assert_eq!(Plan::from_json(&json).unwrap(), plan);
        assert!(Plan::from_json(&serde_json::json!({"nodes": 3})).is_err());
    }
}
