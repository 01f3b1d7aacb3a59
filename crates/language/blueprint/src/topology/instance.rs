//! Node instances.

use serde::Deserialize;
use serde::ser::{Serialize, SerializeMap, Serializer};

use crate::Text;

/// Generates the random suffixes of instance IDs.
pub trait IdSource {
    /// Returns six random characters from a-z and 0-9. Collisions are possible but unlikely.
    fn suffix(&mut self) -> String;
}

/// An instance of a node template.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Instance {
    /// `<template>_<suffix>`. Treat it as opaque, because template names may contain underscores too.
    pub id: Text,
    /// The name of the template.
    pub node_id: Text,
    /// The host instance: the outermost host in the containment chain.
    #[serde(default)]
    pub host_id: Option<Text>,
    /// Ordered like the template's relationships.
    #[serde(default)]
    pub relationships: Vec<InstanceRelationship>,
    /// The groups between the instance and its container, innermost first. An absent list is the same as an empty one.
    #[serde(default)]
    pub scaling_groups: Vec<GroupInstance>,
}

/// A relationship of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, serde::Serialize, Deserialize)]
pub struct InstanceRelationship {
    /// The relationship type.
    #[serde(rename = "type")]
    pub type_name: Text,
    /// The name of the target's template.
    pub target_name: Text,
    /// The ID of the target instance.
    pub target_id: Text,
}

/// An instance of a scaling group.
#[derive(Debug, Clone, PartialEq, Eq, Hash, serde::Serialize, Deserialize)]
pub struct GroupInstance {
    /// The group name.
    pub name: Text,
    /// The ID of the group instance.
    pub id: Text,
}

impl Instance {
    fn serialize_entries<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        map.serialize_entry("name", &self.node_id)?;
        map.serialize_entry("node_id", &self.node_id)?;
        map.serialize_entry("id", &self.id)?;
        map.serialize_entry("relationships", &self.relationships)?;
        if let Some(host) = &self.host_id {
            map.serialize_entry("host_id", host)?;
        }
        if !self.scaling_groups.is_empty() {
            map.serialize_entry("scaling_groups", &self.scaling_groups)?;
        }
        Ok(())
    }

    /// Serializes the instance with an optional extra entry.
    pub(crate) fn serialize_with<S: Serializer>(
        &self,
        serializer: S,
        extra: Option<(&str, &str)>,
    ) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        self.serialize_entries(&mut map)?;
        if let Some((key, value)) = extra {
            map.serialize_entry(key, value)?;
        }
        map.end()
    }
}

/// Serializes in deployment plan format: `name`, `node_id`, `id` and `relationships`, plus `host_id` and
/// `scaling_groups` if present.
impl Serialize for Instance {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.serialize_with(serializer, None)
    }
}
