//! Decides which instances are kept, and how many are added, in each container.

use rustc_hash::{FxHashMap as HashMap, FxHashSet as HashSet};

use super::instance_graph::InstanceGraph;
use super::request::{Change, Changes};
use crate::topology::{ExistingInstance, Graph, Instance, VertexId};
use crate::{BlueprintError, Text};

/// The existing instances, indexed by container, and the requested changes.
pub(super) struct InstanceSelector<'s> {
    graph: &'s Graph<'s>,
    /// All instances of each vertex. `by_container` holds the same instances by vertex and container.
    all: HashMap<VertexId, Vec<ExistingInstance>>,
    by_container: HashMap<(VertexId, Text), Vec<ExistingInstance>>,
    requested: HashMap<VertexId, &'s Change>,
    /// The group instances that each instance belongs to.
    groups: HashMap<Text, Vec<Text>>,
}

impl<'s> InstanceSelector<'s> {
    pub(super) fn new(
        graph: &'s Graph<'s>,
        before: &InstanceGraph,
        instances: &[Instance],
        changes: &'s Changes,
    ) -> Self {
        let mut selector = Self {
            graph,
            all: HashMap::default(),
            by_container: HashMap::default(),
            requested: HashMap::default(),
            groups: HashMap::default(),
        };
        for instance_vertex in before.vertices() {
            // The instances of a deleted template are removed with it.
            let Some(vertex) = graph.vertex(&instance_vertex.name) else {
                continue;
            };
            let existing = ExistingInstance {
                id: instance_vertex.id.clone(),
                host: instance_vertex.host.clone(),
            };
            for link in &instance_vertex.links {
                selector
                    .by_container
                    .entry((vertex, link.to.clone()))
                    .or_default()
                    .push(existing.clone());
            }
            selector.all.entry(vertex).or_default().push(existing);
        }
        for (name, change) in &changes.0 {
            selector
                .requested
                .extend(graph.vertex(name).map(|vertex| (vertex, change)));
        }
        for instance in instances {
            let groups = instance.scaling_groups.iter().map(|group| group.id.clone()).collect();
            selector.groups.insert(instance.id.clone(), groups);
        }
        selector
    }

    /// Returns the instances of a vertex to keep in one container instance, and the number of instances to add.
    pub(super) fn select(
        &mut self,
        vertex: VertexId,
        parent: Option<&Text>,
    ) -> Result<(Vec<ExistingInstance>, u64), BlueprintError> {
        let current = match parent {
            Some(parent) => self.by_container.remove(&(vertex, parent.clone())),
            None => self.all.remove(&vertex),
        }
        .unwrap_or_default();
        let count = current.len() as u64;
        let Some(change) = self.requested.get(&vertex) else {
            return Ok((current, self.graph.vertices[vertex].count.saturating_sub(count)));
        };
        if change.instances > count {
            return Ok((current, change.instances - count));
        }
        Ok((self.remaining(current, change), 0))
    }

    /// Returns the instances that remain after scaling in. It first removes those in the include hint, then the newest
    /// that are not in the exclude hint, and then the newest of the rest.
    fn remaining(&self, mut current: Vec<ExistingInstance>, change: &Change) -> Vec<ExistingInstance> {
        let ids: HashSet<&Text> = current.iter().map(|existing| &existing.id).collect();
        let hinted_ids = |hints: &[Text]| {
            let mut hinted_ids: Vec<Text> = Vec::new();
            for hint in hints {
                if ids.contains(hint) {
                    hinted_ids.push(hint.clone());
                } else if let Some(groups) = self.groups.get(hint) {
                    hinted_ids.extend(groups.iter().filter(|group| ids.contains(group)).cloned());
                }
            }
            hinted_ids
        };
        let remove = hinted_ids(&change.remove);
        let keep = hinted_ids(&change.keep);
        let keep: HashSet<Text> = keep.into_iter().collect();
        let mut surplus = (current.len() as u64).saturating_sub(change.instances);
        let mut removed: HashSet<Text> = HashSet::default();
        for id in remove {
            if surplus > 0 && removed.insert(id) {
                surplus -= 1;
            }
        }
        for respect_keep_hint in [true, false] {
            for existing in current.iter().rev() {
                if surplus > 0
                    && !(respect_keep_hint && keep.contains(&existing.id))
                    && removed.insert(existing.id.clone())
                {
                    surplus -= 1;
                }
            }
        }
        current.retain(|existing| !removed.contains(&existing.id));
        current
    }
}
