//! Describes the forecast of an update's workflow for its users. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use conclave_blueprint::Plan;
use conclave_blueprint::plan::Node;
use conclave_blueprint::topology::Instance;
use conclave_blueprint::update::{Action as StepAction, EntityIdSegment, EntityType, Step};
use conclave_model::AffectedInstances;
use conclave_store::DeploymentRows;
use conclave_workflow::{Action, Change, Forecast, PendingChanges, Topology, UpdateDiff};

use super::components::{PlannedComponent, planned_components};
use crate::preview::grouped;

const SHARED_RESOURCE: &str = "cloudify.nodes.SharedResource";

/// The effect of an update on one deployment.
#[derive(Debug, Default)]
pub struct Preview {
    pub affected: Vec<AffectedInstances>,
    /// The instances that are reinstalled only if a check or an operation has a certain result.
    pub possibly_affected: Vec<AffectedInstances>,
    /// What the user has skipped, and a later update will do.
    pub pending: Vec<AffectedInstances>,
    pub components: Vec<PlannedComponent>,
    /// One sentence for each changed file and plugin.
    pub changed_code: Vec<String>,
    /// The deployment that each shared resource of the new plan names, by node, unless a function computes it later.
    pub shared_deployments: BTreeMap<String, String>,
}

fn shared_deployments(plan: &Plan) -> BTreeMap<String, String> {
    let is_shared = |node: &&Node| node.type_hierarchy.iter().any(|name| **name == *SHARED_RESOURCE);
    let named = |node: &Node| {
        let id = node.properties.get("resource_config")?.get("deployment")?.get("id")?;
        Some((node.name.to_string(), id.as_str()?.to_owned()))
    };
    plan.nodes.iter().filter(is_shared).filter_map(named).collect()
}

pub(super) fn preview_update(
    plan: &Plan,
    rows: &DeploymentRows,
    mut forecast: Forecast,
    pending: Vec<Change>,
    changed_code: Vec<String>,
) -> Preview {
    let new_nodes: HashSet<&str> = plan.nodes.iter().map(|node| &*node.name).collect();
    let old_instances: HashSet<&str> = rows.instances.iter().map(|row| &*row.id).collect();
    for change in &mut forecast.certain {
        change.reason = match change.action {
            Action::Create if old_instances.contains(&*change.instance) => "An earlier update skipped its install.",
            Action::Create => "The new blueprint has more instances.",
            Action::Delete if new_nodes.contains(&*change.node) => "The new blueprint has fewer instances.",
            Action::Delete => "The node is not in the new blueprint.",
            Action::Reinstall | Action::Update => change.reason,
        };
    }
    let affected = grouped(forecast.certain);
    Preview {
        possibly_affected: grouped(forecast.possible),
        pending: grouped(pending),
        changed_code,
        shared_deployments: shared_deployments(plan),
        components: planned_components(plan, Some(rows), &affected, &forecast.child_workflows),
        affected,
    }
}

/// Returns a step for each node that changes only because an earlier update has skipped that. `cfy` derives its whole
/// preview from the steps.
pub(super) fn pending_steps(declared: &UpdateDiff, with_pending: &UpdateDiff, topology: &Topology) -> Vec<Step> {
    let nodes_of = |all: &BTreeSet<String>, known: &BTreeSet<String>| {
        BTreeSet::from_iter(all.difference(known).map(|id| topology.node_of(id)))
    };
    let path = |names: &[&str]| Vec::from_iter(names.iter().map(|name| EntityIdSegment::Name((*name).into())));
    let mut steps = Vec::new();
    for node in nodes_of(&with_pending.added, &declared.added) {
        steps.push(Step::new(StepAction::Add, EntityType::Node, path(&["nodes", node])));
    }
    for node in nodes_of(&with_pending.changed, &declared.changed) {
        let entity = path(&["nodes", node, "pending_reinstall"]);
        steps.push(Step::new(StepAction::Modify, EntityType::Property, entity));
    }
    steps
}

/// Returns a step for each changed file that `update` operations apply. `cfy` would announce a reinstall for the step
/// of any other node.
pub(super) fn file_steps(difference: &UpdateDiff, forecast: &Forecast) -> Vec<Step> {
    let updates = forecast.certain.iter().filter(|change| change.action == Action::Update);
    let mut steps = Vec::new();
    for node in BTreeSet::from_iter(updates.map(|change| change.node.as_str())) {
        for file in difference.changed_files.get(node).into_iter().flatten() {
            let entity = ["nodes", node, "files", file].map(|name| EntityIdSegment::Name(name.into()));
            steps.push(Step::new(StepAction::Modify, EntityType::Property, entity.to_vec()));
        }
    }
    steps
}

/// Returns the changes that a later update will make. `node_of` returns an instance's node.
pub(super) fn describe_pending<'t>(
    pending: &BTreeMap<String, PendingChanges>,
    node_of: impl Fn(&str) -> &'t str,
) -> Vec<Change> {
    let mut changes = Vec::new();
    for (instance, skipped) in pending {
        let has_relationships = !skipped.pending_relationships.is_empty();
        let kinds = [
            (skipped.pending_install, Action::Create, "Its install is skipped."),
            (
                skipped.pending_reinstall,
                Action::Reinstall,
                "Its reinstall is skipped.",
            ),
            (has_relationships, Action::Update, "Its new relationships are skipped."),
        ];
        for (_, action, reason) in kinds.into_iter().filter(|(is_skipped, ..)| *is_skipped) {
            changes.push(Change {
                instance: instance.clone(),
                node: node_of(instance).to_owned(),
                action,
                reason,
            });
        }
    }
    changes
}

/// Returns the effect of creating a component's child with this plan and these instances.
pub fn preview_creation(plan: &Plan, instances: &[Instance]) -> Preview {
    let affected = grouped(instances.iter().map(|instance| Change {
        instance: instance.id.to_string(),
        node: instance.node_id.to_string(),
        action: Action::Create,
        reason: "Its deployment is created.",
    }));
    Preview {
        components: planned_components(plan, None, &affected, &BTreeMap::new()),
        affected,
        ..Preview::default()
    }
}
