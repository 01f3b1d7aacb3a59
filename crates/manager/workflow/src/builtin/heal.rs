//! The heal workflow. An unhealthy instance runs its heal operations, and is reinstalled if it has none or they fail.
//! A component or shared resource that cannot be healed fails the workflow instead.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Phase, PlanError, check, install_all, is_set, require_installed, uninstall_all};
use crate::graph::{Graph, IdSource, OnFailure};
use crate::lifecycle::{InstanceAction, build_lifecycle_graph, heal};
use crate::topology::Topology;

pub(super) const HEAL: &str = "cloudify.interfaces.lifecycle.heal";
const CHECK: &str = "check_status";
const HEALING: &str = "heal";
const REINSTALL_UNINSTALL: &str = "reinstall-uninstall";
const REINSTALL_INSTALL: &str = "reinstall-install";
/// Repeats the failed heal operations of components and shared resources, once the other instances are healthy.
const HEAL_COMPOSITION: &str = "heal-components";

/// Returns whether a flag is on. These flags default to true, because older type definitions do not declare them.
fn is_enabled_by_default(parameters: &Value, name: &str) -> bool {
    parameters[name] != Value::Bool(false)
}

pub(super) fn phases(parameters: &Value) -> Vec<&'static str> {
    match (
        is_set(parameters, "force_reinstall"),
        is_enabled_by_default(parameters, "check_status"),
    ) {
        (true, _) => vec![REINSTALL_UNINSTALL, REINSTALL_INSTALL],
        (false, true) => vec![CHECK, HEALING, REINSTALL_UNINSTALL, REINSTALL_INSTALL, HEAL_COMPOSITION],
        (false, false) => vec![HEALING, REINSTALL_UNINSTALL, REINSTALL_INSTALL, HEAL_COMPOSITION],
    }
}

pub(super) fn graph(
    parameters: &Value,
    completed: &[Phase],
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let affected = affected(parameters, topology)?;
    if completed.is_empty() {
        require_installed("heal", topology)?;
    }
    let phase = phases(parameters).get(completed.len()).copied().unwrap_or_default();
    let mut check_parameters = serde_json::Map::new();
    match phase {
        CHECK => {
            check_parameters.insert("ignore_failure".into(), Value::Bool(true));
            check::status(&check_parameters.into(), &affected, topology, ids)
        }
        HEALING => {
            let (to_heal, to_reinstall) = classify_unhealthy(parameters, &affected, topology);
            check_reinstall_allowed(parameters, &to_reinstall)?;
            let to_heal: Vec<&str> = to_heal.into_iter().collect();
            build_lifecycle_graph(topology, &to_heal, InstanceAction::Keep, OnFailure::Ignore, ids, heal)
        }
        REINSTALL_UNINSTALL => {
            let to_uninstall = to_reinstall(parameters, &affected, completed, topology);
            check_reinstall_allowed(parameters, &to_uninstall)?;
            check_outcomes_known(completed, topology)?;
            let to_uninstall: Vec<&str> = to_uninstall.into_iter().collect();
            let ignore_failure = is_enabled_by_default(parameters, "ignore_failure");
            let graph = uninstall_all(topology, &to_uninstall, ignore_failure, ids)?;
            let graph = graph.with_installed_values(topology, |_| true);
            Ok(graph.keeping_shared_deployments(|_| true))
        }
        HEAL_COMPOSITION => {
            let reinstalled = completed.last().map(|phase| &phase.instances);
            let mut failed = failed_to_heal(completed);
            failed.retain(|id| topology.is_composition(id) && reinstalled.is_none_or(|all| !all.contains(*id)));
            build_lifecycle_graph(topology, &failed, InstanceAction::Keep, OnFailure::Retry, ids, heal)
        }
        _ => {
            let removed = |id: &&str| completed.last().is_some_and(|phase| phase.instances.contains(*id));
            let removed = affected.into_iter().filter(removed);
            install_all(topology, &removed.collect::<Vec<_>>(), ids)
        }
    }
}

