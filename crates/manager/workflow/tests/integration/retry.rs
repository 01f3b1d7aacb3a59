//! Tests lifecycle retries, and installs that a user resumes.

use conclave_types::OperationState;
use conclave_workflow::{
    Consent, Engine, Failure, FailureKind, Graph, GraphOutcome, OnFailure, Program, Settings, Task, TaskKind,
    WorkflowCall,
};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::support::{Ids, decode_topology, row_of, rows, settings};

/// A simulated database with a deployment and the stored graph of a workflow.
struct FakeDatabase {
    nodes: Vec<Value>,
    instances: Vec<Value>,
    tasks: Vec<Task>,
    ids: Ids,
    /// Operations in the order in which they ran.
    attempts: Vec<String>,
    events: Vec<String>,
    /// Whether the deployment has deletion protection. The executor then gives the engine no topology.
    is_protected: bool,
}

impl FakeDatabase {
    fn new(function: &str, state: &str, (nodes, mut instances): (Vec<Value>, Vec<Value>)) -> Self {
        instances
            .iter_mut()
            .for_each(|instance| instance["state"] = json!(state));
        let call = WorkflowCall {
            name: function.to_owned(),
            plugin: "default_workflows".to_owned(),
            function: format!("cloudify.plugins.workflows.{function}"),
            parameters: json!({}),
        };
        let mut ids = Ids(0);
        let topology = decode_topology(&nodes, &instances);
        let graph = Program::find(call).unwrap().graph(&[], &topology, &mut ids).unwrap();
        Self {
            nodes,
            instances,
            tasks: graph.tasks,
            ids,
            attempts: Vec::new(),
            events: Vec::new(),
            is_protected: false,
        }
    }

    fn engine(&mut self, lifecycle_retries: i64) -> Engine {
        let settings = Settings {
            lifecycle_retries,
            ..settings()
        };
        let mut engine = Engine::new(
            Graph {
                tasks: self.tasks.clone(),
            },
            settings,
        );
        if engine.retries_lifecycles() && !self.is_protected {
            engine.enable_lifecycle_retries(decode_topology(&self.nodes, &self.instances), Consent::default());
        }
        engine
    }

    /// Runs the workflow to completion. `fails` receives an operation's name and its number of earlier runs. The
    /// manager crashes after each step listed in `crashes`.
    fn run(&mut self, lifecycle_retries: i64, fails: impl Fn(&str, usize) -> bool, crashes: &[usize]) -> GraphOutcome {
        let mut engine = self.engine(lifecycle_retries);
        let mut now = 0;
        let mut count = 0;
        loop {
            let step = engine.advance(now, &mut self.ids);
            if step.is_empty() {
                if let Some(outcome) = engine.outcome(now) {
                    return outcome;
                }
                now = engine
                    .next_wake_ms()
                    .expect("an unfinished graph must have a delayed task");
                continue;
            }
            self.tasks.extend(step.retries);
            for change in step.changes {
                let task = self.tasks.iter_mut().find(|task| task.id == change.task).unwrap();
                task.state = change.state;
                task.failure = change
                    .error
                    .map(|error| error["message"].as_str().unwrap_or("E: no").to_owned());
            }
            for change in step.instances {
                row_of(&mut self.instances, &change.instance)["state"] = json!(change.state);
            }
            self.events.extend(step.events.into_iter().map(|event| event.message));
            count += 1;
            if crashes.contains(&count) {
                engine = self.engine(lifecycle_retries);
                continue;
            }
            for id in step.started {
                let call = engine.operation(id).unwrap().clone();
                let name = format!("{}:{}", call.instance, call.operation.rsplit('.').next().unwrap());
                let before = self.attempts.iter().filter(|attempt| **attempt == name).count();
                self.attempts.push(name.clone());
                if fails(&name, before) {
                    let failure = Failure {
                        is_outcome_unknown: false,
                        kind: FailureKind::NonRecoverable,
                        retry_after: None,
                        text: "E: no".into(),
                        error: json!({"message": "no"}),
                        causes: json!([]),
                    };
                    engine.failed(id, failure);
                } else {
                    engine.succeeded(id, Value::Null);
                }
            }
        }
    }

