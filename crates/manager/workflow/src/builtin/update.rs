//! The workflow that updates a deployment to a new blueprint or new inputs (docs/applications/deployment-updates.md).
//!
//! During the update, the added and the removed instances both exist. A failed update is rolled back: the deployment
//! returns to its previous state, and the instances that were running before run again.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::consent::{MissingConsent, has_resource, refusal_for_parent};
use super::update_batches::{self, base_name};
use super::update_checks::StatusChecks;
use super::update_selection::{Drift, PhasePlanner, forbids_reinstall_on_failure, has_drift_check};
use super::update_unapplied::{KeptCount, abridged};
use super::{
    Effect, NextAction, Phase, PlanError, check, install_all, is_set, reinstall, uninstall_all, update_rollback,
};
use crate::batch_size::BatchLimit;
use crate::engine::GraphOutcome;
use crate::graph::{Graph, IdSource, OnFailure};
use crate::lifecycle::{
    InstanceAction, StepBuilder, SubgraphPlan, build_lifecycle_graph, build_relationship_graph, heal, update,
};
use crate::topology::Topology;

/// Operations that let an instance apply a new configuration without being reinstalled.
pub(super) const UPDATE_OPERATIONS: [&str; 3] = [
    "cloudify.interfaces.lifecycle.update",
    "cloudify.interfaces.lifecycle.update_config",
    "cloudify.interfaces.lifecycle.update_apply",
];

/// Records the instances that did not work before the update.
pub(super) const UNHEALTHY_BEFORE: &str = "unhealthy-before";
pub(super) const UNLINK: &str = "unlink-uninstall";
pub(super) const UNINSTALL: &str = "uninstall";
pub(super) const DRIFT: &str = "update_check_drift";
/// Records the instances of the next batch.
pub(super) const BATCH: &str = "batch";
pub(super) const STATUS: &str = "check_status";
pub(super) const HEAL: &str = "heal";
pub(super) const UPDATE: &str = "update";
pub(super) const REINSTALL_UNINSTALL: &str = "reinstall-uninstall";
pub(super) const REINSTALL_INSTALL: &str = "reinstall-install";
pub(super) const BATCH_CHECK: &str = "batch-check";
pub(super) const INSTALL: &str = "install";
pub(super) const ESTABLISH: &str = "establish-install";
/// Updates the components and shared resources that depend on instances which the update installs, and the children of
/// unfinished components.
pub(super) const UPDATE_DEPENDENTS: &str = "update-components";

pub(super) const ROLLBACK_UNLINK: &str = "rollback-unlink";
pub(super) const ROLLBACK_UNINSTALL: &str = "rollback-uninstall";
pub(super) const ROLLBACK_UPDATE: &str = "rollback-update";
pub(super) const ROLLBACK_INSTALL: &str = "rollback-install";
pub(super) const ROLLBACK_ESTABLISH: &str = "rollback-establish";
pub(super) const ROLLBACK_DEPENDENTS: &str = "rollback-update-components";
pub(super) const ROLLBACK_CHECK: &str = "rollback-check";

/// A relationship between two instances.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Link {
    /// The source instance.
    pub source: String,
    /// The target instance.
    pub target: String,
    #[serde(rename = "type")]
    pub type_name: String,
}

/// The changes that an update makes to the instances.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateDiff {
    /// Instances to add.
    pub added: BTreeSet<String>,
    /// New instances that are only stored, because the deployment or something that they need is not installed.
    #[serde(default)]
    pub postponed: BTreeSet<String>,
    /// Instances to remove.
    pub removed: BTreeSet<String>,
    /// Relationships to add between kept instances.
    pub extended: BTreeSet<Link>,
    /// Relationships to remove between kept instances.
    pub reduced: BTreeSet<Link>,
    /// Kept instances whose node's properties or operations change.
    pub changed: BTreeSet<String>,
    /// Kept instances whose node reads an input that has a new value, also if it reads the input only at run time.
    #[serde(default)]
    pub with_changed_inputs: BTreeSet<String>,
    /// Kept components and shared resources that now name another deployment.
    #[serde(default)]
    pub replaced: BTreeSet<String>,
    /// Kept components that have a child, although their install or uninstall has not finished.
    #[serde(default)]
    pub unfinished_components: BTreeSet<String>,
    /// The changed files and directories of the blueprint that each node names.
    #[serde(default)]
    pub changed_files: BTreeMap<String, BTreeSet<String>>,
    /// The instance counts that differ from the new plan, by node or scaling group.
    #[serde(default)]
    pub kept_counts: BTreeMap<String, KeptCount>,
    /// Instances that were started before the update.
    pub started: BTreeSet<String>,
}

