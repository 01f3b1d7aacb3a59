//! Runs a scenario's workflow in the way of the executor's `Run::run_program`, with a simulated database and simulated
//! operations.

use std::collections::{BTreeMap, BTreeSet};

use conclave_types::{OperationId, OperationState};
use conclave_workflow::{
    Effect, Engine, Failure, FailureKind, Forecast, Graph, GraphOutcome, NextAction, Phase, PlanError, Program,
    Settings, Step, Task, TaskKind, Topology,
};
use serde_json::{Value, json};

use super::scenario::{Behaviour, Scenario};
use super::{Ids, decode_topology, row_of, settings};

/// One run of an operation.
#[derive(Debug, Clone)]
pub struct Attempt {
    pub instance: String,
    pub operation: String,
    /// `Succeeds`, `Fails`, `TimesOut` or `CannotRun`.
    pub result: Behaviour,
}

pub struct Execution<'s> {
    scenario: &'s Scenario,
    program: Program,
    nodes: Vec<Value>,
    instances: Vec<Value>,
    /// The stored tasks of each phase.
    graphs: BTreeMap<String, Vec<Task>>,
    ids: Ids,
    pub attempts: Vec<Attempt>,
    /// The instances that have reached the state `deleted`.
    pub uninstalled: BTreeSet<String>,
    /// The messages with which the check of pending removals has stopped a graph.
    pub aborts: Vec<String>,
}

impl<'s> Execution<'s> {
    pub fn new(scenario: &'s Scenario) -> Self {
        let (nodes, instances) = scenario.rows();
        Self {
            scenario,
            program: scenario.program(),
            nodes,
            instances,
            graphs: BTreeMap::new(),
            ids: Ids(0),
            attempts: Vec::new(),
            uninstalled: BTreeSet::new(),
            aborts: Vec::new(),
        }
    }

    fn topology(&self) -> Topology {
        let mut topology = decode_topology(&self.nodes, &self.instances);
        topology.disposable = self.scenario.label.iter().map(|value| (*value).to_owned()).collect();
        topology
    }

    pub fn forecast(&self) -> Result<Forecast, PlanError> {
        self.program.forecast(&self.topology(), &self.scenario.effects())
    }

    pub fn state_of(&self, instance: &str) -> Option<&str> {
        self.instances.iter().find(|row| row["id"] == instance)?["state"].as_str()
    }

    pub fn run(&mut self) -> GraphOutcome {
        let mut completed = Vec::new();
        loop {
            let phase = match self.program.next(&completed) {
                NextAction::End(outcome) => return outcome,
                NextAction::Effect(effect) => self.apply(effect),
                NextAction::Graph(name) => self.run_phase(name, &completed),
            };
            completed.push(phase);
        }
    }

    /// Changes the stored graphs as `Store::resume` does.
    pub fn resume(&mut self) {
        for tasks in self.graphs.values_mut() {
            let mut settled = BTreeSet::new();
            for task in tasks.iter() {
                settled.extend(match &task.kind {
                    TaskKind::Operation(call) => call.retried_task,
                    TaskKind::Subgraph(subgraph) => subgraph.retried_task,
                    TaskKind::Milestones { .. } => None,
                });
                settled.extend((task.state == OperationState::Succeeded).then_some(task.id));
            }
            for task in tasks {
                let is_settled = settled.contains(&task.id) || task.parent.is_some_and(|id| settled.contains(&id));
                if task.state == OperationState::Failed && !is_settled {
                    task.state = OperationState::Pending;
                    task.failure = None;
                    task.has_unknown_outcome = false;
                }
            }
        }
    }

    fn apply(&mut self, effect: Effect) -> Phase {
        let effects = self.scenario.effects();
        let mut phase = Phase::succeeded(format!("{effect:?}"));
        let mut leaving = BTreeSet::new();
        match effect {
            Effect::StartUpdate => phase.difference = Some(effects.difference),
            Effect::FinishUpdate => leaving = effects.difference.removed,
            Effect::RollBackUpdate => leaving = effects.difference.added,
            Effect::StartModification => phase.instances = effects.modified,
            _ => {}
        }
        self.instances
            .retain(|row| !leaving.contains(row["id"].as_str().unwrap()));
        phase
    }

