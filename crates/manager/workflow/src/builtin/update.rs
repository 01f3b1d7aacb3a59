//! The workflow that updates a deployment to a new blueprint or new inputs (docs/deployment-updates.md).
//!
//! During the update, the added and the removed instances both exist. A failed update is rolled back: the deployment
//! returns to its previous state, and the instances that were running before run again.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::heal::{HEAL as HEAL_OPERATION, is_healthy};
use super::{Effect, NextAction, Phase, PlanError, check, install_all, is_set, uninstall_all};
use crate::engine::{GraphOutcome, is_falsy};
use crate::graph::{Graph, IdSource, OnFailure};
use crate::lifecycle::{InstanceAction, StepBuilder, build_lifecycle_graph, build_relationship_graph, heal, update};
use crate::topology::Topology;

/// Operations that let an instance apply a new configuration without being reinstalled.
pub const UPDATE_OPERATIONS: [&str; 3] = [
    "cloudify.interfaces.lifecycle.update",
    "cloudify.interfaces.lifecycle.update_config",
    "cloudify.interfaces.lifecycle.update_apply",
];

const UNLINK: &str = "unlink-uninstall";
const UNINSTALL: &str = "uninstall";
const DRIFT: &str = "update_check_drift";
const STATUS: &str = "check_status";
const HEAL: &str = "heal";
const UPDATE: &str = "update";
const REINSTALL_UNINSTALL: &str = "reinstall-uninstall";
const REINSTALL_INSTALL: &str = "reinstall-install";
const INSTALL: &str = "install";
const ESTABLISH: &str = "establish-install";

const ROLLBACK_UNLINK: &str = "rollback-unlink";
const ROLLBACK_UNINSTALL: &str = "rollback-uninstall";
const ROLLBACK_UPDATE: &str = "rollback-update";
const ROLLBACK_INSTALL: &str = "rollback-install";
const ROLLBACK_ESTABLISH: &str = "rollback-establish";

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
    /// Instances to remove.
    pub removed: BTreeSet<String>,
    /// Relationships to add between kept instances.
    pub extended: BTreeSet<Link>,
    /// Relationships to remove between kept instances.
    pub reduced: BTreeSet<Link>,
    /// Kept instances whose node's properties or operations change.
    pub changed: BTreeSet<String>,
    /// Instances that were started before the update.
    pub started: BTreeSet<String>,
}

/// Returns the actions of a successful update, in order. They depend only on the parameters: a phase with nothing to do
/// has an empty graph.
fn forward_actions(parameters: &Value) -> Vec<NextAction> {
    let all = |phases: &[&'static str], skip: &str| match is_set(parameters, skip) {
        true => Vec::new(),
        false => phases.to_vec(),
    };
    let remove = all(&[UNLINK, UNINSTALL], "skip_uninstall");
    let change = [
        all(&[DRIFT], "skip_drift_check"),
        all(&[STATUS, HEAL], "skip_heal"),
        vec![UPDATE, REINSTALL_UNINSTALL, REINSTALL_INSTALL],
    ];
    let add = all(&[INSTALL, ESTABLISH], "skip_install");
    let phases = match is_set(parameters, "install_first") {
        true => [add, remove, change.concat()],
        false => [remove, change.concat(), add],
    };
    let graphs = phases.into_iter().flatten().map(|name| NextAction::Graph(name.into()));
    let start = std::iter::once(NextAction::Effect(Effect::StartUpdate));
    start
        .chain(graphs)
        .chain([NextAction::Effect(Effect::FinishUpdate)])
        .collect()
}

/// Returns the actions of a rollback, in order.
fn rollback_actions() -> [NextAction; 6] {
    let graph = |name: &str| NextAction::Graph(name.into());
    [
        graph(ROLLBACK_UNLINK),
        graph(ROLLBACK_UNINSTALL),
        NextAction::Effect(Effect::RollBackUpdate),
        graph(ROLLBACK_UPDATE),
        graph(ROLLBACK_INSTALL),
        graph(ROLLBACK_ESTABLISH),
    ]
}

