//! Simulates workflows on random deployments. Operations fail and finish in any order, managers crash, and users cancel
//! and resume. The final state must match that of a run without faults.
//!
//! One seed determines each run. `CONCLAVE_SIM_SEED=N` repeats one run, and `CONCLAVE_SIM_SEEDS=N` sets the number of
//! runs.

use std::collections::{BTreeMap, HashMap};

use conclave_types::{OperationId, OperationState};
use conclave_workflow::{
    Engine, Failure, FailureKind, Graph, GraphOutcome, Lifecycle, NextAction, OperationTask, Phase, Program, Settings,
    Step, Task, TaskKind, Topology, WorkflowCall,
};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use crate::support::{Ids, decode_topology, row_of, rows, settings};

const SEEDS: u64 = 1000;
const OPERATIONS: [&str; 5] = ["create", "configure", "start", "stop", "delete"];

/// The reason why a manager stops running an execution.
enum RunEnd {
    Ended(GraphOutcome),
    Crashed,
    Cancelled,
}

/// A stored graph.
#[derive(Clone)]
struct StoredGraph {
    tasks: Vec<Task>,
    failure: Option<String>,
}

/// A deployment, the stored state of its execution, and the faults to inject.
struct World {
    random: StdRng,
    now: i64,
    ids: Ids,
    nodes: Vec<Value>,
    instances: Vec<Value>,
    /// The relationships, as pairs of source and target instance.
    related: Vec<(String, String)>,
    graphs: BTreeMap<String, StoredGraph>,
    /// The number of times that each operation fails before it succeeds.
    failures: HashMap<String, u32>,
    /// The number of crashes and cancellations still to inject.
    remaining_faults: u32,
    /// The recorded number of successes of each operation.
    successes: BTreeMap<String, u32>,
}

fn name(call: &OperationTask) -> String {
    let ends = call.relationship.as_ref();
    let ends = ends.map(|ends| format!("{}->{}:{}", ends.source, ends.target, ends.is_target));
    format!("{} {}", ends.unwrap_or_else(|| call.instance.clone()), call.operation)
}

