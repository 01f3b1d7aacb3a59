//! The scale workflow. It adds or removes instances with a deployment modification, and installs or uninstalls them
//! while the modification is open. A partial failure is rolled back.

use serde_json::Value;

use super::{Effect, NextAction, Phase, PlanError, is_set};
use crate::engine::GraphOutcome;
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
        (true, [_]) => NextAction::Graph("abort_started_rollback".into()),
        (true, [_, _]) => NextAction::Effect(Effect::RollBackAbandonedModification),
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
        _ => NextAction::End(main.outcome.clone()),
    }
}

/// Parses `delta`, which may be a number or a string.
fn delta(parameters: &Value) -> Result<i64, PlanError> {
    let value = &parameters["delta"];
    let number = value.as_i64().or_else(|| value.as_str()?.trim().parse().ok());
    number.ok_or_else(|| PlanError::Parameter(format!("The delta parameter must be a number. Got: {value}")))
}

/// Returns the entity to scale and its new instance count. `groups` are the deployment's scaling groups.
pub(super) fn requested_scaling(parameters: &Value, topology: &Topology, groups: &Value) -> Result<Scaling, PlanError> {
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
    let (include, exclude) = (list("include_instances"), list("exclude_instances"));
    if delta > 0 && !(include.is_empty() && exclude.is_empty()) {
        return rejected("Instances cannot be included or excluded when scaling up.".into());
    }
    let (entity, limits) = match groups.get(named) {
        Some(group) => {
            let properties = &group["properties"];
            (
                named,
                ["current_instances", "min_instances", "max_instances"].map(|key| properties[key].as_i64()),
            )
        }
        None => {
            let node = if is_set(parameters, "scale_compute") {
                topology.host_node(named)
            } else {
                Some(named)
            };
            let node = node.unwrap_or(named);
            let Some(limits) = topology.limits(node) else {
                return rejected(format!("No scalable entity named {named} was found"));
            };
            (node, limits)
        }
    };
    let [current, min, max] = limits;
    let current = current.unwrap_or(1);
    let instances = current + delta;
    if instances < 0 {
        return rejected(format!(
            "Provided delta: {delta} is illegal. current number of instances of entity {named} is {current}"
        ));
    }
    let max = max.filter(|max| *max >= 0);
    if min.is_some_and(|min| instances < min) || max.is_some_and(|max| instances > max) {
        let max = max.map_or_else(|| "any number of".to_owned(), |max| format!("at most {max}"));
        return rejected(format!(
            "{entity} would have {instances} instances; its blueprint allows {max}, and at least {}",
            min.unwrap_or(0)
        ));
    }
    let unknown: Vec<&str> = include
        .iter()
        .chain(&exclude)
        .map(String::as_str)
        .filter(|id| !topology.has(id))
        .collect();
    if !unknown.is_empty() {
        return rejected(format!("These instances do not exist: {}", unknown.join(", ")));
    }
    let is_member = |node: &str| {
        node == entity
            || groups[entity]["members"]
                .as_array()
                .is_some_and(|members| members.iter().any(|member| member == node))
    };
    if let Some(other) = include
        .iter()
        .chain(&exclude)
        .find(|id| !is_member(topology.node_of(id)))
    {
        return rejected(format!(
            "Instance {other} belongs to {}, but {entity} is being scaled: name instances of {entity} instead",
            topology.node_of(other)
        ));
    }
    let count_of = |ids: &[String], node: &str| ids.iter().filter(|id| topology.node_of(id) == node).count() as i64;
    // The count applies to each container, so a node in several containers keeps a multiple of it.
    let containers = |node: &str| {
        (topology
            .instance_ids()
            .filter(|id| topology.node_of(id) == node)
            .count() as i64
            / current.max(1))
        .max(1)
    };
    if let Some(node) = exclude
        .iter()
        .map(|id| topology.node_of(id))
        .find(|node| count_of(&exclude, node) > instances * containers(node))
    {
        return rejected(format!(
            "exclude_instances names {} instances of {node}, but only {instances} would remain",
            count_of(&exclude, node)
        ));
    }
    if let Some(both) = include.iter().find(|id| exclude.contains(id)) {
        return rejected(format!("Instance {both} was both excluded and included"));
    }
    Ok(Scaling {
        entity: entity.to_owned(),
        instances,
        include,
        exclude,
    })
}