/// Returns the reason why this phase fails the update, if it does.
fn failure(parameters: &Value, phase: &Phase) -> Option<String> {
    match &phase.outcome {
        GraphOutcome::Failed(reason) => Some(reason.clone()),
        GraphOutcome::Succeeded if phase.name == UPDATE && is_set(parameters, "skip_reinstall") => {
            let failed: Vec<&str> = phase.ignored_failures.iter().map(String::as_str).collect();
            let reason = || {
                format!(
                    "these instances could not be updated, and skip_reinstall prevents reinstalling them: {}",
                    failed.join(", ")
                )
            };
            (!failed.is_empty()).then(reason)
        }
        GraphOutcome::Succeeded => None,
    }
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
        let next = forward_actions(parameters).into_iter().nth(completed.len());
        return next.unwrap_or(NextAction::End(GraphOutcome::Succeeded));
    };
    let rollback_phases = &completed[begin..];
    if let Some(next) = rollback_actions().into_iter().nth(rollback_phases.len()) {
        return next;
    }
    let failed = rollback_phases.iter().filter_map(|phase| match &phase.outcome {
        GraphOutcome::Failed(reason) => Some(format!("\n{} failed too: {reason}", phase.name)),
        GraphOutcome::Succeeded => None,
    });
    let failed: String = failed.collect();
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
    let planner = PhasePlanner {
        parameters,
        completed,
        difference: difference.unwrap_or(&empty),
    };
    let selected = planner.instances(name, topology);
    let visible = topology.filtered(
        |id| selected.contains(id) || is_installed(topology, id),
        |link| planner.includes_link(name, link),
    );
    let selected: Vec<&str> = visible.instance_ids().filter(|id| selected.contains(*id)).collect();
    let ignore_failure = is_set(parameters, "ignore_failure");
    let check_parameters = json!({"ignore_failure": true, "run_by_dependency_order": true});
    match name {
        UNLINK if ignore_failure => Ok(build_relationship_graph(&visible, "unlink", OnFailure::Ignore, ids)),
        UNLINK => Ok(build_relationship_graph(&visible, "unlink", OnFailure::Retry, ids)),
        ROLLBACK_UNLINK => Ok(build_relationship_graph(&visible, "unlink", OnFailure::Ignore, ids)),
        ESTABLISH | ROLLBACK_ESTABLISH => Ok(build_relationship_graph(&visible, "establish", OnFailure::Retry, ids)),
        DRIFT => check::drift(&check_parameters, &selected, &visible, ids),
        STATUS => check::status(&check_parameters, &selected, &visible, ids),
        HEAL => build_lifecycle_graph(&visible, &selected, InstanceAction::Keep, OnFailure::Ignore, ids, heal),
        UPDATE | ROLLBACK_UPDATE => {
            let has_changed = |id: &str| name == ROLLBACK_UPDATE || planner.drift(&visible, id) == Drift::Own;
            let build = |steps: StepBuilder<'_>| update(steps, has_changed);
            let graph = build_lifecycle_graph(&visible, &selected, InstanceAction::Keep, OnFailure::Retry, ids, build)?;
            Ok(graph.ignoring_subgraph_failures())
        }
        UNINSTALL | REINSTALL_UNINSTALL => uninstall_all(&visible, &selected, ignore_failure, ids),
        ROLLBACK_UNINSTALL => uninstall_all(&visible, &selected, true, ids),
        _ => install_all(&visible, &selected, ids),
    }
}

fn is_installed(topology: &Topology, id: &str) -> bool {
    !["uninitialized", "deleted"].contains(&topology.state_of(id))
}

/// The way in which an instance differs from the blueprint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Drift {
    None,
    /// A drift check failed.
    Unknown,
    Own,
    /// Only the instance's relationships differ.
    OfRelationships,
}

/// The inputs for planning a phase.
struct PhasePlanner<'p> {
    parameters: &'p Value,
    completed: &'p [Phase],
    difference: &'p UpdateDiff,
}

