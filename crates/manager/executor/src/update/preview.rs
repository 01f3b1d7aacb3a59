//! Predicts what an update does to each instance. Drift checks and failures can later cause more reinstalls.

use std::collections::{BTreeMap, HashMap};

use conclave_blueprint::Plan;
use conclave_blueprint::topology::Instance;
use conclave_model::{AffectedInstances, InstanceAction, StartUpdate};
use conclave_workflow::{UPDATE_OPERATIONS, UpdateDiff};

const CONTAINED_IN: &str = "cloudify.relationships.contained_in";

/// `instances` are the current and the added instances.
pub(super) fn affected_instances(
    plan: &Plan,
    instances: &[&Instance],
    difference: &UpdateDiff,
    options: &StartUpdate,
) -> Vec<AffectedInstances> {
    let nodes: HashMap<&str, _> = plan.nodes.iter().map(|node| (&*node.name, node)).collect();
    let by_id: HashMap<&str, &Instance> = instances.iter().map(|instance| (&*instance.id, *instance)).collect();
    let container = |instance: &&Instance| {
        let mut declared = nodes.get(&*instance.node_id)?.relationships.iter();
        let declared = declared.find(|declared| declared.type_hierarchy.iter().any(|name| &**name == CONTAINED_IN))?;
        let actual = instance
            .relationships
            .iter()
            .find(|actual| actual.target_name == declared.target_id)?;
        by_id.get(&*actual.target_id).copied()
    };
    let can_update = |instance: &Instance| {
        let operations = nodes.get(&*instance.node_id).map(|node| &node.operations);
        let is_mapped = |name: &&str| {
            operations
                .and_then(|all| all.get(name))
                .is_some_and(|found| !found.operation.is_empty())
        };
        UPDATE_OPERATIONS.iter().any(is_mapped)
    };
    let own_reinstall = |instance: &Instance| match () {
        () if options.reinstall_list.iter().any(|id| **id == *instance.id) => Some("It was selected for reinstall."),
        () if options.skip_reinstall || !difference.changed.contains(&*instance.id) => None,
        () if options.force_reinstall => Some("It changed, and reinstall is forced."),
        () => (!can_update(instance)).then_some("It changed, and the node has no update operation."),
    };
    let classify = |instance: &Instance| {
        let (id, mut containers) = (&*instance.id, std::iter::successors(container(&instance), container));
        Some(match own_reinstall(instance) {
            _ if difference.added.contains(id) => (InstanceAction::Add, "The new blueprint has more instances."),
            _ if difference.removed.contains(id) && nodes.contains_key(&*instance.node_id) => {
                (InstanceAction::Remove, "The new blueprint has fewer instances.")
            }
            _ if difference.removed.contains(id) => (InstanceAction::Remove, "The node is not in the new blueprint."),
            _ if !difference.started.contains(id) => return None,
            Some(reason) => (InstanceAction::Reinstall, reason),
            None if containers.any(|outer| own_reinstall(outer).is_some()) => {
                (InstanceAction::Reinstall, "Its container is reinstalled.")
            }
            None if difference.changed.contains(id) && can_update(instance) => {
                (InstanceAction::Update, "Its properties or operations changed.")
            }
            None => return None,
        })
    };
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for instance in instances {
        if let Some((action, reason)) = classify(instance) {
            groups
                .entry((action, &*instance.node_id, reason))
                .or_default()
                .push(instance.id.to_string());
        }
    }
    let group = |((action, node, reason), instance_ids): ((_, &str, &str), _)| AffectedInstances {
        action,
        node_id: node.to_owned(),
        instance_ids,
        reason: reason.to_owned(),
    };
    groups.into_iter().map(group).collect()
}
