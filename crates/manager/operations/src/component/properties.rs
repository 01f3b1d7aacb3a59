//! The settings of a component, and the runtime properties in which its operations record what they have done.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::python_text::is_falsy;

/// Parses a value that users can write. A value of another shape counts as absent.
pub fn parse_or_default<T: DeserializeOwned + Default>(value: &Value) -> T {
    T::deserialize(value).unwrap_or_default()
}

fn field_or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(field: D) -> Result<T, D::Error> {
    Ok(parse_or_default(&Value::deserialize(field)?))
}

/// The settings of a component or shared resource. Each of them, at any depth, may be a function call.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct ComponentSettings {
    pub resource_config: Value,
    pub client: Value,
    pub secrets: Value,
    pub plugins: Value,
}

impl ComponentSettings {
    /// Takes each setting that is empty from `fallback`.
    #[must_use]
    pub fn or(self, fallback: Self) -> Self {
        let choose = |own: Value, other: Value| if is_falsy(&own) { other } else { own };
        Self {
            resource_config: choose(self.resource_config, fallback.resource_config),
            client: choose(self.client, fallback.client),
            secrets: choose(self.secrets, fallback.secrets),
            plugins: choose(self.plugins, fallback.plugins),
        }
    }

    pub fn has_client(&self) -> bool {
        !is_falsy(&self.client)
    }

    pub fn has_plugins(&self) -> bool {
        !is_falsy(&self.plugins)
    }

    /// Returns `resource_config.deployment`, which is empty if a function computes it.
    pub fn deployment(&self) -> DeploymentConfig {
        let config: ResourceConfig = parse_or_default(&self.resource_config);
        parse_or_default(&config.deployment)
    }
}

/// The setting `resource_config`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ResourceConfig {
    pub blueprint: Value,
    pub deployment: Value,
}

/// The setting `resource_config.deployment`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeploymentConfig {
    pub id: Value,
    pub inputs: Value,
    pub external_resource: Value,
    auto_inc_suffix: Value,
}

impl DeploymentConfig {
    pub fn has_suffix(&self) -> bool {
        !is_falsy(&self.auto_inc_suffix)
    }
}

/// The runtime properties that a plan depends on.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct ComponentRecord {
    #[serde(deserialize_with = "field_or_default")]
    deployment: Option<RecordedChild>,
    #[serde(deserialize_with = "field_or_default")]
    blueprint: Option<RecordedBlueprint>,
    #[serde(rename = "_blueprints", deserialize_with = "field_or_default")]
    versions: Option<Vec<BlueprintVersion>>,
    #[serde(rename = "_declared", deserialize_with = "field_or_default")]
    declared: RecordedDeclaration,
}

#[derive(Debug, Clone, Deserialize)]
struct RecordedChild {
    id: String,
}

#[derive(Debug, Clone, Deserialize)]
struct RecordedBlueprint {
    id: String,
    blueprint_archive: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
struct RecordedDeclaration {
    inputs: BTreeSet<String>,
}

/// The stored blueprint for one version of a component's `blueprint_archive`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlueprintVersion {
    pub id: String,
    pub declared_id: String,
    pub digest: Option<String>,
}

impl ComponentRecord {
    pub fn child_id(&self) -> Option<&str> {
        self.deployment.as_ref().map(|child| child.id.as_str())
    }

    pub(super) fn has_set_input(&self, name: &str) -> bool {
        self.declared.inputs.contains(name)
    }

    /// Returns the versions that the instance has used, oldest first.
    pub(super) fn blueprint_versions(&self) -> Vec<BlueprintVersion> {
        match (&self.versions, &self.blueprint) {
            (Some(versions), _) => versions.clone(),
            // Cloudify and earlier releases recorded only an ID, also that of an external blueprint.
            (None, Some(blueprint)) if !blueprint.blueprint_archive.is_empty() => vec![BlueprintVersion {
                id: blueprint.id.clone(),
                declared_id: blueprint.id.clone(),
                digest: None,
            }],
            (None, _) => Vec::new(),
        }
    }
}
