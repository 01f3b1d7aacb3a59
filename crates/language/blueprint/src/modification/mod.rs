//! Deployment modifications, which change the number of instances of nodes and scaling groups
//! (docs/reference/language.md#modifications).
//!
//! [`modify`] expands the templates again, reusing the existing instances, and reports what is added and removed.
//! Deployment updates use it too, with different templates before and after. [`Modification::instances_after_finish`]
//! returns the final set of instances.

mod difference;
mod instance_graph;
mod instance_selector;
mod request;

use rustc_hash::FxHashMap as HashMap;
use serde::ser::{Serialize, Serializer};

use crate::plan::Node;
use crate::topology::{Graph, IdSource, Instance, InstanceRelationship, Template, expand};
use crate::{BlueprintError, Map, Text};

pub use request::{Change, Changes};

use difference::{changed_relationships, instances_only_in};
use instance_graph::InstanceGraph;
use instance_selector::InstanceSelector;

/// The current instances, and the templates before and after a modification.
#[derive(Debug, Clone, Copy)]
pub struct ModificationInput<'s> {
    /// The new templates. Their instance counts are the stored counts, not the requested ones.
    pub nodes: &'s [Node],
    /// The templates from which the current instances were created.
    pub previous_nodes: &'s [Node],
    /// Scaling groups by name: `members`, `properties`.
    pub scaling_groups: &'s Map,
    /// The current instances.
    pub instances: &'s [Instance],
}

/// How a modification affects an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModificationKind {
    /// The instance is created.
    Added,
    /// The instance is deleted.
    Removed,
    /// The instance remains and gains relationships.
    Extended,
    /// The instance remains and loses relationships.
    Reduced,
}

impl ModificationKind {
    /// Returns the serialized name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Added => "added",
            Self::Removed => "removed",
            Self::Extended => "extended",
            Self::Reduced => "reduced",
        }
    }
}

/// An entry in one of the lists of a [`Modification`]. It has only the relationships that are relevant to that list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModifiedInstance {
    pub instance: Instance,
    /// `None` if the instance is listed only because it is related to a modified instance.
    pub kind: Option<ModificationKind>,
}

impl Serialize for ModifiedInstance {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.instance
            .serialize_with(serializer, self.kind.map(|kind| ("modification", kind.as_str())))
    }
}

/// The instances and relationships that a modification adds and removes.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct Modification {
    /// New instances with all their relationships, and related instances with their relationships to the new ones.
    pub added_and_related: Vec<ModifiedInstance>,
    /// Remaining instances that gain relationships, with those relationships, and the targets unless they are new.
    pub extended_and_related: Vec<ModifiedInstance>,
    /// Remaining instances that lose relationships, with those relationships, and the targets unless they are removed.
    pub reduced_and_related: Vec<ModifiedInstance>,
    /// Removed instances with all their relationships, and related instances with their relationships to the removed
    /// ones.
    pub removed_and_related: Vec<ModifiedInstance>,
    /// All relationships of each instance afterwards. The lists above compare only the targets, and not the types.
    #[serde(skip)]
    pub relationships: HashMap<Text, Vec<InstanceRelationship>>,
}

/// Computes a modification.
///
/// # Errors
/// If the topology cannot be expanded, `instances` are inconsistent with `previous_nodes`, or an `all_to_one`
/// relationship has several targets.
pub fn modify(
    input: &ModificationInput<'_>,
    changes: &Changes,
    ids: &mut dyn IdSource,
) -> Result<Modification, BlueprintError> {
    let graph = graph_of(input.nodes, input.scaling_groups)?;
    let previous_graph = graph_of(input.previous_nodes, input.scaling_groups)?;
    let before = InstanceGraph::before(input.instances, &previous_graph)?;
    let mut selector = InstanceSelector::new(&graph, &before, input.instances, changes);
    let taken = before.ids().cloned().collect();
    let expansion = expand(
        &graph,
        &mut |vertex, parent| selector.select(vertex, parent),
        taken,
        ids,
    )?;
    let after = InstanceGraph::after(&graph, expansion, &before)?;

    let added_and_related = instances_only_in(&after, &before, ModificationKind::Added);
    let removed_and_related = instances_only_in(&before, &after, ModificationKind::Removed);
    // Added and removed instances do not count as relationship changes.
    let extended_and_related = without_changed_in(
        changed_relationships(&after, &before, ModificationKind::Extended),
        &added_and_related,
    );
    let reduced_and_related = without_changed_in(
        changed_relationships(&before, &after, ModificationKind::Reduced),
        &removed_and_related,
    );
    Ok(Modification {
        added_and_related,
        extended_and_related,
        reduced_and_related,
        removed_and_related,
        relationships: after.into_relationships(),
    })
}

fn graph_of<'p>(nodes: &'p [Node], groups: &Map) -> Result<Graph<'p>, BlueprintError> {
    let templates = nodes.iter().map(Template::new).collect::<Result<Vec<_>, _>>()?;
    Graph::new(&templates, groups)
}

fn without_changed_in(list: Vec<ModifiedInstance>, other: &[ModifiedInstance]) -> Vec<ModifiedInstance> {
    let changed_ids: rustc_hash::FxHashSet<&Text> = other
        .iter()
        .filter(|modified| modified.kind.is_some())
        .map(|modified| &modified.instance.id)
        .collect();
    list.into_iter()
        .filter(|modified| !changed_ids.contains(&modified.instance.id))
        .collect()
}

impl Modification {
    /// Returns whether the modification changes nothing.
    pub fn is_empty(&self) -> bool {
        self.added_and_related.is_empty()
            && self.extended_and_related.is_empty()
            && self.reduced_and_related.is_empty()
            && self.removed_and_related.is_empty()
    }

    /// Returns the instances after the modification has started. New instances exist, and related instances have their
    /// new relationships, inserted next to the existing ones with the same target node.
    pub fn instances_after_start(&self, before: &[Instance]) -> Vec<Instance> {
        let mut related: HashMap<&Text, &ModifiedInstance> = HashMap::default();
        let mut added = Vec::new();
        for modified in &self.added_and_related {
            if modified.kind.is_some() {
                added.push(modified.instance.clone());
            } else {
                related.insert(&modified.instance.id, modified);
            }
        }
        let mut instances: Vec<Instance> = before.to_vec();
        for instance in &mut instances {
            let Some(modified) = related.get(&instance.id) else {
                continue;
            };
            for relationship in &modified.instance.relationships {
                let next_to = instance
                    .relationships
                    .iter()
                    .rposition(|own| own.target_name == relationship.target_name);
                let position = next_to.map_or(instance.relationships.len(), |position| position + 1);
                instance.relationships.insert(position, relationship.clone());
            }
        }
        instances.extend(added);
        instances
    }

    /// Returns the instances after the modification has finished, without the removed instances and the relationships
    /// to them.
    pub fn instances_after_finish(&self, before: &[Instance]) -> Vec<Instance> {
        let removed_ids: rustc_hash::FxHashSet<&Text> = self
            .removed_and_related
            .iter()
            .filter(|modified| modified.kind.is_some())
            .map(|modified| &modified.instance.id)
            .collect();
        let mut instances = self.instances_after_start(before);
        instances.retain(|instance| !removed_ids.contains(&instance.id));
        for instance in &mut instances {
            instance
                .relationships
                .retain(|relationship| !removed_ids.contains(&relationship.target_id));
        }
        instances
    }
}
