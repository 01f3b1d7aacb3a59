//! Workflows over random deployments: operations fail and end in any order, managers die, users cancel and resume. In the end all has to be as it is
//! without trouble.
//!
//! Every run is made of one seed: `CONCLAVE_SIM_SEED=N` repeats one, `CONCLAVE_SIM_SEEDS=N` runs as many.

use std::collections::{BTreeMap, HashMap};

use conclave_types::{OperationId, OperationState};
use conclave_workflow::{
    Engine, Failure, FailureKind, Graph, Lifecycle, Next, OperationTask, Phase, Program, Settings, Step, Task,
    TaskKind, Topology, Verdict, WorkflowCall,
};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use crate::support::{Ids, row_of, rows, settings};

const SEEDS: u64 = 1000;
const OPERATIONS: [&str; 5] = ["create", "configure", "start", "stop", "delete"];

/// Why a manager does not go on with an execution.
enum End {
    Ended(Verdict),
    Died,
    Cancelled,
}

/// A stored graph.
#[derive(Clone)]
struct Stored {
    tasks: Vec<Task>,
    failure: Option<String>,
}

/// A deployment, the record of its execution, and what will go wrong.
struct World {
    random: StdRng,
    now: i64,
    ids: Ids,
    nodes: Vec<Value>,
    instances: Vec<Value>,
    /// Instances, and what they have relationships to.
    related: Vec<(String, String)>,
    graphs: BTreeMap<String, Stored>,
    /// How often operations fail before they succeed.
    failures: HashMap<String, u32>,
    /// Deaths and cancels that are still to come.
    trouble: u32,
    /// How often operations have succeeded, as recorded.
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
            trouble: 0,
            successes: BTreeMap::new(),
        }
    }

    fn topology(&self) -> Topology {
        Topology::new(self.nodes.clone(), self.instances.clone())
    }

    fn strikes(&mut self) -> bool {
        let strikes = self.trouble > 0 && self.random.random_bool(0.15);
        self.trouble -= u32::from(strikes);
        strikes
    }

    /// Goes through the workflow as a manager does that has claimed its execution.
    fn manage(&mut self, program: &Program) -> End {
        let mut past = Vec::new();
        loop {
            match program.next(&past) {
                Next::End(verdict) => return End::Ended(verdict),
                Next::Effect(_) => unreachable!("none of these workflows changes the deployment"),
                Next::Graph(name) => match self.phase(program, &name, &past) {
                    Ok(phase) => past.push(phase),
                    Err(end) => return end,
                },
            }
        }
    }

    fn phase(&mut self, program: &Program, name: &str, past: &[Phase]) -> Result<Phase, End> {
        if !self.graphs.contains_key(name) {
            let tasks = program.graph(past, &self.topology(), &mut self.ids).unwrap().tasks;
            self.graphs.insert(name.to_owned(), Stored { tasks, failure: None });
        }
        let Stored { tasks, failure } = self.graphs[name].clone();
        let graph = Graph { tasks };
        let instances = graph.instances();
        let mut engine = Engine::new(graph, settings());
        let ended = |verdict: Verdict, engine: &Engine| Phase {
            name: name.to_owned(),
            verdict,
            passed_over: engine.passed_over().clone(),
            instances: instances.clone(),
            difference: None,
        };
        if let Some(why) = failure {
            return Ok(ended(Verdict::Failed(why), &engine));
        }
        if engine.needs_topology() {
            engine.set_topology(self.topology(), &mut self.ids);
        }
        let mut running: Vec<OperationId> = Vec::new();
        loop {
            let step = engine.advance(self.now, &mut self.ids);
            if !step.is_empty() {
                if self.strikes() {
                    return Err(End::Died);
                }
                self.record(name, &step);
                running.extend(step.started);
                if self.strikes() {
                    return Err(End::Died);
                }
                continue;
            }
            if let Some(verdict) = engine.verdict(self.now) {
                if let Verdict::Failed(why) = &verdict {
                    self.graphs.get_mut(name).unwrap().failure = Some(why.clone());
                }
                return Ok(ended(verdict, &engine));
            }
            if self.strikes() {
                // Some of them still say what came of them.
                for id in running {
                    if self.random.random() {
                        self.end(&mut engine, id);
                    }
                }
                let last = engine.stop(self.now, &mut self.ids);
                self.record(name, &last);
                return Err(End::Cancelled);
            }
            if running.is_empty() {
                self.now = engine.next_wake_ms().expect("something must happen");
            } else {
                let next = self.random.random_range(0..running.len());
                self.end(&mut engine, running.swap_remove(next));
            }
        }
    }

    fn end(&mut self, engine: &mut Engine, id: OperationId) {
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
            kind: *kinds.choose(&mut self.random).unwrap(),
            retry_after: None,
            text: "E: no".into(),
            error: json!({"message": "no"}),
            causes: json!([]),
        };
        engine.failed(id, failure);
    }

    /// Stores a step as the record does it, and looks whether its operations may run now.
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
            let own = call.relationship.as_ref().map_or(&call.instance, |ends| &ends.source);
            let (others, state): (Vec<&String>, _) = match lifecycle(&tasks, task) {
                Some(Lifecycle::Install) => (
                    self.ends(|(source, target)| (source == own).then_some(target)),
                    "started",
                ),
                Some(Lifecycle::Uninstall) => (
                    self.ends(|(source, target)| (target == own).then_some(source)),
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

    fn ends<'w>(&'w self, which: impl Fn(&'w (String, String)) -> Option<&'w String>) -> Vec<&'w String> {
        self.related.iter().filter_map(which).collect()
    }

    /// What a user's resume makes of the record.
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
                    (call.retry_number, call.execute_after_ms, call.is_reset) = (0, 0, true);
                }
            }
        }
    }

    fn states(&self) -> Vec<&Value> {
        self.instances.iter().map(|instance| &instance["state"]).collect()
    }
}

