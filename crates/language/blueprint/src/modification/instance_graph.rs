//! The graph of node instances and group instances, before or after a modification.

use indexmap::IndexMap;
use rustc_hash::{FxBuildHasher, FxHashMap as HashMap, FxHashSet as HashSet};

use crate::topology::{
    Connection, ExpandedInstance, Expansion, Graph, GroupInstance, Instance, InstanceRelationship, TargetChoice,
    connect,
};
use crate::{BlueprintError, ErrorClass, Text};

/// An edge from one node instance or group instance to another.
#[derive(Debug, Clone)]
pub(super) struct Link {
    /// The target ID. For the containment of an instance that is in a group, this is the group instance.
    pub(super) to: Text,
    /// The relationship that the instance stores for this link; `None` for plain group membership.
    pub(super) relationship: Option<InstanceRelationship>,
}

/// A node instance or a group instance.
#[derive(Debug, Clone)]
pub(super) struct InstanceVertex {
    pub(super) id: Text,
    /// The name of the node or group.
    pub(super) name: Text,
    pub(super) is_group: bool,
    pub(super) host: Option<Text>,
    pub(super) scaling_groups: Vec<GroupInstance>,
    /// The links in relationship order. There is at most one link per target.
    pub(super) links: Vec<Link>,
}

impl InstanceVertex {
    fn link(&mut self, to: Text, relationship: Option<InstanceRelationship>) {
        match self.links.iter_mut().find(|link| link.to == to) {
            Some(link) => link.relationship = relationship,
            None => self.links.push(Link { to, relationship }),
        }
    }

    /// Returns the instance with the given relationships.
    pub(super) fn instance(&self, relationships: Vec<InstanceRelationship>) -> Instance {
        Instance {
            id: self.id.clone(),
            node_id: self.name.clone(),
            host_id: self.host.clone(),
            relationships,
            scaling_groups: self.scaling_groups.clone(),
        }
    }
}

/// All node instances and group instances, by ID.
#[derive(Debug, Default)]
pub(super) struct InstanceGraph {
    vertices: IndexMap<Text, InstanceVertex, FxBuildHasher>,
}