    /// Resumes the workflow as the database does, by resetting failed tasks and their retry counts.
    fn resume(&mut self) {
        for task in self
            .tasks
            .iter_mut()
            .filter(|task| task.state == OperationState::Failed)
        {
            (task.state, task.failure) = (OperationState::Pending, None);
            if let TaskKind::Operation(call) = &mut task.kind {
                call.retry_number = 0;
            }
        }
    }
}

const ALL: [&str; 4] = ["create", "start", "stop", "delete"];

fn two_node_deployment() -> (Vec<Value>, Vec<Value>) {
    rows(&[("bed", &ALL), ("plant", &ALL)], &[("plant", "bed")])
}

#[test]
fn a_retry_that_was_planned_while_the_clock_was_ahead_runs_once_it_is_right() {
    const DAY_MS: i64 = 24 * 3_600_000;
    let mut database = FakeDatabase::new("install", "uninitialized", two_node_deployment());
    let mut engine = database.engine(0);
    let mut started_at = |engine: &mut Engine, now| {
        let steps = std::iter::repeat_with(|| engine.advance(now, &mut database.ids));
        steps
            .take_while(|step| !step.is_empty())
            .flat_map(|step| step.started)
            .collect::<Vec<_>>()
    };
    let first = started_at(&mut engine, 31 * DAY_MS)[0];
    let failure = Failure {
        is_outcome_unknown: false,
        kind: FailureKind::Retry,
        retry_after: Some(600.0),
        text: "E: later".into(),
        error: json!({"message": "later"}),
        causes: json!([]),
    };
    engine.failed(first, failure);
    assert_eq!(started_at(&mut engine, 31 * DAY_MS), []);
    assert_eq!(started_at(&mut engine, DAY_MS).len(), 1);
}

#[test]
fn ignored_timeout_is_recognized_by_its_flag_also_after_a_failover() {
    for (is_outcome_unknown, text) in [(true, "********"), (false, "Process killed due to timeout")] {
        let mut database = FakeDatabase::new("install", "uninitialized", rows(&[("bed", &ALL)], &[]));
        let is_subgraph = |task: &Task| matches!(task.kind, TaskKind::Subgraph(_));
        let subgraph = database.tasks.iter().position(is_subgraph).unwrap();
        database.tasks[subgraph].on_failure = OnFailure::Ignore;
        let mut engine = database.engine(0);
        let first = (0..10).find_map(|_| engine.advance(0, &mut database.ids).started.pop());
        let failure = Failure {
            kind: FailureKind::NonRecoverable,
            is_outcome_unknown,
            retry_after: None,
            text: text.into(),
            error: json!({"message": text}),
            causes: json!([]),
        };
        engine.failed(first.unwrap(), failure);
        let changes = engine.advance(0, &mut database.ids).changes;
        assert!(engine.ignored_failures().contains("bed_1"));
        assert_eq!(engine.unknown_outcomes().contains("bed_1"), is_outcome_unknown);

        let stored = &mut database.tasks[subgraph];
        let change = changes.iter().rfind(|change| change.task == stored.id).unwrap();
        stored.state = change.state;
        stored.has_unknown_outcome = change.error.as_ref().unwrap()["is_timeout"] == true;
        assert_eq!(
            database.engine(0).unknown_outcomes().contains("bed_1"),
            is_outcome_unknown
        );
    }
}

#[test]
fn failed_install_lifecycle_is_retried_by_reinstalling() {
    let mut database = FakeDatabase::new("install", "uninitialized", two_node_deployment());
    let once = |name: &str, before: usize| name == "bed_1:start" && before == 0;
    assert_eq!(database.run(1, once, &[]), GraphOutcome::Succeeded);
    let ran = [
        "bed_1:create",
        "bed_1:start",
        "bed_1:stop",
        "bed_1:delete",
        "bed_1:create",
        "bed_1:start",
        "plant_1:create",
        "plant_1:start",
        "plant_1:establish",
    ];
    assert_eq!(database.attempts, ran);
    assert!(
        database
            .events
            .contains(&"Node lifecycle failed. Attempting to re-run node lifecycle".to_owned())
    );

    let mut database = FakeDatabase::new("install", "uninitialized", two_node_deployment());
    let always = |name: &str, _: usize| name == "bed_1:start";
    let GraphOutcome::Failed(reason) = database.run(2, always, &[]) else {
        panic!("the workflow must fail")
    };
    assert!(reason.contains("bed_1:cloudify.interfaces.lifecycle.start"), "{reason}");
    assert_eq!(
        database.attempts.iter().filter(|name| *name == "bed_1:start").count(),
        3
    );
    assert!(!database.attempts.iter().any(|name| name.starts_with("plant")));
}