impl World {
    fn new(seed: u64, state: &str) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let count = random.random_range(1..7);
        let names: Vec<String> = (0..count).map(|number| format!("n{number}")).collect();
        let mut operations = Vec::new();
        let mut related = Vec::new();
        for (at, source) in names.iter().enumerate() {
            operations.push(
                OPERATIONS
                    .into_iter()
                    .filter(|_| random.random_bool(0.7))
                    .collect::<Vec<_>>(),
            );
            let targets = names[..at].iter().filter(|_| random.random_bool(0.4));
            related.extend(targets.map(|target| (source.as_str(), target.as_str())));
        }
        let nodes = names
            .iter()
            .zip(&operations)
            .map(|(name, own)| (name.as_str(), own.as_slice()));
        let (nodes, mut instances) = rows(&nodes.collect::<Vec<_>>(), &related);
        instances
            .iter_mut()
            .for_each(|instance| instance["state"] = json!(state));
        Self {
            random,
            now: 0,
            ids: Ids(0),
            nodes,
            instances,
            related: related
                .iter()
                .map(|(source, target)| (format!("{source}_1"), format!("{target}_1")))
                .collect(),
            graphs: BTreeMap::new(),
            failures: HashMap::new(),
            remaining_faults: 0,
            successes: BTreeMap::new(),
        }
    }

    fn topology(&self) -> Topology {
        decode_topology(&self.nodes, &self.instances)
    }

    fn inject_fault(&mut self) -> bool {
        let inject_fault = self.remaining_faults > 0 && self.random.random_bool(0.15);
        self.remaining_faults -= u32::from(inject_fault);
        inject_fault
    }

    /// Runs the workflow like a manager that has claimed its execution.
    fn run_manager(&mut self, program: &Program) -> RunEnd {
        let mut completed = Vec::new();
        loop {
            match program.next(&completed) {
                NextAction::End(outcome) => return RunEnd::Ended(outcome),
                NextAction::Effect(_) => unreachable!("none of these workflows changes the deployment"),
                NextAction::Graph(name) => match self.phase(program, &name, &completed) {
                    Ok(phase) => completed.push(phase),
                    Err(end) => return end,
                },
            }
        }
    }

    fn phase(&mut self, program: &Program, name: &str, completed: &[Phase]) -> Result<Phase, RunEnd> {
        if !self.graphs.contains_key(name) {
            let tasks = program.graph(completed, &self.topology(), &mut self.ids).unwrap().tasks;
            self.graphs
                .insert(name.to_owned(), StoredGraph { tasks, failure: None });
        }
        let StoredGraph { tasks, failure } = self.graphs[name].clone();
        let graph = Graph { tasks };
        let instances = graph.instances();
        let mut engine = Engine::new(graph, settings());
        let ended = |outcome: GraphOutcome, engine: &Engine| Phase {
            name: name.to_owned(),
            outcome,
            ignored_failures: engine.ignored_failures().clone(),
            unknown_outcomes: engine.unknown_outcomes().clone(),
            ignored_causes: engine.ignored_causes().clone(),
            unfinished: engine.unfinished_instances(),
            unstarted: engine.unstarted_instances(),
            instances: instances.clone(),
            difference: None,
        };
        if let Some(reason) = failure {
            return Ok(ended(GraphOutcome::Failed(reason), &engine));
        }
        let mut running: Vec<OperationId> = Vec::new();
        loop {
            let step = engine.advance(self.now, &mut self.ids);
            if !step.is_empty() {
                if self.inject_fault() {
                    return Err(RunEnd::Crashed);
                }
                self.record(name, &step);
                running.extend(step.started);
                if self.inject_fault() {
                    return Err(RunEnd::Crashed);
                }
                continue;
            }
            if let Some(outcome) = engine.outcome(self.now) {
                if let GraphOutcome::Failed(reason) = &outcome {
                    self.graphs.get_mut(name).unwrap().failure = Some(reason.clone());
                }
                return Ok(ended(outcome, &engine));
            }
            if self.inject_fault() {
                // Some of the running operations still report their results.
                for id in running {
                    if self.random.random() {
                        self.finish_operation(&mut engine, id);
                    }
                }
                let last = engine.stop(self.now, &mut self.ids);
                self.record(name, &last);
                return Err(RunEnd::Cancelled);
            }
            if running.is_empty() {
                self.now = engine
                    .next_wake_ms()
                    .expect("an unfinished graph must have a delayed task");
            } else {
                let next = self.random.random_range(0..running.len());
                self.finish_operation(&mut engine, running.swap_remove(next));
            }
        }
    }

    fn finish_operation(&mut self, engine: &mut Engine, id: OperationId) {
        let left = self.failures.entry(name(engine.operation(id).unwrap())).or_default();
        if *left == 0 {
            return engine.succeeded(id, Value::Null);
        }
        *left -= 1;
        let kinds = [
            FailureKind::Recoverable,
            FailureKind::NonRecoverable,
            FailureKind::Retry,
        ];
        let failure = Failure {
            is_outcome_unknown: false,
            kind: *kinds.choose(&mut self.random).unwrap(),
            retry_after: None,
            text: "E: no".into(),
            error: json!({"message": "no"}),
            causes: json!([]),
        };
        engine.failed(id, failure);
    }

    /// Stores a step as the database does, and asserts that the dependencies of its started operations are met.
    fn record(&mut self, graph: &str, step: &Step) {
        let mut tasks = std::mem::take(&mut self.graphs.get_mut(graph).unwrap().tasks);
        tasks.extend(step.retries.iter().cloned());
        for change in &step.changes {
            let at = tasks.iter().position(|task| task.id == change.task).unwrap();
            tasks[at].failure = change.error.as_ref().map(|_| "E: no".to_owned());
            tasks[at].state = change.state;
            if let (TaskKind::Operation(call), OperationState::Succeeded) = (&tasks[at].kind, change.state)
                && lifecycle(&tasks, &tasks[at]).is_some()
            {
                *self.successes.entry(format!("{graph}: {}", name(call))).or_default() += 1;
            }
        }
        for change in &step.instances {
            row_of(&mut self.instances, &change.instance)["state"] = json!(change.state);
        }
        for id in &step.started {
            let task = tasks.iter().find(|task| task.id == *id).unwrap();
            let TaskKind::Operation(call) = &task.kind else {
                unreachable!("only operations are run")
            };
            let own = call.relationship.as_ref().map_or(&call.instance, |side| &side.source);
            let (others, state): (Vec<&String>, _) = match lifecycle(&tasks, task) {
                Some(Lifecycle::Install) => (
                    self.related_instances(|(source, target)| (source == own).then_some(target)),
                    "started",
                ),
                Some(Lifecycle::Uninstall) => (
                    self.related_instances(|(source, target)| (target == own).then_some(source)),
                    "deleted",
                ),
                None => continue,
            };
            for other in others {
                let row = self.instances.iter().find(|row| row["id"] == **other).unwrap();
                assert_eq!(row["state"], state, "{} before {other}", name(call));
            }
        }
        self.graphs.get_mut(graph).unwrap().tasks = tasks;
    }

    fn related_instances<'w>(&'w self, which: impl Fn(&'w (String, String)) -> Option<&'w String>) -> Vec<&'w String> {
        self.related.iter().filter_map(which).collect()
    }

    /// Changes the stored state as a user's resume does.
    fn resume(&mut self) {
        for stored in self.graphs.values_mut() {
            stored.failure = None;
            for task in stored
                .tasks
                .iter_mut()
                .filter(|task| task.state == OperationState::Failed)
            {
                (task.state, task.failure) = (OperationState::Pending, None);
                if let TaskKind::Operation(call) = &mut task.kind {
                    (call.retry_number, call.execute_after_ms) = (0, 0);
                }
            }
        }
    }

    fn states(&self) -> Vec<&Value> {
        self.instances.iter().map(|instance| &instance["state"]).collect()
    }
}