/// Returns the actions of a successful update, in order. They depend only on the parameters and on the number of
/// batches: a phase with nothing to do has an empty graph.
fn forward_actions(parameters: &Value, completed: &[Phase]) -> Vec<NextAction> {
    let all = |phases: &[&str], skip: &str| match is_set(parameters, skip) {
        true => Vec::new(),
        false => phases.iter().map(|name| (*name).to_owned()).collect(),
    };
    let remove = all(&[UNLINK, UNINSTALL], "skip_uninstall");
    let mut change = all(&[DRIFT], "skip_drift_check");
    change.extend(update_batches::phase_names(parameters, completed));
    let add = all(&[INSTALL, ESTABLISH], "skip_install");
    let phases = match is_set(parameters, "install_first") {
        true => [add, remove, change],
        false => [remove, change, add],
    };
    let mut names = vec![UNHEALTHY_BEFORE.to_owned()];
    names.extend(phases.into_iter().flatten());
    names.push(UPDATE_DEPENDENTS.to_owned());
    let graphs = names.into_iter().map(NextAction::Graph);
    let start = std::iter::once(NextAction::Effect(Effect::StartUpdate));
    start
        .chain(graphs)
        .chain([NextAction::Effect(Effect::FinishUpdate)])
        .collect()
}

/// Returns the actions of a rollback, in order.
fn rollback_actions() -> [NextAction; 8] {
    let graph = |name: &str| NextAction::Graph(name.into());
    [
        graph(ROLLBACK_UNLINK),
        graph(ROLLBACK_UNINSTALL),
        NextAction::Effect(Effect::RollBackUpdate),
        graph(ROLLBACK_UPDATE),
        graph(ROLLBACK_INSTALL),
        graph(ROLLBACK_ESTABLISH),
        graph(ROLLBACK_DEPENDENTS),
        graph(ROLLBACK_CHECK),
    ]
}

/// Returns the reason why this phase fails the update, if it does.
fn failure(parameters: &Value, phase: &Phase) -> Option<String> {
    let name = base_name(&phase.name);
    match &phase.outcome {
        GraphOutcome::Failed(reason) if name == BATCH_CHECK && !phase.unfinished.is_empty() => Some(format!(
            "these updated instances did not pass their status check, so the update stopped: {}\n{reason}",
            abridged(&phase.unfinished)
        )),
        GraphOutcome::Failed(reason) => Some(reason.clone()),
        GraphOutcome::Succeeded if name == HEAL && !phase.unknown_outcomes.is_empty() => Some(format!(
            "the heal operation of these instances timed out or could not run, so their state is unknown: {}{}",
            abridged(&phase.unknown_outcomes),
            quoted_cause(phase, phase.unknown_outcomes.first()?)
        )),
        // Otherwise, the next phase finds out from the topology whether the failed instances are reinstalled.
        GraphOutcome::Succeeded if name == UPDATE && forbids_reinstall_on_failure(parameters) => {
            update_operation_failure(parameters, phase)
        }
        GraphOutcome::Succeeded => None,
    }
}

