//! Detects relationship cycles and determines the host of each node
//! (docs/reference/language.md#nodes-and-relationships).

use super::context::Context;
use super::template_relationships::{CONTAINED_IN, NodeIndex};
use super::topological_sort::{cycle_message, topological_sort};
use super::types::entry_position;
use crate::BlueprintError;
use crate::plan::Node;

/// Reports cycles among the nodes, regardless of the relationship types that form them.
pub(super) fn report_cycles(context: &mut Context<'_>, nodes: &[Node], targets: &NodeIndex) {
    let edges: Vec<Vec<usize>> = nodes
        .iter()
        .enumerate()
        .map(|(index, node)| {
            let target_of = |relationship: &crate::plan::Relationship| targets.get(&relationship.target_id);
            node.relationships
                .iter()
                .filter_map(target_of)
                .filter(|target| *target != index)
                .collect()
        })
        .collect();
    for cycle in topological_sort(&edges).cycles {
        let message = cycle_message(&cycle, |index| &nodes[index].name);
        let name = &nodes[cycle[0]].name;
        let position = entry_position(context, "node_templates", name);
        context.fail(
            BlueprintError::logic(100, message, format!("node_templates.{name}")),
            position,
        );
    }
}

/// Returns the index of the node that contains `node`.
pub(super) fn container(node: &Node, targets: &NodeIndex) -> Option<usize> {
    let contained = node
        .relationships
        .iter()
        .find(|relationship| relationship.is_a(CONTAINED_IN))?;
    targets.get(&contained.target_id)
}

/// Sets the host of each node: the node itself, or the host of its container.
pub(super) fn assign_hosts(nodes: &mut [Node], targets: &NodeIndex, is_host: &[bool]) {
    let containers: Vec<Option<usize>> = nodes.iter().map(|node| container(node, targets)).collect();
    let mut is_visited = vec![false; nodes.len()];
    for start in 0..nodes.len() {
        let mut chain = Vec::new();
        let mut index = start;
        let host = loop {
            if let Some(host) = &nodes[index].host_id {
                break Some(host.clone());
            }
            if is_host[index] {
                break Some(nodes[index].name.clone());
            }
            // If this node was already visited, it either has no host or is part of a cycle, which was already
            // reported.
            if std::mem::replace(&mut is_visited[index], true) {
                break None;
            }
            chain.push(index);
            match containers[index] {
                Some(next) => index = next,
                None => break None,
            }
        };
        let Some(host) = host else { continue };
        nodes[index].host_id = Some(host.clone());
        for contained_node in chain {
            nodes[contained_node].host_id = Some(host.clone());
        }
    }
}
