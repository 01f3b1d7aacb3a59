//! Finds out what a workflow would do, by running its program against a copy of the topology.
//!
//! The forecast plans the same graphs as an execution, and only invents the results of their operations. A preview
//! therefore cannot disagree with the workflow. It runs an update as one batch, because batches change only the order.

use std::collections::{BTreeMap, BTreeSet};

use conclave_types::OperationId;
use serde_json::json;

use super::update_selection::{CONTAINER_IS_REINSTALLED, PhasePlanner};
use super::{Effect, Kind, NextAction, Phase, PlanError, Program, UPDATE_OPERATIONS, UpdateDiff, VERIFY, heal, update};
use crate::batch_size::UpdateBatch;
use crate::composition::ChildWorkflow;
use crate::engine::GraphOutcome;
use crate::graph::{Graph, IdSource, Lifecycle, Milestone, OperationTask, TaskKind};
use crate::topology::Topology;

/// What happens to an instance, from most to least disruptive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    Delete,
    Reinstall,
    Update,
    Create,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub instance: String,
    pub node: String,
    pub action: Action,
    /// The reason for a certain change, or the condition of a possible one, as a sentence.
    pub reason: &'static str,
}

/// The instances that a workflow creates, changes or deletes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Forecast {
    /// What happens if every check passes and every operation succeeds.
    pub certain: Vec<Change>,
    /// The further deletions, reinstalls and creations that a drift or a failure can cause.
    pub possible: Vec<Change>,
    /// The workflow that each component may run in its child, unless that is an install or uninstall.
    pub child_workflows: BTreeMap<String, ChildWorkflow>,
    pub uninstalls_children: bool,
}

/// The results of the effects that a program requests. The topology must already have the added instances.
#[derive(Debug, Clone, Default)]
pub struct Effects {
    /// The changes of an update.
    pub difference: UpdateDiff,
    /// The instances that a scaling adds or removes.
    pub modified: BTreeSet<String>,
    /// The instances that an unfinished scaling has added.
    pub abandoned: BTreeSet<String>,
}

/// The invented results of all operations.
#[derive(Clone, Copy, Default)]
struct Scenario {
    has_drift: bool,
    /// Status checks, heal operations and update operations fail.
    has_failures: bool,
}

impl Scenario {
    fn condition(self, kind: Kind) -> &'static str {
        match (self.has_drift, self.has_failures) {
            (true, false) => "If it has drifted.",
            (true, true) => "If it has drifted, and cannot be healed and updated.",
            (false, _) if kind == Kind::Update => "If its update operation fails, or it is unhealthy and not healed.",
            (false, _) => "If it is unhealthy and not healed.",
        }
    }
}

const INSTALLED: &str = "The workflow installs it.";
const UNINSTALLED: &str = "The workflow uninstalls it.";
const REINSTALLED: &str = "The workflow uninstalls it, and installs it again.";
const OF_CONTAINER: &str = "If its container is reinstalled.";

/// The IDs of a forecast's tasks are never stored.
#[derive(Default)]
struct Counter(u128);

impl IdSource for Counter {
    fn next(&mut self) -> OperationId {
        self.0 += 1;
        OperationId(uuid::Uuid::from_u128(self.0))
    }
}

/// One run of a program.
struct Simulation<'p> {
    program: &'p Program,
    effects: &'p Effects,
    scenario: Scenario,
    topology: Topology,
    completed: Vec<Phase>,
    changes: BTreeMap<String, (Action, &'static str)>,
    child_workflows: BTreeMap<String, ChildWorkflow>,
    uninstalls_children: bool,
    checks_drift: bool,
    /// Whether the run had an operation that fails in a scenario with failures.
    can_fail: bool,
}

impl Program {
    /// Returns what this workflow would do to a deployment. An update may start only if this succeeds.
    ///
    /// # Errors
    /// Fails if the workflow would be rejected although all of its operations succeed.
    pub fn forecast(&self, topology: &Topology, effects: &Effects) -> Result<Forecast, PlanError> {
        if self.kind == Kind::Update {
            let planner = PhasePlanner::new(&self.call.parameters, &[], &effects.difference);
            update::require_consent(&planner, topology)?;
        }
        let mut expected = Simulation::new(self, effects, topology, Scenario::default());
        expected.run()?;
        let change = |instance: &String, (action, reason): (Action, &'static str)| Change {
            instance: instance.clone(),
            node: topology.node_of(instance).to_owned(),
            action,
            reason,
        };
        let is_deleted = |(action, _): &(Action, &str)| matches!(action, Action::Delete | Action::Reinstall);
        let mut possible = BTreeMap::new();
        let mut child_workflows = expected.child_workflows.clone();
        for mut adverse in expected.adverse_runs(topology) {
            child_workflows.append(&mut adverse.child_workflows);
            let condition = adverse.scenario.condition(self.kind);
            for (instance, (action, reason)) in std::mem::take(&mut adverse.changes) {
                let is_certain = expected.changes.get(&instance).is_some_and(is_deleted);
                let is_new = action == Action::Create && !expected.changes.contains_key(&instance);
                if is_new || is_deleted(&(action, reason)) && !is_certain {
                    let is_contained = reason == CONTAINER_IS_REINSTALLED;
                    let condition = if is_contained { OF_CONTAINER } else { condition };
                    possible.entry(instance).or_insert((action, condition));
                }
            }
        }
        let list = |changes: &BTreeMap<_, _>| changes.iter().map(|(id, found)| change(id, *found)).collect();
        Ok(Forecast {
            certain: list(&expected.changes),
            possible: list(&possible),
            child_workflows,
            uninstalls_children: expected.uninstalls_children,
        })
    }
}

