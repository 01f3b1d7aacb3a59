//! The graph of node templates and scaling groups: how they are nested, and which templates are connected.

use rustc_hash::{FxHashMap as HashMap, FxHashSet as HashSet};

use crate::plan::{Node, Relationship};
use crate::{BlueprintError, ErrorClass, Map, Text, Value};

/// The index of a template or group. Templates come first.
pub(crate) type VertexId = usize;

const DEPENDS_ON: &str = "cloudify.relationships.depends_on";
const CONNECTED_TO: &str = "cloudify.relationships.connected_to";
const CONTAINED_IN: &str = "cloudify.relationships.contained_in";

/// The data that expansion needs about a node template, whether it comes from a plan or from the store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Template<'p> {
    pub(crate) node: &'p Node,
    /// The number of instances per container.
    pub(crate) count: u64,
}

impl<'p> Template<'p> {
    /// Creates a template from a node of an evaluated plan.
    ///
    /// # Errors
    /// If the instance count is not a number.
    pub(crate) fn new(node: &'p Node) -> Result<Self, BlueprintError> {
        let count = count_of(node.scalable(), &["nodes", &node.name, "capabilities", "scalable"])?;
        Ok(Self { node, count })
    }
}

fn count_of(properties: &Map, path: &[&str]) -> Result<u64, BlueprintError> {
    let value = properties.get("current_instances");
    let count = match value {
        // A negative count is treated as zero, because there is nothing to remove.
        Some(Value::Int(count)) => Some(u64::try_from(*count).unwrap_or(0)),
        Some(Value::BigInt(digits)) => Some(if digits.starts_with('-') { 0 } else { u64::MAX }),
        Some(Value::Bool(count)) => Some(u64::from(*count)),
        // The cast saturates, and NaN becomes zero.
        Some(Value::Float(count)) => Some(*count as u64),
        _ => None,
    };
    count.ok_or_else(|| {
        let formatted = value.map_or_else(|| "nothing".to_owned(), Value::to_string);
        let message = format!("the number of instances is {formatted}, which is not a number");
        BlueprintError::new(ErrorClass::Type, message, path.join("."))
    })
}

/// A template or a scaling group.
#[derive(Debug)]
pub(crate) struct Vertex<'p> {
    pub(crate) name: Text,
    /// `None` for a group.
    pub(crate) node: Option<&'p Node>,
    /// The number of instances per container.
    pub(crate) count: u64,
    /// The enclosing vertices: none, one, or several for a group whose members have different containers.
    pub(crate) parents: Vec<VertexId>,
    /// The index of the containment relationship. If the template is in groups, the containment leads through them.
    pub(crate) containment: Option<usize>,
}

impl Vertex<'_> {
    pub(crate) fn is_group(&self) -> bool {
        self.node.is_none()
    }
}

/// A relationship other than containment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection {
    pub(crate) source: VertexId,
    pub(crate) target: VertexId,
    /// The index among the source's relationships.
    pub(crate) position: usize,
    /// Whether all source instances connect to the same single target instance.
    pub(crate) to_one: bool,
}

/// The graph of templates and groups.
#[derive(Debug)]
pub(crate) struct Graph<'p> {
    pub(crate) vertices: Vec<Vertex<'p>>,
    /// Ordered by template, and then by relationship.
    pub(crate) connections: Vec<Connection>,
    /// All vertices, with containers before their contents.
    pub(crate) order: Vec<VertexId>,
    connected: HashSet<(VertexId, VertexId)>,
    by_name: HashMap<Text, VertexId>,
    /// For each vertex, the innermost enclosing group and the number of enclosing groups.
    groups: Vec<(Option<VertexId>, usize)>,
}

