//! Steps of an update.

use std::fmt;

use serde::ser::{Serialize, SerializeStruct, Serializer};

use crate::Text;

/// The action of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    Remove,
    Add,
    Modify,
}

impl Action {
    /// Returns the name that the API uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Remove => "remove",
            Self::Add => "add",
            Self::Modify => "modify",
        }
    }
}

/// The type of entity that a step changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntityType {
    Node,
    /// A relationship of a node.
    Relationship,
    /// A property of a node or relationship.
    Property,
    /// An operation of a node or relationship.
    Operation,
    Workflow,
    Output,
    Description,
    Group,
    /// A plugin of a node.
    Plugin,
}

impl EntityType {
    /// Returns the name that the API uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Relationship => "relationship",
            Self::Property => "property",
            Self::Operation => "operation",
            Self::Workflow => "workflow",
            Self::Output => "output",
            Self::Description => "description",
            Self::Group => "group",
            Self::Plugin => "plugin",
        }
    }
}

/// A segment of the path to an entity.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum EntityIdSegment {
    /// The name of a section or of an entry in it.
    Name(Text),
    /// The index of a relationship.
    Index(usize),
}

impl fmt::Display for EntityIdSegment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Index(index) => write!(f, "[{index}]"),
        }
    }
}

/// Always serializes as a string, because clients join the segments.
impl Serialize for EntityIdSegment {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// One change in a deployment update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub action: Action,
    pub entity_type: EntityType,
    /// The path of the entity, starting at its section. A relationship that moves has two indexes: the old one and the
    /// new one.
    pub entity_id: Vec<EntityIdSegment>,
    /// The order of added nodes. Higher numbers are added first, so that targets exist before their sources.
    pub topology_order: usize,
    supported: bool,
}

impl Step {
    #[must_use]
    pub fn new(action: Action, entity_type: EntityType, entity_id: Vec<EntityIdSegment>) -> Self {
        Self {
            action,
            entity_type,
            entity_id,
            topology_order: 0,
            supported: true,
        }
    }

    pub(super) fn unsupported(self) -> Self {
        Self {
            supported: false,
            ..self
        }
    }

    /// Returns whether an update can execute this step.
    pub fn is_supported(&self) -> bool {
        self.supported
    }

    /// Returns the name of the entity, if it has one.
    pub fn entity_name(&self) -> Option<&Text> {
        match self.entity_id.last() {
            Some(EntityIdSegment::Name(name)) => Some(name),
            _ => None,
        }
    }
}

/// Serializes `action`, `entity_type`, `entity_id` (a list) and `topology_order`.
impl Serialize for Step {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut step = serializer.serialize_struct("Step", 4)?;
        step.serialize_field("action", self.action.as_str())?;
        step.serialize_field("entity_type", self.entity_type.as_str())?;
        step.serialize_field("entity_id", &self.entity_id)?;
        step.serialize_field("topology_order", &self.topology_order)?;
        step.end()
    }
}

/// Formats the step with the entity ID format of older clients: `add nodes:a:relationships:[0]`.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.action.as_str())?;
        for (index, segment) in self.entity_id.iter().enumerate() {
            write!(f, "{}{segment}", if index == 0 { " " } else { ":" })?;
        }
        Ok(())
    }
}