impl<'p> Simulation<'p> {
    fn new(program: &'p Program, effects: &'p Effects, topology: &Topology, scenario: Scenario) -> Self {
        let mut topology = topology.clone();
        topology.batch_label = BTreeSet::from([UpdateBatch::ALL_AT_ONCE.to_owned()]);
        Self {
            program,
            effects,
            scenario,
            topology,
            completed: Vec::new(),
            changes: BTreeMap::new(),
            child_workflows: BTreeMap::new(),
            uninstalls_children: false,
            checks_drift: false,
            can_fail: false,
        }
    }

    /// Runs the scenarios that can end differently from this one, the most likely first.
    fn adverse_runs(&self, topology: &Topology) -> Vec<Self> {
        let run = |has_drift, has_failures| {
            let scenario = Scenario {
                has_drift,
                has_failures,
            };
            let mut simulation = Self::new(self.program, self.effects, topology, scenario);
            // A rejected phase ends the workflow. What it has done until then still counts.
            simulation.run().ok();
            simulation
        };
        let mut runs = Vec::new();
        if !matches!(self.program.kind, Kind::Update | Kind::Heal) {
            return runs;
        }
        runs.extend(self.checks_drift.then(|| run(true, false)));
        let can_fail_after_drift = runs.iter().any(|drifted| drifted.can_fail);
        runs.extend(self.can_fail.then(|| run(false, true)));
        runs.extend(can_fail_after_drift.then(|| run(true, true)));
        runs
    }

    /// Runs the program to its end. A rollback is left out, because it removes only what the workflow has installed.
    fn run(&mut self) -> Result<(), PlanError> {
        let mut ids = Counter::default();
        while !self.program.is_rolling_back(&self.completed) {
            let phase = match self.program.next(&self.completed) {
                NextAction::End(GraphOutcome::Succeeded) => break,
                NextAction::End(GraphOutcome::Failed(reason)) => return Err(PlanError::Rejected(reason)),
                // The workflow has made all its changes, even if it then fails.
                NextAction::Graph(name) if name == VERIFY => break,
                NextAction::Effect(effect) => self.apply_effect(effect),
                NextAction::Graph(name) => {
                    let graph = self.program.graph(&self.completed, &self.topology, &mut ids)?;
                    self.record_changes(&name, &graph);
                    self.apply_graph(name, &graph)
                }
            };
            let has_failed_updates = phase.name == update::UPDATE && !phase.ignored_failures.is_empty();
            self.completed.push(phase);
            if has_failed_updates {
                self.keep_only_failures_that_reinstall();
            }
        }
        Ok(())
    }

    /// Lets the other `update` operations of the last phase succeed. One failure without consent would end the update,
    /// and so hide the reinstalls that the remaining failures can cause.
    fn keep_only_failures_that_reinstall(&mut self) {
        let planner = PhasePlanner::new(&self.program.call.parameters, &self.completed, &self.effects.difference);
        let reinstalled = planner.reinstall_reasons(&self.topology);
        if let Some(phase) = self.completed.last_mut() {
            phase
                .ignored_failures
                .retain(|id| reinstalled.contains_key(id.as_str()));
        }
    }

    fn apply_effect(&mut self, effect: Effect) -> Phase {
        let effects = self.effects;
        let mut phase = Phase::succeeded(format!("{effect:?}"));
        match effect {
            Effect::UninstallChildren => self.uninstalls_children = true,
            Effect::FindAbandonedModification => phase.instances.clone_from(&effects.abandoned),
            Effect::StartModification => phase.instances.clone_from(&effects.modified),
            Effect::StartUpdate => phase.difference = Some(effects.difference.clone()),
            // These instances enter or leave the deployment even if the user skips their operations.
            Effect::FinishUpdate => {
                for id in &effects.difference.added {
                    self.changes.insert(id.clone(), (Action::Create, INSTALLED));
                }
                for id in &effects.difference.removed {
                    self.changes.insert(id.clone(), (Action::Delete, UNINSTALLED));
                }
            }
            _ => {}
        }
        phase
    }

