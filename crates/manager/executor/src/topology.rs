//! Builds the topology that workflow planning reads, from stored and from planned rows. Each function fails if a JSON
//! column is malformed.

use conclave_store::{DeploymentRows, FoldedNode, NewInstance, NewNode};
use conclave_types::ALLOW_REINSTALL_LABEL;
use conclave_workflow::Topology;
use conclave_workflow::rows::{Node, NodeInstance, null_as_default};
use serde_json::{Result, Value};

pub(crate) fn stored_topology(rows: &DeploymentRows) -> Result<Topology> {
    Ok(topology_of(rows, stored_nodes(rows)?, stored_instances(rows)?))
}

/// Returns a topology of these nodes and instances, with what the deployment itself contributes.
pub(crate) fn topology_of(rows: &DeploymentRows, nodes: Vec<Node>, instances: Vec<NodeInstance>) -> Topology {
    let mut topology = Topology::new(nodes, instances);
    let labels = rows.deployment.labels.iter();
    let allowing = labels.filter(|label| label.key == ALLOW_REINSTALL_LABEL);
    topology.disposable = allowing.map(|label| label.value.clone()).collect();
    topology.deployment = rows.deployment.id.to_string();
    topology.tenant = rows.deployment.owner.tenant_name.to_string();
    topology.is_uninstalled = rows.is_uninstalled;
    topology
}

pub(crate) fn stored_nodes(rows: &DeploymentRows) -> Result<Vec<Node>> {
    rows.nodes.iter().map(stored_node).collect()
}

pub(crate) fn stored_node(row: &FoldedNode) -> Result<Node> {
    Ok(Node {
        id: row.id.to_string(),
        type_hierarchy: row.type_hierarchy.clone(),
        host_id: row.host_id.as_ref().map(ToString::to_string),
        properties: row.properties.clone(),
        operations: null_as_default(&row.operations)?,
        relationships: null_as_default(&row.relationships)?,
        number_of_instances: Some(row.number_of_instances.into()),
        min_number_of_instances: Some(row.min_number_of_instances.into()),
        max_number_of_instances: Some(row.max_number_of_instances.into()),
    })
}

pub(crate) fn planned_node(row: &NewNode) -> Result<Node> {
    let [current, _, _, min, max] = row.instance_counts.map(|count| Some(count.into()));
    Ok(Node {
        id: row.id.clone(),
        type_hierarchy: null_as_default(&row.type_hierarchy)?,
        host_id: row.host_id.clone(),
        properties: row.properties.clone(),
        operations: null_as_default(&row.operations)?,
        relationships: null_as_default(&row.relationships)?,
        number_of_instances: current,
        min_number_of_instances: min,
        max_number_of_instances: max,
    })
}

fn stored_instances(rows: &DeploymentRows) -> Result<Vec<NodeInstance>> {
    let mut instances = Vec::new();
    for row in &rows.instances {
        instances.push(NodeInstance {
            id: row.id.to_string(),
            node_id: row.node_id.to_string(),
            state: Some(row.state.clone()),
            host_id: row.host_id.as_ref().map(ToString::to_string),
            relationships: null_as_default(&row.relationships)?,
            scaling_groups: null_as_default(&row.scaling_groups)?,
            system_properties: row.system_properties.clone(),
        });
    }
    Ok(instances)
}

/// Returns the instances after the start of an update or a scaling, which adds some and gives others these
/// relationships.
pub(crate) fn interim_instances(
    rows: &DeploymentRows,
    added: &[NewInstance],
    relationships: &[(String, Value)],
) -> Result<Vec<NodeInstance>> {
    let relationships = std::collections::HashMap::<_, _>::from_iter(relationships.iter().map(|(id, all)| (id, all)));
    let mut instances = stored_instances(rows)?;
    for instance in &mut instances {
        if let Some(changed) = relationships.get(&instance.id) {
            instance.relationships = null_as_default(*changed)?;
        }
    }
    for row in added {
        instances.push(NodeInstance {
            id: row.id.clone(),
            node_id: row.node_id.clone(),
            state: None,
            host_id: row.host_id.clone(),
            relationships: null_as_default(&row.relationships)?,
            scaling_groups: null_as_default(&row.scaling_groups)?,
            system_properties: Value::Null,
        });
    }
    Ok(instances)
}