impl InstanceGraph {
    pub(super) fn vertices(&self) -> impl Iterator<Item = &InstanceVertex> {
        self.vertices.values()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &Text> {
        self.vertices.keys()
    }

    pub(super) fn get(&self, id: &str) -> Option<&InstanceVertex> {
        self.vertices.get(id)
    }

    pub(super) fn into_relationships(self) -> HashMap<Text, Vec<InstanceRelationship>> {
        let mut by_instance = HashMap::default();
        for (id, vertex) in self.vertices {
            let relationships = vertex.links.into_iter().filter_map(|link| link.relationship);
            by_instance.insert(id, relationships.collect());
        }
        by_instance
    }

    /// Builds the graph of the existing instances, which were created from the templates in `graph`.
    pub(super) fn before(instances: &[Instance], graph: &Graph<'_>) -> Result<Self, BlueprintError> {
        let mut instance_graph = Self::default();
        for instance in instances {
            let instance_vertex = InstanceVertex {
                id: instance.id.clone(),
                name: instance.node_id.clone(),
                is_group: false,
                host: instance.host_id.clone(),
                scaling_groups: instance.scaling_groups.clone(),
                links: Vec::with_capacity(instance.relationships.len()),
            };
            instance_graph.vertices.insert(instance.id.clone(), instance_vertex);
            for group in &instance.scaling_groups {
                let instance_vertex =
                    instance_graph
                        .vertices
                        .entry(group.id.clone())
                        .or_insert_with(|| InstanceVertex {
                            id: group.id.clone(),
                            name: group.name.clone(),
                            is_group: true,
                            host: None,
                            scaling_groups: Vec::new(),
                            links: Vec::new(),
                        });
                // As in Cloudify, the host of a group is the host of its members.
                instance_vertex.host = instance.host_id.clone();
            }
        }
        for instance in instances {
            instance_graph.link_instance(instance, graph)?;
        }
        Ok(instance_graph)
    }

    fn link_instance(&mut self, instance: &Instance, graph: &Graph<'_>) -> Result<(), BlueprintError> {
        let inconsistent = |reason: String| BlueprintError::new(ErrorClass::Key, reason, instance.id.to_string());
        let node = graph
            .vertex(&instance.node_id)
            .ok_or_else(|| inconsistent(format!("'{}' is not an instance of any node", instance.id)))?;
        let mut links: IndexMap<Text, Option<InstanceRelationship>, FxBuildHasher> = IndexMap::default();
        let mut container = None;
        for relationship in &instance.relationships {
            let target = graph.vertex(&relationship.target_name);
            if target.is_some_and(|target| graph.has_edge(node, target)) {
                links.insert(relationship.target_id.clone(), Some(relationship.clone()));
                continue;
            }
            // This relationship leads through the instance's groups to their container.
            let group = instance.scaling_groups.first().ok_or_else(|| {
                inconsistent(format!(
                    "'{}' has a relationship that its node does not have",
                    instance.id
                ))
            })?;
            links.insert(group.id.clone(), Some(relationship.clone()));
            container = Some(relationship.target_id.clone());
        }
        if let Some(group) = instance.scaling_groups.first() {
            links.entry(group.id.clone()).or_insert(None);
        }
        if let Some(instance_vertex) = self.vertices.get_mut(&instance.id) {
            instance_vertex.links = links
                .into_iter()
                .map(|(to, stored)| Link {
                    to,
                    relationship: stored,
                })
                .collect();
        }
        let outer = instance
            .scaling_groups
            .iter()
            .skip(1)
            .map(|group| group.id.clone())
            .chain(container);
        for (group, outer) in instance.scaling_groups.iter().zip(outer) {
            if let Some(instance_vertex) = self.vertices.get_mut(&group.id) {
                instance_vertex.link(outer, None);
            }
        }
        Ok(())
    }

    /// Builds the graph of an expansion. The current target of an `all_to_one` relationship is kept, even if it was
    /// selected for removal.
    pub(super) fn after(graph: &Graph<'_>, mut expansion: Expansion, before: &Self) -> Result<Self, BlueprintError> {
        let targets = before.targets_by_relationship();
        let mut expanded: HashMap<Text, usize> = expansion
            .instances
            .iter()
            .enumerate()
            .map(|(index, expanded)| (expanded.id.clone(), index))
            .collect();
        let mut kept: Vec<ExpandedInstance> = Vec::new();
        let next = expansion.instances.len();
        let mut choose_target = |connection: &Connection| {
            let [source, target] = [connection.source, connection.target].map(|vertex| &graph.vertices[vertex]);
            let relationship = source.node.and_then(|node| node.relationships.get(connection.position));
            let type_name = relationship
                .map(|relationship| relationship.type_name.clone())
                .unwrap_or_else(|| "".into());
            let Some(ids) = targets.get(&(source.name.clone(), target.name.clone(), type_name)) else {
                return Ok(TargetChoice::Any);
            };
            let mut ids = ids.iter();
            let (Some(id), None) = (ids.next(), ids.next()) else {
                let message = format!(
                    "Expected exactly one target id for relationship {}->{}",
                    source.name, target.name
                );
                return Err(BlueprintError::new(
                    ErrorClass::IllegalAllToOneState,
                    message,
                    format!("nodes.{}", source.name),
                ));
            };
            let index = *expanded.entry(id.clone()).or_insert_with(|| {
                let host = before.get(id).and_then(|instance_vertex| instance_vertex.host.clone());
                let vertex = connection.target;
                kept.push(ExpandedInstance {
                    id: id.clone(),
                    vertex,
                    parent: None,
                    host,
                });
                next + kept.len() - 1
            });
            Ok(TargetChoice::Instance(index))
        };
        let mut instance_targets = connect(graph, &expansion, &mut choose_target)?;
        instance_targets.resize_with(next + kept.len(), Vec::new);
        expansion.instances.extend(kept);
        let mut instance_graph = Self::default();
        for (index, expanded) in expansion.instances.iter().enumerate() {
            let instance_vertex = build_vertex(graph, &expansion, index, &instance_targets[index], before);
            instance_graph.vertices.insert(expanded.id.clone(), instance_vertex);
        }
        Ok(instance_graph)
    }

    /// Returns the target instances in use, by source node, target node and relationship type.
    fn targets_by_relationship(&self) -> HashMap<(Text, Text, Text), HashSet<Text>> {
        let mut targets: HashMap<_, HashSet<Text>> = HashMap::default();
        for instance_vertex in self.vertices.values() {
            for relationship in instance_vertex
                .links
                .iter()
                .filter_map(|link| link.relationship.as_ref())
            {
                let key = (
                    instance_vertex.name.clone(),
                    relationship.target_name.clone(),
                    relationship.type_name.clone(),
                );
                targets.entry(key).or_default().insert(relationship.target_id.clone());
            }
        }
        targets
    }
}

fn build_vertex(
    graph: &Graph<'_>,
    expansion: &Expansion,
    index: usize,
    instance_targets: &[(usize, usize)],
    before: &InstanceGraph,
) -> InstanceVertex {
    let expanded = &expansion.instances[index];
    let vertex = &graph.vertices[expanded.vertex];
    let parent = expanded.parent.map(|parent| &expansion.instances[parent]);
    let Some(instance) = expansion.instance(graph, index, instance_targets) else {
        let links = parent.map(|parent| Link {
            to: parent.id.clone(),
            relationship: None,
        });
        return InstanceVertex {
            id: expanded.id.clone(),
            name: vertex.name.clone(),
            is_group: true,
            host: expanded.host.clone(),
            scaling_groups: Vec::new(),
            links: links.into_iter().collect(),
        };
    };
    let old = before.get(&expanded.id);
    // A contained instance that is in a group is linked to the group instead of the container.
    let group = parent.filter(|parent| graph.vertices[parent.vertex].is_group());
    let containment = vertex
        .containment
        .and_then(|position| vertex.node?.relationships.get(position));
    let mut links = Vec::with_capacity(instance.relationships.len() + 1);
    let mut in_group = false;
    for relationship in instance.relationships {
        let contains = containment.is_some_and(|containment| {
            containment.type_name == relationship.type_name && containment.target_id == relationship.target_name
        });
        let to = match group.filter(|_| contains && !in_group) {
            Some(group) => {
                in_group = true;
                group.id.clone()
            }
            None => relationship.target_id.clone(),
        };
        links.push(Link {
            to,
            relationship: Some(relationship),
        });
    }
    if let Some(group) = group.filter(|_| !in_group) {
        links.push(Link {
            to: group.id.clone(),
            relationship: None,
        });
    }
    InstanceVertex {
        id: expanded.id.clone(),
        name: vertex.name.clone(),
        is_group: false,
        host: old.map_or(instance.host_id, |old| old.host.clone()),
        scaling_groups: old.map_or(instance.scaling_groups, |old| old.scaling_groups.clone()),
        links,
    }
}
