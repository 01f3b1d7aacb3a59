//! The scale workflow. It adds or removes instances with a deployment modification, and installs or uninstalls them
//! while the modification is open. A partial failure is rolled back.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::{Effect, NextAction, Phase, PlanError, is_set, require_installed};
use crate::engine::GraphOutcome;
use crate::rows::ScalingGroups;
use crate::topology::Topology;

/// The requested instance count of a scalable entity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scaling {
    /// A node or a scaling group.
    pub entity: String,
    /// The instance count per container.
    pub instances: i64,
    /// The instances to remove first.
    pub include: Vec<String>,
    /// The instances to keep as long as others can be removed.
    pub exclude: Vec<String>,
}

/// The number of phases with which `abort_started` undoes an unfinished modification.
const ABORT_PHASES: usize = 3;
pub(super) const ABORT_STARTED: &str = "abort_started_rollback";

/// Returns the completed phases that concern the current modification: the abandoned one, or else the workflow's own.
pub(super) fn current_stage<'p>(parameters: &Value, completed: &'p [Phase]) -> &'p [Phase] {
    completed
        .get(ABORT_PHASES..)
        .filter(|_| is_set(parameters, "abort_started"))
        .unwrap_or(completed)
}

pub(super) fn next(parameters: &Value, completed: &[Phase]) -> NextAction {
    match (is_set(parameters, "abort_started"), completed) {
        (true, []) => NextAction::Effect(Effect::FindAbandonedModification),
        (true, [_]) => NextAction::Graph(ABORT_STARTED.into()),
        (true, [_, _]) => NextAction::Effect(Effect::RollBackAbandonedModification),
        (true, [_, undo, _]) if !undo.ignored_failures.is_empty() => {
            NextAction::End(GraphOutcome::Failed(describe_leftovers(undo)))
        }
        _ => next_of_own_modification(parameters, current_stage(parameters, completed)),
    }
}

fn next_of_own_modification(parameters: &Value, completed: &[Phase]) -> NextAction {
    let is_growing = match delta(parameters) {
        Ok(0) => return NextAction::End(GraphOutcome::Succeeded),
        Ok(delta) => delta > 0,
        Err(error) => return NextAction::End(GraphOutcome::Failed(error.to_string())),
    };
    let graph = |suffix: &str| {
        let entity = parameters["scalable_entity_name"].as_str().unwrap_or_default();
        NextAction::Graph(format!("{entity}_{suffix}"))
    };
    let Some(main) = completed.get(1) else {
        return match (completed, is_growing) {
            ([], _) => NextAction::Effect(Effect::StartModification),
            (_, true) => graph("install"),
            (_, false) => graph("uninstall"),
        };
    };
    let may_roll_back = parameters["rollback_if_failed"] != Value::Bool(false);
    let last = completed.len() - 2;
    match (&main.outcome, last) {
        (GraphOutcome::Succeeded, 0) => NextAction::Effect(Effect::FinishModification),
        (GraphOutcome::Failed(_), 0) if may_roll_back && is_growing => graph("rollback"),
        (GraphOutcome::Failed(_), 0) if may_roll_back => NextAction::Effect(Effect::RollBackModification),
        (GraphOutcome::Failed(_), 1) if may_roll_back && is_growing => NextAction::Effect(Effect::RollBackModification),
        (GraphOutcome::Failed(reason), 2) if !completed[2].ignored_failures.is_empty() => {
            let leftovers = describe_leftovers(&completed[2]);
            NextAction::End(GraphOutcome::Failed(format!("{reason}\n{leftovers}")))
        }
        _ => NextAction::End(main.outcome.clone()),
    }
}

/// Names the instances that an undone scaling has forgotten although their uninstall has failed. Keeping them would
/// block the deployment, because a `delete` often fails only for want of the resource that `create` has not made.
fn describe_leftovers(undo: &Phase) -> String {
    format!(
        "The scaling was undone, but the uninstall of these instances failed, so check whether their resources still \
         exist: {}",
        Vec::from_iter(undo.ignored_failures.iter().map(String::as_str)).join(", ")
    )
}

/// Parses `delta`, which may be a number or a string.
pub(super) fn delta(parameters: &Value) -> Result<i64, PlanError> {
    let value = &parameters["delta"];
    let number = value.as_i64().or_else(|| value.as_str()?.trim().parse().ok());
    number.ok_or_else(|| PlanError::Parameter(format!("The delta parameter must be a number. Got: {value}")))
}