/// Describes the failed `update` operations of instances that are not reinstalled.
fn update_operation_failure(parameters: &Value, phase: &Phase) -> Option<String> {
    let first = phase.ignored_failures.first()?;
    let failed = abridged(&phase.ignored_failures);
    let cause = quoted_cause(phase, first);
    if is_set(parameters, "skip_reinstall") {
        return Some(format!(
            "these instances could not be updated, and skip_reinstall prevents reinstalling them: {failed}{cause}"
        ));
    }
    Some(format!(
        "the update operation of these instances failed, and they were not reinstalled: {failed}. Fix the cause, and \
         repeat the update. To uninstall an instance and install it again, add `--reinstall-list {first}`{cause}"
    ))
}

/// Returns the error of an instance's operation as further lines of a message.
fn quoted_cause(phase: &Phase, instance: &str) -> String {
    let cause = phase.ignored_causes.get(instance);
    cause.map(|cause| format!("\n{cause}")).unwrap_or_default()
}

/// Rejects an update that can apply a change only through a reinstall to which the user has not consented.
pub(super) fn require_consent(planner: &PhasePlanner<'_>, topology: &Topology) -> Result<(), PlanError> {
    let withheld = planner.withheld_reinstalls(topology);
    // New versions of plugins apply to the next operation.
    if withheld.is_empty() || planner.is_plugins_update() {
        return Ok(());
    }
    let mut deleted = planner.with_contents(topology, withheld.clone());
    deleted.retain(|id| has_resource(topology, id));
    let names = reinstall_names(topology, &withheld);
    let message_for_parent = refusal_for_parent(topology, &deleted);
    let message = format!(
        "only a reinstall can apply the changes of these instances: {}. It would delete: {}. Nothing was changed. Give \
         their nodes an `update` operation that applies the changes in place. With `--skip-reinstall`, the changes are \
         only stored",
        Vec::from_iter(withheld).join(", "),
        Vec::from_iter(deleted).join(", "),
    );
    Err(PlanError::MissingConsent(MissingConsent {
        message,
        message_for_parent,
        reinstall_list: names.into_iter().map(str::to_owned).collect(),
    }))
}

/// Returns the values of `reinstall_list` that select these instances. A node stands for all of its several instances.
pub(super) fn reinstall_names<'t>(topology: &'t Topology, instances: &BTreeSet<&'t str>) -> BTreeSet<&'t str> {
    let mut by_node = BTreeMap::<&str, Vec<&str>>::new();
    for id in topology.instance_ids() {
        by_node.entry(topology.node_of(id)).or_default().push(id);
    }
    by_node.retain(|_, all| all.len() > 1 && all.iter().all(|id| instances.contains(id)));
    let name_of = |id: &&'t str| match topology.node_of(id) {
        node if by_node.contains_key(node) => node,
        _ => *id,
    };
    instances.iter().map(name_of).collect()
}

/// Returns the index of the first rollback phase and the reason for the rollback, if there is one.
fn rollback_start(parameters: &Value, completed: &[Phase]) -> Option<(usize, String)> {
    let mut phases = completed.iter().enumerate();
    phases.find_map(|(at, phase)| Some((at + 1, failure(parameters, phase)?)))
}

/// Returns whether a cancellation now starts a rollback. That is the case once the deployment has been changed.
pub(super) fn rolls_back_on_cancel(parameters: &Value, completed: &[Phase]) -> bool {
    !completed.is_empty() && rollback_start(parameters, completed).is_none()
}

/// Returns whether the update is rolling back. Only a forced cancellation stops a rollback.
pub(super) fn is_rolling_back(parameters: &Value, completed: &[Phase]) -> bool {
    rollback_start(parameters, completed).is_some()
}

pub(super) fn next(parameters: &Value, completed: &[Phase]) -> NextAction {
    let Some((begin, reason)) = rollback_start(parameters, completed) else {
        let next = forward_actions(parameters, completed).into_iter().nth(completed.len());
        return next.unwrap_or(NextAction::End(GraphOutcome::Succeeded));
    };
    let rollback_phases = &completed[begin..];
    if let Some(next) = rollback_actions().into_iter().nth(rollback_phases.len()) {
        return next;
    }
    let failures = rollback_phases.iter().filter_map(update_rollback::describe_failure);
    let failed: String = failures.map(|failure| format!("\n{failure}")).collect();
    NextAction::End(GraphOutcome::Failed(format!(
        "{reason}\nThe update was rolled back: the deployment has its previous blueprint and inputs.{failed}"
    )))
}