#[test]
fn failed_uninstall_lifecycle_is_retried_from_the_current_state() {
    let mut database = FakeDatabase::new("uninstall", "started", two_node_deployment());
    let once = |name: &str, before: usize| name == "plant_1:delete" && before == 0;
    assert_eq!(database.run(1, once, &[]), GraphOutcome::Succeeded);
    let ran = [
        "plant_1:stop",
        "plant_1:unlink",
        "plant_1:delete",
        "plant_1:unlink",
        "plant_1:delete",
        "bed_1:stop",
        "bed_1:delete",
    ];
    assert_eq!(database.attempts, ran);
}

#[test]
fn resumed_install_only_repeats_the_failed_operation() {
    for failing in ["bed_1:create", "bed_1:start"] {
        let mut database = FakeDatabase::new("install", "uninitialized", rows(&[("bed", &ALL)], &[]));
        let fails_once = |name: &str, before: usize| name == failing && before == 0;
        assert!(matches!(database.run(0, fails_once, &[]), GraphOutcome::Failed(_)));
        database.resume();
        assert_eq!(database.run(0, fails_once, &[1]), GraphOutcome::Succeeded);
        assert_eq!(database.attempts, ["bed_1:create", failing, "bed_1:start"]);
        assert_eq!(database.instances[0]["state"], "started");
    }
}

#[test]
fn resumed_install_without_a_topology_runs_no_delete_or_stop() {
    for failing in ["bed_1:create", "bed_1:start"] {
        let mut database = FakeDatabase::new("install", "uninitialized", rows(&[("bed", &ALL)], &[]));
        database.is_protected = true;
        let fails_once = |name: &str, before: usize| name == failing && before == 0;
        // The lifecycle retry would delete the instance, so the engine must not use it.
        let lifecycle_retries = 1;
        let outcome = database.run(lifecycle_retries, fails_once, &[]);
        assert!(matches!(outcome, GraphOutcome::Failed(_)), "{outcome:?}");
        database.resume();
        let outcome = database.run(lifecycle_retries, fails_once, &[]);
        assert_eq!(outcome, GraphOutcome::Succeeded);
        assert_eq!(database.attempts, ["bed_1:create", failing, "bed_1:start"]);
    }
}

proptest! {
    /// Manager crashes do not change the outcome, however often lifecycles fail. After a success, all instances are
    /// started.
    #[test]
    fn manager_crashes_do_not_change_the_outcome(
        failures in prop::collection::vec(0usize..3, 8),
        retries in 0i64..4,
        deaths in prop::collection::vec(1usize..40, 0..6),
    ) {
        let place = |name: &str| {
            let operation = ALL.iter().position(|operation| name.ends_with(operation));
            operation.map(|at| at + if name.starts_with("bed") { 0 } else { 4 })
        };
        // Stop and delete operations always succeed, because their failures would use up lifecycle retries too.
        let is_wanted = |name: &str| name.ends_with("create") || name.ends_with("start");
        let fails = |name: &str, before: usize| is_wanted(name) && place(name).is_some_and(|at| before < failures[at]);
        let run = |deaths: &[usize]| {
            let mut database = FakeDatabase::new("install", "uninitialized", two_node_deployment());
            (database.run(retries, fails, deaths), database)
        };
        let (calm, before) = run(&[]);
        let (outcome, after) = run(&deaths);
        prop_assert_eq!(&calm, &outcome);
        prop_assert_eq!(&before.instances, &after.instances);
        prop_assert_eq!(&before.attempts, &after.attempts, "an operation interrupted by a crash has no result");
        if outcome == GraphOutcome::Succeeded {
            prop_assert!(after.instances.iter().all(|instance| instance["state"] == "started"));
        }
    }
}
