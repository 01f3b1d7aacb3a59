//! Builds the scaling groups: the groups that scaling policies target, without the members that scale with their
//! containers (docs/reference/language.md#groups-and-scaling).

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasherDefault;

use conclave_yaml::SharedStr;

use super::containment::container;
use super::context::Context;
use super::template_relationships::NodeIndex;
use super::topological_sort::topological_sort;
use super::types::entry_position;
use crate::document::Named;
use crate::missing_plugins::Definition;
use crate::plan::Node;
use crate::{BlueprintError, Map, Value};

type FastMap<K, V> = HashMap<K, V, BuildHasherDefault<rustc_hash::FxHasher>>;

/// A group that a policy targets.
struct Group {
    members: Vec<SharedStr>,
    properties: Value,
}

/// Builds the scaling groups.
pub(super) fn build(context: &mut Context<'_>, policies: &Map, groups: &Map, nodes: &[Node]) -> Map {
    let mut scaling = targeted_groups(policies, groups);
    let Some(parents) = parents(context, &scaling) else {
        return Map::new();
    };
    if !context.report.is_clean() || context.report.missing_plugins.has_assumed(Definition::RelationshipType) {
        // Containment is only reliable if all nodes were built without errors, and all relationship types are known.
        return Map::new();
    }
    let targets = NodeIndex::new(nodes);
    let forest = Forest::new(nodes, &targets);
    check_containment(context, &scaling, &parents, &forest);
    remove_contained(&mut scaling, &parents, &forest);
    let plan_entry = |(name, group): (SharedStr, Group)| {
        let map = Map::from_iter([
            ("members", Value::from_iter(group.members)),
            ("properties", group.properties),
        ]);
        (name, map)
    };
    scaling.into_iter().map(plan_entry).collect()
}

fn targeted_groups(policies: &Map, groups: &Map) -> Named<Group> {
    let mut scaling = Named::default();
    for policy in policies.values() {
        let properties = policy.get("properties").cloned().unwrap_or_default();
        let names = policy.get("targets").and_then(Value::as_list).unwrap_or_default();
        for name in names.iter().filter_map(Value::as_str) {
            let members = groups.get(name).and_then(|group| group.get("members"));
            let members = members.and_then(Value::as_list).unwrap_or_default();
            let group = Group {
                members: members.iter().filter_map(Value::as_str).map(SharedStr::from).collect(),
                properties: properties.clone(),
            };
            scaling.insert(name.into(), group);
        }
    }
    scaling
}

/// Returns the parent group of each member. Returns `None` if the groups form a cycle or a member is in several groups.
fn parents(context: &mut Context<'_>, scaling: &Named<Group>) -> Option<FastMap<SharedStr, SharedStr>> {
    let errors_before = context.report.error_count();
    let edges: Vec<Vec<usize>> = scaling
        .values()
        .map(|group| {
            group
                .members
                .iter()
                .filter_map(|member| scaling.get_index_of(member))
                .collect()
        })
        .collect();
    let name_of = |index: usize| {
        scaling
            .get_index(index)
            .map(|(name, _)| name.clone())
            .unwrap_or_default()
    };
    for cycle in topological_sort(&edges).cycles {
        let names: Vec<SharedStr> = cycle.iter().map(|index| name_of(*index)).collect();
        let position = entry_position(context, "groups", &names[0]);
        let message = format!("Illegal group cycles found: {}", names.join(", "));
        context.fail(
            BlueprintError::logic(200, message, format!("groups.{}", names[0])),
            position,
        );
    }
    let mut parents: FastMap<SharedStr, SharedStr> = FastMap::default();
    for (name, group) in scaling {
        for member in &group.members {
            if let Some(other) = parents.insert(member.clone(), name.clone()) {
                let message = format!(
                    "Nodes and groups cannot be members in multiple groups, but member '{member}' belongs to the \
                     following multiple groups: {other}, {name}"
                );
                let position = entry_position(context, "groups", name);
                context.fail(BlueprintError::logic(201, message, format!("groups.{name}")), position);
            }
        }
    }
    (context.report.error_count() == errors_before).then_some(parents)
}

/// The containment trees of the nodes.
struct Forest<'n> {
    nodes: &'n [Node],
    positions: FastMap<SharedStr, usize>,
    containers: Vec<Option<usize>>,
    /// For each node, its outermost container, or the node itself.
    roots: Vec<usize>,
}