    fn run_phase(&mut self, name: String, completed: &[Phase]) -> Phase {
        let topology = self.topology();
        if !self.graphs.contains_key(&name) {
            match self.program.graph(completed, &topology, &mut self.ids) {
                Ok(Graph { tasks }) => self.graphs.insert(name.clone(), tasks),
                Err(rejection) => {
                    return Phase {
                        outcome: GraphOutcome::Failed(rejection.to_string()),
                        ..Phase::succeeded(name)
                    };
                }
            };
        }
        let graph = Graph {
            tasks: self.graphs[&name].clone(),
        };
        let instances = graph.instances();
        let consent = self.program.consent(completed, &topology).with_creations_of(&graph);
        let settings = Settings {
            lifecycle_retries: self.scenario.lifecycle_retries,
            max_retries: 0,
            retry_interval: 0.0,
            ..settings()
        };
        let mut engine = Engine::new(graph, settings);
        let may_remove = engine.may_remove_instances() && !self.program.is_undoing(completed);
        if engine.retries_lifecycles() {
            engine.enable_lifecycle_retries(topology, consent.clone());
        }
        let outcome = loop {
            if may_remove && let Err(refusal) = consent.check(engine.pending_removals()) {
                self.aborts.push(refusal.clone());
                engine.abort(refusal, 0);
            }
            let step = engine.advance(0, &mut self.ids);
            if step.is_empty() {
                break engine.outcome(0).expect("no retry is delayed");
            }
            self.record(&name, &step);
            for id in step.started {
                self.run_operation(&mut engine, id);
            }
        };
        Phase {
            outcome,
            instances,
            ignored_failures: engine.ignored_failures().clone(),
            unknown_outcomes: engine.unknown_outcomes().clone(),
            unfinished: engine.unfinished_instances(),
            unstarted: engine.unstarted_instances(),
            ..Phase::succeeded(name)
        }
    }

    fn record(&mut self, graph: &str, step: &Step) {
        let tasks = self.graphs.get_mut(graph).unwrap();
        tasks.extend(step.retries.iter().cloned());
        for change in &step.changes {
            let task = tasks.iter_mut().find(|task| task.id == change.task).unwrap();
            task.state = change.state;
            task.failure = change.error.as_ref().map(|error| error["message"].to_string());
            task.has_unknown_outcome = change.error.as_ref().is_some_and(|error| error["is_timeout"] == true);
        }
        for check in &step.check_results {
            let row = row_of(&mut self.instances, &check.location.instance);
            row["system_properties"][&check.location.path[0]] = check.value.clone();
        }
        for change in &step.instances {
            let row = row_of(&mut self.instances, &change.instance);
            row["state"] = json!(change.state);
            if change.state == "started" {
                row["system_properties"] = json!({});
            } else if change.state == "deleted" {
                self.uninstalled.insert(change.instance.clone());
            }
        }
    }

    fn run_operation(&mut self, engine: &mut Engine, id: OperationId) {
        let call = engine.operation(id).unwrap();
        let instance = call.instance.clone();
        let operation = call.operation.rsplit('.').next().unwrap().to_owned();
        let node = self.scenario.node_of(&instance);
        let is_same = |earlier: &Attempt| earlier.instance == instance && earlier.operation == operation;
        let result = match node.operations.get(operation.as_str()) {
            Some(Behaviour::FailsOnce) if !self.attempts.iter().any(is_same) => Behaviour::Fails,
            Some(Behaviour::FailsOnce) | None => Behaviour::Succeeds,
            Some(behaviour) => *behaviour,
        };
        if result == Behaviour::Succeeds {
            engine.succeeded(id, json!(node.has_drift));
        } else {
            engine.failed(id, failure(result));
        }
        self.attempts.push(Attempt {
            instance,
            operation,
            result,
        });
    }
}

fn failure(result: Behaviour) -> Failure {
    let is_outcome_unknown = result != Behaviour::Fails;
    Failure {
        kind: match result {
            Behaviour::TimesOut => FailureKind::NonRecoverable,
            _ => FailureKind::Recoverable,
        },
        is_outcome_unknown,
        retry_after: None,
        text: format!("Error: {result:?}"),
        error: json!({"message": format!("{result:?}"), "is_timeout": is_outcome_unknown}),
        causes: json!([]),
    }
}