impl PhasePlanner<'_> {
    fn is_on(&self, name: &str) -> bool {
        is_set(self.parameters, name)
    }

    fn phase(&self, name: &str) -> Option<&Phase> {
        self.completed.iter().find(|phase| phase.name == name)
    }

    /// Returns the instances that a phase acts on.
    fn instances<'t>(&self, name: &str, topology: &'t Topology) -> BTreeSet<&'t str> {
        let empty = BTreeSet::new();
        let touched = |phase: &str| self.phase(phase).map_or(&empty, |phase| &phase.instances);
        let matching = |predicate: &dyn Fn(&str) -> bool| topology.instance_ids().filter(|id| predicate(id)).collect();
        let state = |id: &str| topology.state_of(id);
        let difference = self.difference;
        match name {
            UNINSTALL => matching(&|id| difference.removed.contains(id)),
            DRIFT => self.kept(topology),
            STATUS => self.classify(topology).0,
            HEAL => self.unhealthy(topology, true),
            UPDATE => {
                let unhealed = self.unhealed(topology);
                let updatable = self.classify(topology).0.into_iter();
                updatable.filter(|id| !unhealed.contains(id)).collect()
            }
            REINSTALL_UNINSTALL if self.is_on("skip_reinstall") => self.reinstall_list(topology),
            REINSTALL_UNINSTALL => {
                let mut roots = self.unhealed(topology);
                roots.extend(self.classify(topology).1);
                let failed = self.phase(UPDATE).map_or(&empty, |phase| &phase.ignored_failures);
                roots.extend(topology.instance_ids().filter(|id| failed.contains(*id)));
                self.with_contents(topology, roots)
            }
            REINSTALL_INSTALL => matching(&|id| touched(REINSTALL_UNINSTALL).contains(id)),
            INSTALL => matching(&|id| difference.added.contains(id)),
            // The rollback uninstalls the instances that the update installed or left incomplete.
            ROLLBACK_UNINSTALL => matching(&|id| {
                let is_new = difference.added.contains(id)
                    || self.phase(REINSTALL_INSTALL).is_some() && touched(REINSTALL_UNINSTALL).contains(id);
                let is_incomplete = difference.started.contains(id) && state(id) != "started";
                is_installed(topology, id) && (is_new || is_incomplete)
            }),
            ROLLBACK_UPDATE => matching(&|id| touched(UPDATE).contains(id) && state(id) == "started"),
            ROLLBACK_INSTALL => matching(&|id| difference.started.contains(id) && state(id) != "started"),
            _ => BTreeSet::new(),
        }
    }

    /// Returns whether a phase includes a relationship. Relationships that are not established yet, or are already
    /// unlinked, are excluded.
    fn includes_link(&self, name: &str, link: &Link) -> bool {
        let is_new = self.difference.extended.contains(link);
        let is_old = self.difference.reduced.contains(link);
        let has_run = |phase: &str| self.phase(phase).is_some();
        match name {
            UNLINK => is_old,
            ESTABLISH => is_new,
            ROLLBACK_UNLINK => is_new && has_run(ESTABLISH),
            ROLLBACK_UNINSTALL => !(is_new || is_old && has_run(UNLINK)),
            ROLLBACK_UPDATE | ROLLBACK_INSTALL => true,
            ROLLBACK_ESTABLISH => {
                let reinstalled = self.phase(ROLLBACK_INSTALL).map(|phase| &phase.instances);
                let is_done = |id: &String| reinstalled.is_some_and(|reinstalled| reinstalled.contains(id));
                is_old && has_run(UNLINK) && !is_done(&link.source) && !is_done(&link.target)
            }
            _ => (!is_new || has_run(ESTABLISH)) && !(is_old && has_run(UNLINK)),
        }
    }

    /// Returns the started instances that the update keeps.
    fn kept<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let ids = topology.instance_ids().filter(|id| topology.state_of(id) == "started");
        ids.filter(|id| !self.difference.added.contains(*id) && !self.difference.removed.contains(*id))
            .collect()
    }

    fn with_contents<'t>(&self, topology: &'t Topology, roots: BTreeSet<&str>) -> BTreeSet<&'t str> {
        let kept = self.kept(topology);
        let roots: Vec<&str> = roots.into_iter().collect();
        let contained = topology.contained(&roots).into_iter();
        contained.filter(|id| kept.contains(id)).collect()
    }

    /// Returns the instances in the user's `reinstall_list`, with the instances that they contain.
    fn reinstall_list<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let reinstall_list = self.parameters["reinstall_list"].as_array().into_iter().flatten();
        self.with_contents(topology, reinstall_list.filter_map(Value::as_str).collect())
    }

    fn drift(&self, topology: &Topology, id: &str) -> Drift {
        let is_checked = !self.is_on("skip_drift_check");
        let found = topology.check_results(id);
        let own = &found["configuration_drift"];
        let of_relationships = ["source", "target"].iter().flat_map(|end| {
            let found = found[format!("{end}_relationships_configuration_drift")].as_object();
            found.into_iter().flat_map(serde_json::Map::values)
        });
        let of_relationships: Vec<&Value> = of_relationships.filter(|_| is_checked).collect();
        let own = is_checked.then_some(own).filter(|own| !own.is_null());
        let has_drift = |check: &&Value| !is_falsy(&check["result"]);
        let mut checks = own.iter().chain(&of_relationships);
        let has_drift_check = is_checked && topology.operation(id, check::DRIFT).is_some();
        if checks.any(|check| check["ok"] != Value::Bool(true)) {
            Drift::Unknown
        } else if own.as_ref().is_some_and(has_drift) || !has_drift_check && self.difference.changed.contains(id) {
            Drift::Own
        } else if of_relationships.iter().any(has_drift) {
            Drift::OfRelationships
        } else {
            Drift::None
        }
    }

    /// Returns the instances that can be updated in place, and the instances that must be reinstalled.
    fn classify<'t>(&self, topology: &'t Topology) -> (BTreeSet<&'t str>, BTreeSet<&'t str>) {
        let mut to_reinstall = self.reinstall_list(topology);
        let mut updatable = BTreeSet::new();
        for id in self.kept(topology) {
            let can_update = || {
                UPDATE_OPERATIONS
                    .iter()
                    .any(|name| topology.operation(id, name).is_some())
            };
            match self.drift(topology, id) {
                Drift::None => {}
                Drift::Own if can_update() && !self.is_on("force_reinstall") => drop(updatable.insert(id)),
                Drift::OfRelationships if !self.is_on("force_reinstall") => drop(updatable.insert(id)),
                _ => drop(to_reinstall.insert(id)),
            }
        }
        let to_reinstall = self.with_contents(topology, to_reinstall);
        updatable.retain(|id| !to_reinstall.contains(id));
        (updatable, to_reinstall)
    }

    /// Returns the updatable instances that are unhealthy. `can_heal` selects those with or those without a heal
    /// operation.
    fn unhealthy<'t>(&self, topology: &'t Topology, can_heal: bool) -> BTreeSet<&'t str> {
        if self.phase(STATUS).is_none() {
            return BTreeSet::new();
        }
        let updatable = self.classify(topology).0.into_iter();
        let unhealthy = updatable.filter(|id| !is_healthy(&Value::Null, topology, id));
        unhealthy
            .filter(|id| topology.operation(id, HEAL_OPERATION).is_some() == can_heal)
            .collect()
    }

    /// Returns the unhealthy instances that have no heal operation, or whose heal failed.
    fn unhealed<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let mut unhealed = self.unhealthy(topology, false);
        let failed = self.phase(HEAL).map(|phase| &phase.ignored_failures);
        let failed = topology
            .instance_ids()
            .filter(|id| failed.is_some_and(|failed| failed.contains(*id)));
        unhealed.extend(failed);
        unhealed
    }
}
