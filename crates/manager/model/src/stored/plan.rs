//! The sections of a plan. A deployment has copies of some of them.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::Entries;
use crate::JsonObject;

/// The sections of a plan that declare what a new deployment needs.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct PlanInputs {
    pub inputs: Declarations,
    pub data_types: DataTypes,
    pub requirements: Requirements,
}

pub type Declarations = BTreeMap<String, Declaration>;
pub type DataTypes = BTreeMap<String, DataType>;

/// The declaration of an input, a workflow parameter or a property of a data type.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Declaration {
    /// It is empty if any type is allowed.
    #[serde(rename = "type")]
    pub type_name: String,
    pub item_type: String,
    #[serde(deserialize_with = "super::if_present")]
    pub default: Option<Value>,
    #[serde(deserialize_with = "super::if_valid")]
    pub required: Option<bool>,
    pub hidden: bool,
    pub description: String,
    pub display_label: String,
    pub display: DisplayHints,
    /// Each constraint maps an operator to its argument.
    pub constraints: Vec<JsonObject>,
}

impl Declaration {
    /// Returns whether the value may be omitted even without a default.
    pub fn is_optional(&self) -> bool {
        self.required == Some(false)
    }

    pub fn default_or_null(&self) -> &Value {
        self.default.as_ref().unwrap_or(&Value::Null)
    }

    /// Returns the argument of a constraint, or null if there is no such constraint.
    pub fn constraint(&self, operator: &str) -> &Value {
        let mut arguments = self.constraints.iter().filter_map(|entry| entry.get(operator));
        arguments.find(|argument| !argument.is_null()).unwrap_or(&Value::Null)
    }

    pub fn add_constraint(&mut self, operator: &str, argument: impl Into<Value>) {
        let constraint = JsonObject::from_iter([(operator.to_owned(), argument.into())]);
        self.constraints.push(constraint);
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct DisplayHints {
    #[serde(deserialize_with = "super::if_valid")]
    pub rows: Option<u64>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct DataType {
    pub properties: Option<Declarations>,
}

/// The arguments of the functions that read external values. Each is a name, a path or another function.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Requirements {
    pub secrets: Vec<Value>,
    pub parent_capabilities: Vec<Value>,
}

/// The sections of a plan that describe a blueprint or a deployment as a whole.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct PlanMetadata {
    #[serde(deserialize_with = "super::if_valid")]
    pub description: Option<String>,
    pub labels: DeclaredLabels,
    pub blueprint_labels: DeclaredLabels,
    pub deployment_settings: DeclaredSettings,
    pub workflows: BTreeMap<String, IgnoredAny>,
}

pub type DeclaredLabels = Entries<DeclaredLabel>;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct DeclaredLabel {
    /// The values as the blueprint has them, before validation.
    pub values: Value,
}

/// A blueprint's `deployment_settings`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct DeclaredSettings {
    #[serde(deserialize_with = "super::if_valid")]
    pub id_template: Option<String>,
    /// A string or an intrinsic function.
    pub display_name: Value,
    pub default_groups: Vec<Value>,
    pub default_schedules: JsonObject,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct PlanPlugins {
    pub deployment_plugins_to_install: Vec<DeclaredPlugin>,
    pub workflow_plugins_to_install: Vec<DeclaredPlugin>,
    pub host_agent_plugins_to_install: Vec<DeclaredPlugin>,
}

impl PlanPlugins {
    #[must_use]
    pub fn into_all(self) -> Vec<DeclaredPlugin> {
        let mut plugins = self.deployment_plugins_to_install;
        plugins.extend(self.workflow_plugins_to_install);
        plugins.extend(self.host_agent_plugins_to_install);
        plugins
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct DeclaredPlugin {
    pub install: bool,
    pub package_name: String,
    pub package_version: String,
    pub source: String,
}

/// An output or a capability.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct DeclaredOutput {
    #[serde(deserialize_with = "super::if_present")]
    pub value: Option<Value>,
}

/// An entry of `groups` or `scaling_groups`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct NodeGroup<'a> {
    #[serde(borrow)]
    pub members: Vec<&'a str>,
    pub policies: BTreeMap<String, IgnoredAny>,
    pub properties: ScalingProperties,
}

/// The size of a node or a scaling group. A count is `None` while it is an intrinsic function.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct ScalingProperties {
    #[serde(deserialize_with = "super::if_valid")]
    pub default_instances: Option<i64>,
    #[serde(deserialize_with = "super::if_valid")]
    pub current_instances: Option<usize>,
}

/// A relationship of a node or a node instance.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Relationship<'a> {
    #[serde(rename = "type")]
    pub type_name: &'a str,
    pub type_hierarchy: Vec<&'a str>,
    pub target_id: &'a str,
}