pub(super) fn graph(
    name: &str,
    parameters: &Value,
    completed: &[Phase],
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let empty = UpdateDiff::default();
    let difference = completed.first().and_then(|start| start.difference.as_ref());
    let planner = PhasePlanner::new(parameters, completed, difference.unwrap_or(&empty));
    let name = base_name(name);
    let selected = planner.instances(name, topology);
    let visible = topology.filtered(
        |id| selected.contains(id) || topology.is_installed(id),
        |link| planner.includes_link(name, link),
    );
    let limit = match BatchLimit::of(topology) {
        // A bad value of the label fails the update, but must not fail its rollback too.
        Err(_) if is_rolling_back(parameters, completed) => BatchLimit::default(),
        parsed => parsed?,
    };
    let checks = StatusChecks {
        planner: &planner,
        limit: &limit,
        topology,
    };
    let mut graph = match name {
        UNHEALTHY_BEFORE => return checks.record_unhealthy(ids),
        BATCH => return update_batches::select_batch(&planner, &limit, topology, &visible, ids),
        BATCH_CHECK => return Ok(checks.after_batch(ids)),
        ROLLBACK_CHECK => return Ok(checks.after_rollback(ids)),
        _ => operations(name, &planner, &selected, topology, &visible, ids)?,
    };
    if [UNLINK, INSTALL, ESTABLISH].contains(&name) {
        graph = checks.after_relationships(graph, name, ids);
    }
    Ok(match name {
        // In these graphs, a subgraph without a lifecycle has the relationship operations of a kept instance.
        UNLINK | UNINSTALL | REINSTALL_UNINSTALL | REINSTALL_INSTALL | INSTALL | ESTABLISH => {
            graph.in_batches(topology, &limit, ids, |subgraph| subgraph.lifecycle.is_none())
        }
        // The failure of a component would keep the rollback from restoring the later batches.
        ROLLBACK_UPDATE if selected.iter().any(|id| topology.is_composition(id)) => graph,
        UPDATE_DEPENDENTS | ROLLBACK_UPDATE => {
            graph.in_batches(&visible, &limit, ids, |subgraph| selected.contains(&*subgraph.instance))
        }
        _ => graph,
    })
}

