//! Computes the differences between two instance graphs.

use indexmap::IndexMap;
use rustc_hash::{FxBuildHasher, FxHashMap as HashMap, FxHashSet as HashSet};

use super::instance_graph::{InstanceGraph, InstanceVertex, Link};
use super::{ModificationKind, ModifiedInstance};
use crate::Text;

/// The vertices to list, in order, each with its modification kind and the links to include.
#[derive(Default)]
struct Selection<'w> {
    selected: IndexMap<&'w Text, (&'w InstanceVertex, Option<ModificationKind>, Vec<&'w Link>), FxBuildHasher>,
}

impl<'w> Selection<'w> {
    fn entry(
        &mut self,
        vertex: &'w InstanceVertex,
    ) -> &mut (&'w InstanceVertex, Option<ModificationKind>, Vec<&'w Link>) {
        self.selected.entry(&vertex.id).or_insert((vertex, None, Vec::new()))
    }

    /// Returns the instances with their selected relationships, plus the containers of the instances that are in
    /// groups.
    fn into_list(self, graph: &InstanceGraph) -> Vec<ModifiedInstance> {
        let mut containers: IndexMap<Text, &InstanceVertex, FxBuildHasher> = IndexMap::default();
        let mut list = Vec::with_capacity(self.selected.len());
        for (vertex, kind, links) in self.selected.values() {
            if vertex.is_group {
                continue;
            }
            let relationships = links
                .iter()
                .filter_map(|link| link.relationship.clone())
                .collect::<Vec<_>>();
            for relationship in &relationships {
                let id = &relationship.target_id;
                if let Some(container) = graph.get(id).filter(|_| !self.selected.contains_key(id)) {
                    containers.insert(id.clone(), container);
                }
            }
            list.push(ModifiedInstance {
                instance: vertex.instance(relationships),
                kind: *kind,
            });
        }
        list.extend(containers.values().map(|vertex| ModifiedInstance {
            instance: vertex.instance(Vec::new()),
            kind: None,
        }));
        list
    }
}

/// Returns the vertices that are in `graph` but not in `other`, with all their links. The vertices linked to them are
/// included, with the links between the two.
pub(super) fn instances_only_in(
    graph: &InstanceGraph,
    other: &InstanceGraph,
    kind: ModificationKind,
) -> Vec<ModifiedInstance> {
    let exclusive_ids: HashSet<&Text> = graph.ids().filter(|id| other.get(id).is_none()).collect();
    let mut selection = Selection::default();
    if exclusive_ids.is_empty() {
        return Vec::new();
    }
    for vertex in graph.vertices() {
        if exclusive_ids.contains(&vertex.id) {
            let entry = selection.entry(vertex);
            entry.1 = Some(kind);
            entry.2 = vertex.links.iter().collect();
            for target in vertex.links.iter().filter_map(|link| graph.get(&link.to)) {
                selection.entry(target);
            }
        } else {
            let links: Vec<&Link> = vertex
                .links
                .iter()
                .filter(|link| exclusive_ids.contains(&link.to))
                .collect();
            if !links.is_empty() {
                selection.entry(vertex).2 = links;
            }
        }
    }
    selection.into_list(graph)
}

/// Returns the vertices of both graphs that have links in `graph` that are missing from `other`, with those links and
/// their targets.
pub(super) fn changed_relationships(
    graph: &InstanceGraph,
    other: &InstanceGraph,
    kind: ModificationKind,
) -> Vec<ModifiedInstance> {
    let mut selection = Selection::default();
    let mut known: HashMap<&Text, ()> = HashMap::default();
    for vertex in graph.vertices() {
        let Some(counterpart) = other.get(&vertex.id) else {
            continue;
        };
        known.clear();
        known.extend(counterpart.links.iter().map(|link| (&link.to, ())));
        let links: Vec<&Link> = vertex
            .links
            .iter()
            .filter(|link| !known.contains_key(&link.to))
            .collect();
        if links.is_empty() {
            continue;
        }
        for target in links.iter().filter_map(|link| graph.get(&link.to)) {
            selection.entry(target);
        }
        let entry = selection.entry(vertex);
        entry.1 = Some(kind);
        entry.2 = links;
    }
    selection.into_list(graph)
}