impl<'n> Forest<'n> {
    fn new(nodes: &'n [Node], targets: &NodeIndex) -> Self {
        let containers: Vec<Option<usize>> = nodes.iter().map(|node| container(node, targets)).collect();
        let mut roots: Vec<Option<usize>> = vec![None; nodes.len()];
        for start in 0..nodes.len() {
            let mut chain = Vec::new();
            let mut index = start;
            let root = loop {
                match (roots[index], containers[index]) {
                    (Some(root), _) => break root,
                    // Cycles are reported elsewhere. This bound only ensures that the loop terminates.
                    (None, Some(next)) if chain.len() <= nodes.len() => {
                        chain.push(index);
                        index = next;
                    }
                    _ => break index,
                }
            };
            roots[index] = Some(root);
            for contained_node in chain {
                roots[contained_node] = Some(root);
            }
        }
        Self {
            positions: nodes
                .iter()
                .enumerate()
                .map(|(index, node)| (node.name.clone(), index))
                .collect(),
            roots: roots
                .into_iter()
                .enumerate()
                .map(|(index, root)| root.unwrap_or(index))
                .collect(),
            containers,
            nodes,
        }
    }

    /// Returns the containers of a node, innermost first.
    fn ancestors(&self, node: usize) -> impl Iterator<Item = usize> + '_ {
        let mut index = node;
        let mut remaining = self.nodes.len();
        std::iter::from_fn(move || {
            index = self.containers[index]?;
            remaining = remaining.checked_sub(1)?;
            Some(index)
        })
    }
}

/// Returns the groups that enclose a member, innermost first.
fn enclosing_groups<'p>(parents: &'p FastMap<SharedStr, SharedStr>, member: &str) -> Vec<&'p SharedStr> {
    let mut groups = Vec::new();
    let mut index = parents.get(member);
    while let Some(group) = index {
        groups.push(group);
        index = parents.get(group);
    }
    groups
}

/// Checks that the nodes of each group can scale together. Any two of them must both be uncontained, or share a
/// container, or the outermost container of a contained node must be in the group too.
fn check_containment(
    context: &mut Context<'_>,
    scaling: &Named<Group>,
    parents: &FastMap<SharedStr, SharedStr>,
    forest: &Forest<'_>,
) {
    let outermost = |member: &str| enclosing_groups(parents, member).last().map(|group| (*group).clone());
    let mut members: FastMap<SharedStr, Vec<usize>> = FastMap::default();
    for member in parents.keys().filter(|member| !scaling.contains_key(&***member)) {
        let Some(index) = forest.positions.get(member) else {
            continue;
        };
        for group in enclosing_groups(parents, member) {
            members.entry(group.clone()).or_default().push(*index);
        }
    }
    for name in scaling.keys() {
        let Some(nodes) = members.get(name) else { continue };
        let roots: HashSet<usize> = nodes.iter().map(|node| forest.roots[*node]).collect();
        if roots.len() < 2 {
            continue;
        }
        let top = outermost(name).unwrap_or_else(|| name.clone());
        let has_root_outside_group = |node: &&usize| {
            let root = forest.roots[**node];
            root != **node && outermost(&forest.nodes[root].name).as_ref() != Some(&top)
        };
        let Some(one) = nodes
            .iter()
            .filter(has_root_outside_group)
            .min_by_key(|node| &forest.nodes[**node].name)
        else {
            continue;
        };
        let other = nodes.iter().find(|node| forest.roots[**node] != forest.roots[*one]);
        let other = other.map_or("another", |other| &forest.nodes[*other].name);
        let message = format!(
            "Node '{}' and '{other}' belong to some shared group but they are not contained in any shared node, \
             nor is any ancestor node of theirs.",
            forest.nodes[*one].name
        );
        let position = entry_position(context, "groups", name);
        context.fail(BlueprintError::logic(202, message, format!("groups.{name}")), position);
    }
}

/// Removes each member that is contained in another member of the same group, because it scales with its container. If
/// the container is in an outer group, the inner group is removed from that group instead.
fn remove_contained(scaling: &mut Named<Group>, parents: &FastMap<SharedStr, SharedStr>, forest: &Forest<'_>) {
    let mut removed: FastMap<SharedStr, HashSet<SharedStr>> = FastMap::default();
    for (member, direct) in parents {
        let Some(index) = forest.positions.get(member) else {
            continue;
        };
        let own = enclosing_groups(parents, member);
        for container in forest.ancestors(*index) {
            let name = &forest.nodes[container].name;
            if !parents.contains_key(name) {
                continue;
            }
            let others: HashSet<&SharedStr> = enclosing_groups(parents, name).into_iter().collect();
            let Some(shared_at) = own.iter().position(|group| others.contains(group)) else {
                continue;
            };
            let shared = own[shared_at];
            let follower = if shared == direct { member } else { own[shared_at - 1] };
            removed.entry(shared.clone()).or_default().insert(follower.clone());
        }
    }
    for (group, followers) in removed {
        if let Some(group) = scaling.get_mut(&group) {
            group.members.retain(|member| !followers.contains(member));
        }
    }
}