/// Plans the operations of a phase. `visible` has only the instances and relationships that exist for that phase.
fn operations(
    name: &str,
    planner: &PhasePlanner<'_>,
    selected: &BTreeSet<&str>,
    topology: &Topology,
    visible: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let parameters = planner.parameters;
    let is_selected = |id: &str| selected.contains(id);
    let selected: Vec<&str> = visible.instance_ids().filter(|id| is_selected(id)).collect();
    let ignore_failure = is_set(parameters, "ignore_failure");
    let check_parameters = json!({"ignore_failure": true, "run_by_dependency_order": true});
    let is_outdated = |id: &str| !planner.was_updated(topology, id);
    let with_installed_values = |graph: Graph| graph.with_installed_values(topology, is_outdated);
    match name {
        UNLINK => {
            let on_failure = if ignore_failure {
                OnFailure::Ignore
            } else {
                OnFailure::Retry
            };
            let graph = build_relationship_graph(visible, "unlink", on_failure, ids);
            Ok(with_installed_values(graph))
        }
        ROLLBACK_UNLINK => Ok(build_relationship_graph(visible, "unlink", OnFailure::Ignore, ids)),
        ESTABLISH | ROLLBACK_ESTABLISH => Ok(build_relationship_graph(visible, "establish", OnFailure::Retry, ids)),
        DRIFT => {
            let checks_instance = |id: &str| has_drift_check(visible, id);
            check::drift(&check_parameters, &selected, checks_instance, visible, ids)
        }
        // An ordered graph has a subgraph for every instance of its topology, which each batch would store again.
        STATUS if planner.batch.is_one_of_several() => {
            let batch = visible.filtered(is_selected, |_| true);
            check::status(&check_parameters, &selected, &batch, ids)
        }
        STATUS => check::status(&check_parameters, &selected, visible, ids),
        HEAL => build_lifecycle_graph(visible, &selected, InstanceAction::Keep, OnFailure::Ignore, ids, heal),
        UPDATE | UPDATE_DEPENDENTS | ROLLBACK_UPDATE | ROLLBACK_DEPENDENTS => {
            let is_rollback = |id: &str| name == ROLLBACK_UPDATE && !visible.is_composition(id);
            let has_changed = |id: &str| {
                let has_drift = planner.drift(visible, id) == Drift::Own;
                is_rollback(id) || has_drift || planner.in_place_reason(visible, id).is_some()
            };
            let mut later = BTreeSet::new();
            if name == UPDATE && planner.batch.is_one_of_several() {
                later = planner.after_current_batch().instances(UPDATE, topology);
            }
            let graph = update_in_place(visible, &selected, has_changed, &later, ids)?;
            match name {
                UPDATE | UPDATE_DEPENDENTS => Ok(graph),
                _ => Ok(graph.reverting_components()),
            }
        }
        UNINSTALL => {
            // A rollback installs these instances again.
            let graph = uninstall_all(visible, &selected, ignore_failure, ids)?;
            Ok(with_installed_values(graph).stopping_at_failed_deletes(topology, |_| true))
        }
        REINSTALL_UNINSTALL | ROLLBACK_UNINSTALL => {
            if name == REINSTALL_UNINSTALL {
                require_failed_are_reinstalled(planner, &selected)?;
                super::dependencies::require_created(visible, &selected)?;
            }
            let is_installed_again = |id: &str| name == REINSTALL_UNINSTALL || planner.difference.started.contains(id);
            let graph = uninstall_all(visible, &selected, ignore_failure || name == ROLLBACK_UNINSTALL, ids)?;
            let graph = with_installed_values(graph).stopping_at_failed_deletes(topology, is_installed_again);
            Ok(graph.keeping_shared_deployments(is_installed_again))
        }
        ROLLBACK_INSTALL => reinstall::install_deleted(visible, &selected, ids),
        _ => install_all(visible, &selected, ids),
    }
}

/// Fails the update if an instance whose `update` operation has failed is not among those that are reinstalled.
fn require_failed_are_reinstalled(planner: &PhasePlanner<'_>, reinstalled: &[&str]) -> Result<(), PlanError> {
    let Some(mut phase) = planner.phase(UPDATE).cloned() else {
        return Ok(());
    };
    for id in reinstalled {
        phase.ignored_failures.remove(*id);
    }
    update_operation_failure(planner.parameters, &phase).map_or(Ok(()), |reason| Err(PlanError::Rejected(reason)))
}

/// Plans the update operations. The failure of a component or shared resource fails the graph. Any other failure is
/// ignored until the graph has ended, and then fails the update or leads to a reinstall.
fn update_in_place(
    topology: &Topology,
    selected: &[&str],
    has_changed: impl Fn(&str) -> bool,
    of_later_batches: &BTreeSet<&str>,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let updated = BTreeSet::from_iter(selected.iter().copied());
    // A component's inputs can come from a sibling that it depends on only through instances that are not updated.
    let awaited = topology.dependencies(selected.iter().copied().filter(|id| topology.is_composition(id)));
    let mut included = Vec::from_iter(topology.instance_ids());
    included.retain(|id| updated.contains(id) || awaited.contains(id));
    let build = |steps: StepBuilder<'_>| match updated.contains(steps.instance()) {
        true => update(steps, &has_changed, |id| of_later_batches.contains(id)),
        false => SubgraphPlan::empty(steps.instance()),
    };
    let graph = build_lifecycle_graph(topology, &included, InstanceAction::Keep, OnFailure::Retry, ids, build)?;
    Ok(graph.ignoring_subgraph_failures(|id| !topology.is_composition(id)))
}