/// Returns the named instance's host and everything that it contains, or all instances if none is named.
fn affected<'t>(parameters: &Value, topology: &'t Topology) -> Result<Vec<&'t str>, PlanError> {
    let Some(named) = parameters["node_instance_id"].as_str().filter(|id| !id.is_empty()) else {
        return Ok(topology.instance_ids().collect());
    };
    if !topology.has(named) {
        return Err(PlanError::Parameter(format!(
            "No node instance with id `{named}` was found"
        )));
    }
    Ok(topology.contained(&[topology.host_of(named).unwrap_or(named)]))
}

/// Returns whether an instance counts as healthy. If the parameters name an instance, only a passed status check
/// counts. Otherwise an instance that was never checked is healthy too.
pub(super) fn is_healthy(parameters: &Value, topology: &Topology, id: &str) -> bool {
    let status = &topology.check_results(id)["status"];
    let has_passed_check = status["ok"] == Value::Bool(true);
    let is_named = parameters["node_instance_id"].as_str().is_some_and(|id| !id.is_empty());
    has_passed_check || (status["task"].is_null() && !is_named)
}

/// Splits the unhealthy instances into those to heal and those to reinstall. The latter include all instances that they
/// contain.
fn classify_unhealthy<'t>(
    parameters: &Value,
    affected: &[&'t str],
    topology: &'t Topology,
) -> (BTreeSet<&'t str>, BTreeSet<&'t str>) {
    let unhealthy: Vec<&str> = affected
        .iter()
        .copied()
        .filter(|id| !is_healthy(parameters, topology, id))
        .collect();
    let (to_heal, without_heal): (Vec<&str>, Vec<&str>) = unhealthy
        .into_iter()
        .partition(|id| topology.operation(id, HEAL).is_some());
    let to_reinstall: BTreeSet<&str> = topology.contained(&without_heal).into_iter().collect();
    let to_heal = to_heal.into_iter().filter(|id| !to_reinstall.contains(id)).collect();
    (to_heal, to_reinstall)
}

fn to_reinstall<'t>(
    parameters: &Value,
    affected: &[&'t str],
    completed: &[Phase],
    topology: &'t Topology,
) -> BTreeSet<&'t str> {
    if is_set(parameters, "force_reinstall") {
        return affected.iter().copied().collect();
    }
    let (_, mut found) = classify_unhealthy(parameters, affected, topology);
    let mut failed = failed_to_heal(completed);
    failed.retain(|id| !topology.is_composition(id));
    found.extend(topology.contained(&failed));
    found
}

fn failed_to_heal(completed: &[Phase]) -> Vec<&str> {
    let healing = completed.iter().filter(|phase| phase.name == HEALING);
    let failed = healing.flat_map(|phase| &phase.ignored_failures);
    failed.map(String::as_str).collect()
}

/// Refuses to reinstall an instance only because an operation has timed out.
fn check_outcomes_known(completed: &[Phase], topology: &Topology) -> Result<(), PlanError> {
    for phase in completed {
        let is_decisive = |id: &&String| phase.name == HEALING || topology.operation(id, HEAL).is_none();
        let mut timed_out = phase.ignored_timeouts.iter().filter(|id| !topology.is_composition(id));
        if let Some(id) = timed_out.find(is_decisive) {
            return Err(PlanError::Rejected(format!(
                "the {} operation of instance {id} timed out, so its state is unknown; to reinstall it anyway, run \
                 heal with force_reinstall",
                phase.name
            )));
        }
    }
    Ok(())
}

fn check_reinstall_allowed(parameters: &Value, instances: &BTreeSet<&str>) -> Result<(), PlanError> {
    if instances.is_empty() || is_enabled_by_default(parameters, "allow_reinstall") {
        return Ok(());
    }
    let named: Vec<&str> = instances.iter().copied().take(5).collect();
    let more = match instances.len() - named.len() {
        0 => String::new(),
        more => format!(" (and {more} more)"),
    };
    Err(PlanError::Rejected(format!(
        "allow_reinstall is false, but would need to reinstall instances: {}{more}",
        named.join(", ")
    )))
}