/// Returns the lifecycle that a task belongs to.
fn lifecycle(tasks: &[Task], task: &Task) -> Option<Lifecycle> {
    let parent = tasks.iter().find(|parent| Some(parent.id) == task.parent)?;
    match &parent.kind {
        TaskKind::Subgraph(subgraph) => subgraph.lifecycle,
        _ => None,
    }
}

fn simulate(seed: u64) {
    let (workflow, state) = [
        ("install", "uninitialized"),
        ("uninstall", "started"),
        ("reinstall", "started"),
    ][seed as usize % 3];
    let program = Program::find(WorkflowCall {
        name: workflow.to_owned(),
        plugin: "default_workflows".to_owned(),
        function: format!("cloudify.plugins.workflows.{workflow}"),
        parameters: json!({}),
    });
    let program = program.unwrap();
    let mut baseline = World::new(seed, state);
    assert!(matches!(
        baseline.run_manager(&program),
        RunEnd::Ended(GraphOutcome::Succeeded)
    ));

    let mut world = World::new(seed, state);
    world.remaining_faults = world.random.random_range(0..12);
    for operation in baseline.successes.keys() {
        let (_, operation) = operation.split_once(": ").unwrap();
        let failures = [0, 0, 0, 1, 2, 5].choose(&mut world.random).unwrap();
        world.failures.insert(operation.to_owned(), *failures);
    }
    loop {
        let fails = world.failures.values().sum::<u32>();
        match world.run_manager(&program) {
            RunEnd::Crashed => {}
            RunEnd::Cancelled => world.resume(),
            RunEnd::Ended(GraphOutcome::Succeeded) => break,
            RunEnd::Ended(GraphOutcome::Failed(reason)) => {
                assert!(
                    reason.contains("E: no") && world.failures.values().sum::<u32>() <= fails,
                    "{reason}"
                );
                world.resume();
            }
        }
    }
    assert_eq!(world.states(), baseline.states());
    assert_eq!(world.successes, baseline.successes, "each operation succeeds once");

    // A dry run of a single-phase workflow reports as many operations as the real run executes.
    if baseline.graphs.len() == 1 {
        let before = World::new(seed, state);
        let graph = program.graph(&[], &before.topology(), &mut Ids(0)).unwrap();
        let dry = Settings {
            is_dry_run: true,
            ..settings()
        };
        let events = Engine::new(graph, dry).advance(0, &mut Ids(1 << 64)).events;
        let started = events.iter().filter(|event| event.event_type == "task_started");
        assert_eq!(started.count(), baseline.successes.len());
    }
}

#[test]
fn injected_faults_do_not_change_the_final_state() {
    conclave_testkit_simulation::run_seeds(SEEDS, simulate);
}