    /// Records what a graph does to the instances. The topology must still have their earlier states.
    fn record_changes(&mut self, phase: &str, graph: &Graph) {
        let mut found = BTreeMap::new();
        for task in &graph.tasks {
            // The child's own forecast tells what its rollback deletes.
            if matches!(&task.kind, TaskKind::Operation(call) if call.child_workflow() == Some(ChildWorkflow::Rollback))
            {
                continue;
            }
            if let Some(id) = task.removed_instance().filter(|id| self.topology.is_installed(id)) {
                found.insert(id, Action::Delete);
            }
            match &task.kind {
                TaskKind::Subgraph(subgraph) => {
                    let is_started = self.topology.state_of(&subgraph.instance) == "started";
                    if subgraph.lifecycle == Some(Lifecycle::Install) && !is_started {
                        found.insert(&subgraph.instance, Action::Create);
                    }
                }
                TaskKind::Operation(call) if self.changes_instance(call) => {
                    found.entry(&call.instance).or_insert(Action::Update);
                }
                _ => {}
            }
        }
        let planner = PhasePlanner::new(&self.program.call.parameters, &self.completed, &self.effects.difference);
        let update_reason = |id: &str| match planner.in_place_reason(&self.topology, id) {
            Some(reason) if !planner.has_changed(id) => reason,
            _ => "Its properties or operations changed.",
        };
        let mut reasons = BTreeMap::new();
        if self.program.kind == Kind::Update && phase == update::REINSTALL_UNINSTALL {
            reasons = planner.reinstall_reasons(&self.topology);
        }
        for (id, action) in found {
            let change = match (self.changes.get(id).copied(), action) {
                (Some((Action::Delete, UNINSTALLED)), Action::Create) => (Action::Reinstall, REINSTALLED),
                (Some((Action::Delete, reason)), Action::Create) => (Action::Reinstall, reason),
                (_, Action::Delete) => (action, reasons.get(id).copied().unwrap_or(UNINSTALLED)),
                (Some(earlier), _) => earlier,
                (None, Action::Create) => (action, INSTALLED),
                (None, _) if self.program.kind == Kind::Update => (action, update_reason(id)),
                (None, _) => (action, "The workflow runs its heal or update operations."),
            };
            self.changes.insert(id.to_owned(), change);
        }
    }

    /// Returns whether an operation heals or updates its instance. Every update compares the child of a component with
    /// the blueprint, and that comparison is not a change.
    fn changes_instance(&self, call: &OperationTask) -> bool {
        let is_update = UPDATE_OPERATIONS.contains(&call.operation.as_str());
        let is_comparison = self.program.kind == Kind::Update
            && self.topology.is_composition(&call.instance)
            && !self.effects.difference.changed.contains(&call.instance);
        call.operation == heal::HEAL || is_update && !is_comparison
    }

    /// Changes the topology as the tasks of a graph would. The tasks of each subgraph follow it in order.
    fn apply_graph(&mut self, name: String, graph: &Graph) -> Phase {
        let is_repair = [update::HEAL, update::UPDATE].contains(&name.as_str());
        let mut phase = Phase {
            instances: graph.instances(),
            ..Phase::succeeded(name)
        };
        let mut owner = "";
        for task in &graph.tasks {
            match &task.kind {
                TaskKind::Subgraph(subgraph) => owner = &subgraph.instance,
                _ if phase.ignored_failures.contains(owner) => {}
                TaskKind::Operation(call) => {
                    // The failure of a component fails the workflow, and reinstalls nothing.
                    let can_fail = is_repair && !self.topology.is_composition(owner);
                    self.can_fail |= can_fail;
                    if let Some(workflow) = call.child_workflow() {
                        self.child_workflows.insert(owner.to_owned(), workflow);
                    }
                    self.store_check_result(call);
                    if can_fail && self.scenario.has_failures {
                        phase.ignored_failures.insert(owner.to_owned());
                    }
                }
                TaskKind::Milestones {
                    instance, milestones, ..
                } => {
                    for milestone in milestones {
                        if let Milestone::State(state) = milestone {
                            self.topology.set_state(instance, state);
                            self.topology.clear_checks_if_started(instance);
                        }
                    }
                }
            }
        }
        phase
    }

    fn store_check_result(&mut self, call: &OperationTask) {
        let Some(location) = &call.check_result else {
            return;
        };
        let is_status = location.path == ["status"];
        self.can_fail |= is_status;
        self.checks_drift |= !is_status;
        let is_ok = !(is_status && self.scenario.has_failures);
        let result = json!({"ok": is_ok, "task": call.function, "result": self.scenario.has_drift});
        self.topology.set_check_result(location, result);
    }
}