/// The lifecycle that a task is a part of. What is taken back before an installation goes on is part of none.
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
    let mut calm = World::new(seed, state);
    assert!(matches!(calm.manage(&program), End::Ended(Verdict::Succeeded)));

    let mut world = World::new(seed, state);
    world.trouble = world.random.random_range(0..12);
    for operation in calm.successes.keys() {
        let (_, operation) = operation.split_once(": ").unwrap();
        let failures = [0, 0, 0, 1, 2, 5].choose(&mut world.random).unwrap();
        world.failures.insert(operation.to_owned(), *failures);
    }
    loop {
        let fails = world.failures.values().sum::<u32>();
        match world.manage(&program) {
            End::Died => {}
            End::Cancelled => world.resume(),
            End::Ended(Verdict::Succeeded) => break,
            End::Ended(Verdict::Failed(why)) => {
                assert!(
                    why.contains("E: no") && world.failures.values().sum::<u32>() <= fails,
                    "{why}"
                );
                world.resume();
            }
        }
    }
    assert_eq!(world.states(), calm.states());
    assert_eq!(world.successes, calm.successes, "each operation succeeds once");

    // A dry run of one phase says what the real one does.
    if calm.graphs.len() == 1 {
        let before = World::new(seed, state);
        let graph = program.graph(&[], &before.topology(), &mut Ids(0)).unwrap();
        let dry = Settings {
            is_dry_run: true,
            ..settings()
        };
        let notes = Engine::new(graph, dry).advance(0, &mut Ids(1 << 64)).notes;
        let said = notes.iter().filter(|note| note.event_type == "task_started");
        assert_eq!(said.count(), calm.successes.len());
    }
}

#[test]
fn whatever_happens_it_ends_as_without_trouble() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seeds = match number("CONCLAVE_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("CONCLAVE_SIM_SEEDS").unwrap_or(SEEDS),
    };
    for seed in seeds {
        if let Err(why) = std::panic::catch_unwind(|| simulate(seed)) {
            eprintln!("CONCLAVE_SIM_SEED={seed}");
            std::panic::resume_unwind(why);
        }
    }
}