/// Returns the entity to scale and its new instance count. `groups` are the deployment's scaling groups.
pub(super) fn requested_scaling(
    parameters: &Value,
    topology: &Topology,
    groups: &ScalingGroups,
) -> Result<Scaling, PlanError> {
    let rejected = |text: String| Err(PlanError::Parameter(text));
    let delta = delta(parameters)?;
    let named = parameters["scalable_entity_name"]
        .as_str()
        .or(parameters["node_id"].as_str());
    let named = named.unwrap_or_default();
    let list = |key: &str| -> Vec<String> {
        let items = parameters[key]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        items.chain(parameters[key].as_str()).map(str::to_owned).collect()
    };
    let include = list("include_instances");
    let exclude = list("exclude_instances");
    if delta > 0 && !(include.is_empty() && exclude.is_empty()) {
        return rejected("Instances cannot be included or excluded when scaling up.".into());
    }
    let (entity, counts) = match groups.get(named) {
        Some(group) => (named, group.counts),
        None => {
            let node = if is_set(parameters, "scale_compute") {
                topology.host_node(named)
            } else {
                Some(named)
            };
            let node = node.unwrap_or(named);
            let Some(counts) = topology.instance_counts(node) else {
                return rejected(format!("No scalable entity named {named} was found"));
            };
            (node, counts)
        }
    };
    let current = counts.current_instances.unwrap_or(1);
    let instances = current + delta;
    if instances < 0 {
        return rejected(format!(
            "Provided delta: {delta} is illegal. current number of instances of entity {named} is {current}"
        ));
    }
    let min = counts.min_instances;
    let max = counts.max_instances.filter(|max| *max >= 0);
    if min.is_some_and(|min| instances < min) || max.is_some_and(|max| instances > max) {
        let max = max.map_or_else(|| "any number of".to_owned(), |max| format!("at most {max}"));
        return rejected(format!(
            "{entity} would have {instances} instances; its blueprint allows {max}, and at least {}",
            min.unwrap_or(0)
        ));
    }
    let scaling = Scaling {
        entity: entity.to_owned(),
        instances,
        include,
        exclude,
    };
    check_named_instances(&scaling, current, topology).map_err(PlanError::Parameter)?;
    if delta > 0 {
        require_installed("scale", topology)?;
    }
    Ok(scaling)
}

/// Checks the included and excluded instances. An instance of a group is named by its own ID or by that of a member.
fn check_named_instances(scaling: &Scaling, current: i64, topology: &Topology) -> Result<(), String> {
    let Scaling { entity, instances, .. } = scaling;
    // The node or group that each ID belongs to.
    let mut owners = HashMap::new();
    // The instance of the scaled entity that each acceptable ID stands for.
    let mut scaled = HashMap::new();
    for id in topology.instance_ids() {
        let own = (topology.node_of(id), id);
        for (owner, instance) in topology.groups_of(id).chain([own]) {
            owners.insert(instance, owner);
            if owner == entity {
                scaled.extend([(id, instance), (instance, instance)]);
            }
        }
    }
    let named = || scaling.include.iter().chain(&scaling.exclude).map(String::as_str);
    let unknown: Vec<&str> = named().filter(|id| !owners.contains_key(id)).collect();
    if !unknown.is_empty() {
        return Err(format!("These instances do not exist: {}", unknown.join(", ")));
    }
    if let Some(other) = named().find(|id| !scaled.contains_key(id)) {
        return Err(format!(
            "Instance {other} belongs to {}, but {entity} is being scaled: name instances of {entity} instead",
            owners[other]
        ));
    }
    let excluded: HashSet<&str> = scaling.exclude.iter().map(|id| scaled[id.as_str()]).collect();
    let total = owners.values().filter(|owner| **owner == entity).count() as i64;
    // The count applies to each container, so an entity in several containers keeps a multiple of it.
    let containers = (total / current.max(1)).max(1);
    let remaining = instances.saturating_mul(containers);
    if excluded.len() as i64 > remaining {
        return Err(format!(
            "exclude_instances names {} instances of {entity}, but only {remaining} would remain",
            excluded.len()
        ));
    }
    let mut included = scaling.include.iter().map(|id| scaled[id.as_str()]);
    match included.find(|id| excluded.contains(id)) {
        Some(both) => Err(format!("Instance {both} was both excluded and included")),
        None => Ok(()),
    }
}