impl<'p> Graph<'p> {
    /// Builds the graph.
    ///
    /// # Errors
    /// If a relationship or group refers to an unknown name, or a relationship does not derive from one of the three
    /// base types or has an unknown connection type.
    pub(crate) fn new(templates: &[Template<'p>], groups: &Map) -> Result<Self, BlueprintError> {
        let mut graph = Self {
            vertices: Vec::with_capacity(templates.len() + groups.len()),
            connections: Vec::new(),
            order: Vec::new(),
            connected: HashSet::default(),
            groups: Vec::new(),
            by_name: HashMap::default(),
        };
        for template in templates {
            graph.add(template.node.name.clone(), Some(template.node), template.count);
        }
        for (name, group) in groups.iter() {
            let empty = Map::new();
            let properties = group.get("properties").and_then(Value::as_map).unwrap_or(&empty);
            let count = count_of(properties, &["scaling_groups", name, "properties"])?;
            graph.add(name.clone(), None, count);
        }
        graph.add_group_members(groups)?;
        for source in 0..templates.len() {
            graph.add_relationships(source)?;
        }
        graph.order = graph.containers_first()?;
        graph.find_groups();
        Ok(graph)
    }

    fn add(&mut self, name: Text, node: Option<&'p Node>, count: u64) {
        self.by_name.insert(name.clone(), self.vertices.len());
        self.vertices.push(Vertex {
            name,
            node,
            count,
            parents: Vec::new(),
            containment: None,
        });
    }

    /// Returns the vertex with this name.
    pub(crate) fn vertex(&self, name: &str) -> Option<VertexId> {
        self.by_name.get(name).copied()
    }

    /// Returns whether a relationship or membership leads directly from `source` to `target`, with no group in between.
    pub(crate) fn has_edge(&self, source: VertexId, target: VertexId) -> bool {
        self.vertices[source].parents.contains(&target) || self.connected.contains(&(source, target))
    }

    /// Returns the vertex that a relationship or group refers to, or an error if it does not exist.
    fn require_vertex(&self, name: &str, path: &str) -> Result<VertexId, BlueprintError> {
        self.vertex(name)
            .ok_or_else(|| BlueprintError::new(ErrorClass::Key, format!("there is no node or group '{name}'"), path))
    }

    fn add_group_members(&mut self, groups: &Map) -> Result<(), BlueprintError> {
        for (name, group) in groups.iter() {
            let path = format!("scaling_groups.{name}.members");
            let outer = self.require_vertex(name, &path)?;
            for member in group.get("members").and_then(Value::as_list).unwrap_or_default() {
                let member = self.require_vertex(member.as_str().unwrap_or_default(), &path)?;
                // If a member is in two groups, the later one wins. This cannot happen in a parsed blueprint.
                self.vertices[member].parents = vec![outer];
            }
        }
        Ok(())
    }

    /// Adds the relationships of a template. Of two relationships to the same target, the later one wins. If the source
    /// is in a group, its containment relationship leads to that group, so it does not conflict with the others.
    fn add_relationships(&mut self, source: VertexId) -> Result<(), BlueprintError> {
        let Some(node) = self.vertices[source].node else {
            return Ok(());
        };
        let group = self.vertices[source].parents.first().copied();
        let mut by_target: Vec<(VertexId, usize)> = Vec::with_capacity(node.relationships.len());
        let mut seen: HashMap<VertexId, usize> = HashMap::default();
        for (position, relationship) in node.relationships.iter().enumerate() {
            let path = || format!("nodes.{}.relationships[{position}]", node.name);
            let target = self.require_vertex(&relationship.target_id, &path())?;
            if let (true, Some(group)) = (relationship.is_a(CONTAINED_IN), group) {
                self.contain_group(group, target)?;
                self.vertices[source].containment = Some(position);
                continue;
            }
            match seen.get(&target) {
                Some(index) => by_target[*index] = (target, position),
                None => {
                    seen.insert(target, by_target.len());
                    by_target.push((target, position));
                }
            }
        }
        by_target.sort_unstable_by_key(|(_, position)| *position);
        for (target, position) in by_target {
            let relationship = &node.relationships[position];
            if relationship.is_a(CONTAINED_IN) {
                self.vertices[source].containment = Some(position);
                self.vertices[source].parents = vec![target];
            } else if relationship.is_a(CONNECTED_TO) || relationship.is_a(DEPENDS_ON) {
                let path = || format!("nodes.{}.relationships[{position}]", node.name);
                let to_one = is_to_one(relationship, &path)?;
                self.connected.insert((source, target));
                self.connections.push(Connection {
                    source,
                    target,
                    position,
                    to_one,
                });
            } else {
                let message = format!(
                    "'{}' is none of depends_on, connected_to, contained_in",
                    relationship.type_name
                );
                let path = format!("nodes.{}.relationships[{position}]", node.name);
                return Err(BlueprintError::new(ErrorClass::UnsupportedRelationship, message, path));
            }
        }
        Ok(())
    }

    /// Places the outermost group that encloses `group` in `container`.
    fn contain_group(&mut self, group: VertexId, container: VertexId) -> Result<(), BlueprintError> {
        let mut top = group;
        let mut steps = 0;
        while let Some(outer) = self.vertices[top]
            .parents
            .iter()
            .copied()
            .find(|outer| self.vertices[*outer].is_group())
        {
            top = outer;
            steps += 1;
            if steps > self.vertices.len() {
                return Err(cycle_error(&self.vertices[group].name));
            }
        }
        if !self.vertices[top].parents.contains(&container) {
            self.vertices[top].parents.push(container);
        }
        Ok(())
    }

    /// Sorts the vertices topologically, with containers before their contents.
    ///
    /// # Errors
    /// If the containment has a cycle.
    fn containers_first(&self) -> Result<Vec<VertexId>, BlueprintError> {
        let mut pending_parents: Vec<usize> = self.vertices.iter().map(|vertex| vertex.parents.len()).collect();
        let mut children: Vec<Vec<VertexId>> = vec![Vec::new(); self.vertices.len()];
        for (id, vertex) in self.vertices.iter().enumerate() {
            for parent in &vertex.parents {
                children[*parent].push(id);
            }
        }
        let mut order: Vec<VertexId> = (0..self.vertices.len())
            .filter(|id| pending_parents[*id] == 0)
            .collect();
        let mut next = 0;
        while let Some(id) = order.get(next).copied() {
            next += 1;
            for child in &children[id] {
                pending_parents[*child] -= 1;
                if pending_parents[*child] == 0 {
                    order.push(*child);
                }
            }
        }
        if order.len() < self.vertices.len() {
            let stuck = pending_parents
                .iter()
                .position(|pending_parents| *pending_parents > 0)
                .unwrap_or_default();
            return Err(cycle_error(&self.vertices[stuck].name));
        }
        Ok(order)
    }

    fn find_groups(&mut self) {
        let mut groups = vec![(None, 0); self.vertices.len()];
        for id in &self.order {
            let Some(parent) = self.vertices[*id].parents.first().copied() else {
                continue;
            };
            let (above, count) = groups[parent];
            groups[*id] = if self.vertices[parent].is_group() {
                (Some(parent), count + 1)
            } else {
                (above, count)
            };
        }
        self.groups = groups;
    }

    /// Returns the innermost group that encloses both vertices, directly or through their containers.
    pub(crate) fn shared_group(&self, one: VertexId, other: VertexId) -> Option<VertexId> {
        let mut one = self.groups[one];
        let mut other = self.groups[other];
        loop {
            match (one.0, other.0) {
                (Some(left), Some(right)) if left == right => return Some(left),
                (Some(left), Some(_)) if one.1 >= other.1 => one = self.groups[left],
                (Some(_), Some(right)) => other = self.groups[right],
                _ => return None,
            }
        }
    }
}

fn is_to_one(relationship: &Relationship, path: &dyn Fn() -> String) -> Result<bool, BlueprintError> {
    match relationship.properties.get("connection_type").and_then(Value::as_str) {
        Some("all_to_all") => Ok(false),
        Some("all_to_one") => Ok(true),
        _ => {
            let message = "the connection type is neither all_to_all nor all_to_one";
            Err(BlueprintError::new(
                ErrorClass::IllegalConnectedToConnectionType,
                message,
                path(),
            ))
        }
    }
}

fn cycle_error(name: &str) -> BlueprintError {
    BlueprintError::logic(100, format!("'{name}' contains itself"), format!("nodes.{name}"))
}
