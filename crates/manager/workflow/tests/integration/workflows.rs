//! Tests the planning and running of workflows on small deployments.

use std::collections::BTreeMap;

use conclave_types::OperationState;
use conclave_workflow::{
    Engine, Failure, FailureKind, Graph, GraphOutcome, Placement, Program, Settings, Task, TaskKind, Topology,
    WorkflowCall,
};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::support::{Ids, decode_topology, rows, run_program, settings};

/// Returns `count` nodes, each connected to the previous one. Every node has create, start and stop operations.
fn chain(count: usize, state: &str) -> Topology {
    let operation = |script: &str| {
        json!({"plugin": "script", "operation": "script_runner.tasks.run", "executor": "central_deployment_agent",
               "inputs": {"script_path": script}, "has_intrinsic_functions": false})
    };
    let related = |n: usize| {
        if n == 0 {
            json!([])
        } else {
            json!([{
                "type": "connected",
                "target_id": format!("n{}", n - 1),
                "source_operations": {"cloudify.interfaces.relationship_lifecycle.establish": operation("link.sh")},
                "target_operations": {},
            }])
        }
    };
    let nodes: Vec<Value> = (0..count)
        .map(|n| {
            json!({"id": format!("n{n}"), "type_hierarchy": ["t"], "relationships": related(n), "operations": {
                "cloudify.interfaces.lifecycle.create": operation("create.sh"),
                "cloudify.interfaces.lifecycle.start": operation("start.sh"),
                "cloudify.interfaces.lifecycle.stop": operation("stop.sh")}})
        })
        .collect();
    let instances: Vec<Value> = (0..count)
        .map(|n| {
            let links = if n == 0 {
                json!([])
            } else {
                let target = format!("n{}", n - 1);
                json!([{"type": "connected", "target_name": target, "target_id": format!("{target}_x")}])
            };
            json!({"id": format!("n{n}_x"), "node_id": format!("n{n}"), "state": state, "relationships": links})
        })
        .collect();
    decode_topology(&nodes, &instances)
}

fn call(function: &str, parameters: Value) -> WorkflowCall {
    WorkflowCall {
        name: function.to_owned(),
        plugin: "default_workflows".to_owned(),
        function: format!("cloudify.plugins.workflows.{function}"),
        parameters,
    }
}

/// The simulated database state of a graph.
#[derive(Default)]
struct FakeDatabase {
    tasks: Vec<Task>,
    events: Vec<String>,
    states: Vec<String>,
    attempts: BTreeMap<String, usize>,
}

/// Runs a graph to completion. `fail` decides the result of each attempt. At each point in `deaths` the manager
/// crashes, and a new engine resumes from the stored state. Each step has two crash points: before it is recorded,
/// which loses its operations' results, and after it is recorded.
fn run(
    graph: Graph,
    fail: impl Fn(&str, i64) -> Option<FailureKind>,
    deaths: &[usize],
) -> (GraphOutcome, FakeDatabase) {
    let mut ids = Ids(1 << 64);
    let mut record = FakeDatabase {
        tasks: graph.tasks.clone(),
        ..FakeDatabase::default()
    };
    let mut engine = Engine::new(graph, settings());
    let mut now = 0;
    let mut crash_point = 0;
    loop {
        let step = engine.advance(now, &mut ids);
        if step.is_empty() {
            if let Some(outcome) = engine.outcome(now) {
                return (outcome, record);
            }
            now = engine
                .next_wake_ms()
                .expect("an unfinished graph must have a delayed task");
            continue;
        }
        let reload_engine = |record: &FakeDatabase| {
            let tasks = record.tasks.clone();
            Engine::new(Graph { tasks }, settings())
        };
        crash_point += 2;
        if deaths.contains(&(crash_point - 2)) {
            engine = reload_engine(&record);
            continue;
        }
        record.tasks.extend(step.retries.iter().cloned());
        for change in &step.changes {
            let task = record.tasks.iter_mut().find(|task| task.id == change.task).unwrap();
            task.state = change.state;
            task.failure = change
                .error
                .as_ref()
                .map(|error| error["message"].as_str().unwrap_or("E: no").to_owned());
        }
        record
            .events
            .extend(step.events.iter().map(|note| note.message.clone()));
        record.states.extend(
            step.instances
                .iter()
                .map(|change| format!("{}:{}", change.instance, change.state)),
        );
        let started = step.started;
        for id in &started {
            let operation = engine.operation(*id).unwrap().clone();
            *record
                .attempts
                .entry(format!("{}:{}", operation.instance, operation.operation))
                .or_default() += 1;
        }
        if deaths.contains(&(crash_point - 1)) {
            // The running operations are lost with their manager.
            engine = reload_engine(&record);
            continue;
        }
        for id in started {
            let operation = engine.operation(id).unwrap().clone();
            match fail(
                &format!("{}:{}", operation.instance, operation.operation),
                operation.retry_number,
            ) {
                None => engine.succeeded(id, Value::Null),
                Some(kind) => {
                    let failure = Failure {
                        is_outcome_unknown: false,
                        kind,
                        retry_after: None,
                        text: "E: no".into(),
                        error: json!({}),
                        causes: json!([]),
                    };
                    engine.failed(id, failure);
                }
            }
        }
    }
}

fn planned(topology: &Topology, function: &str, parameters: Value) -> Graph {
    Program::find(call(function, parameters))
        .unwrap()
        .graph(&[], topology, &mut Ids(0))
        .unwrap()
}

#[test]
fn install_reports_every_step_in_order() {
    let (outcome, record) = run(
        planned(&chain(1, "uninitialized"), "install", json!({})),
        |_, _| None,
        &[],
    );
    assert_eq!(outcome, GraphOutcome::Succeeded);
    let texts: Vec<&str> = record.events.iter().map(String::as_str).collect();
    assert_eq!(
        texts,
        [
            "Validating node instance before creation: nothing to do",
            "Precreating node instance: nothing to do",
            "Creating node instance",
            "Sending task 'script_runner.tasks.run'",
            "Task started 'script_runner.tasks.run'",
            "Task succeeded 'script_runner.tasks.run'",
            "Node instance created",
            "Configuring node instance: nothing to do",
            "Starting node instance",
            "Sending task 'script_runner.tasks.run'",
            "Task started 'script_runner.tasks.run'",
            "Task succeeded 'script_runner.tasks.run'",
            "Poststarting node instance: nothing to do",
            "Node instance started",
        ]
    );
    let states = ["initializing", "creating", "created", "starting", "started"];
    assert_eq!(record.states, states.map(|state| format!("n0_x:{state}")));
}

#[test]
fn uninstall_runs_in_reverse_dependency_order() {
    let (outcome, record) = run(planned(&chain(2, "started"), "uninstall", json!({})), |_, _| None, &[]);
    assert_eq!(outcome, GraphOutcome::Succeeded);
    let deleted: Vec<_> = record
        .states
        .iter()
        .filter(|state| state.ends_with("deleted"))
        .collect();
    assert_eq!(deleted, ["n1_x:deleted", "n0_x:deleted"]);
}

#[test]
fn a_recoverable_failure_is_retried_until_the_attempts_are_used_up() {
    let create = |name: &str| name == "n0_x:cloudify.interfaces.lifecycle.create";
    let graph = || planned(&chain(2, "uninitialized"), "install", json!({}));
    let once = |name: &str, attempt: i64| (create(name) && attempt == 0).then_some(FailureKind::Recoverable);
    let (outcome, record) = run(graph(), once, &[]);
    assert_eq!(
        (outcome, record.attempts["n0_x:cloudify.interfaces.lifecycle.create"]),
        (GraphOutcome::Succeeded, 2)
    );
    assert!(
        record
            .events
            .contains(&"Task succeeded 'script_runner.tasks.run' [retry 1/2]".to_owned())
    );
    let always = |name: &str, _: i64| create(name).then_some(FailureKind::Recoverable);
    let (outcome, record) = run(graph(), always, &[]);
    assert_eq!(record.attempts["n0_x:cloudify.interfaces.lifecycle.create"], 3);
    assert!(
        !record
            .attempts
            .contains_key("n1_x:cloudify.interfaces.lifecycle.create"),
        "dependents of the failed operation never run"
    );
    let GraphOutcome::Failed(text) = outcome else {
        panic!("the workflow must fail")
    };
    assert_eq!(
        text,
        "Task failed: script_runner.tasks.run (n0_x:cloudify.interfaces.lifecycle.create): E: no"
    );
    let never = |name: &str, _: i64| create(name).then_some(FailureKind::NonRecoverable);
    assert_eq!(
        run(graph(), never, &[]).1.attempts["n0_x:cloudify.interfaces.lifecycle.create"],
        1
    );
}

#[test]
fn an_ignored_failure_stops_nothing() {
    let graph = planned(&chain(2, "started"), "uninstall", json!({"ignore_failure": true}));
    let (outcome, record) = run(graph, |_, _| Some(FailureKind::NonRecoverable), &[]);
    assert_eq!(outcome, GraphOutcome::Succeeded);
    assert!(
        record
            .events
            .iter()
            .any(|note| note == "Ignoring task script_runner.tasks.run failure")
    );
}

#[test]
fn an_unknown_workflow_is_rejected() {
    assert!(Program::find(call("dance", json!({}))).is_none());
    let of_a_plugin = WorkflowCall {
        plugin: "mine".into(),
        ..call("install", json!({}))
    };
    assert!(
        Program::find(of_a_plugin).is_none(),
        "a plugin's install workflow is not the built-in one"
    );
}

#[test]
fn heal_reinstalls_unhealable_instance_with_its_contents() {
    let all = ["create", "delete", "check_status"];
    let (nodes, instances) = rows(
        &[
            ("host", &all),
            ("app", &["create", "delete"]),
            ("well", &all),
            ("able", &["check_status", "heal", "create"]),
        ],
        &[("app", "host")],
    );
    let parameters = json!({"check_status": true, "allow_reinstall": true, "ignore_failure": true});
    let heal = call("auto_heal_reinstall_node_subgraph", parameters.clone());
    let unhealthy = |attempt: &str| ["host_1:check_status", "able_1:check_status"].contains(&attempt);
    let (outcome, attempts) = run_program(heal.clone(), &nodes, instances.clone(), unhealthy);
    assert_eq!(outcome, GraphOutcome::Succeeded);
    assert_eq!(
        attempts,
        [
            "host_1:check_status",
            "well_1:check_status",
            "able_1:check_status",
            "able_1:heal",
            "app_1:unlink",
            "app_1:delete",
            "host_1:delete",
            "host_1:create",
            "app_1:create",
            "app_1:establish"
        ]
    );
    let unhealthy_and_heal_fails = |attempt: &str| unhealthy(attempt) || attempt == "able_1:heal";
    let (_, attempts) = run_program(heal, &nodes, instances.clone(), unhealthy_and_heal_fails);
    assert!(
        attempts.contains(&"able_1:create".to_owned()),
        "a failed heal causes a reinstall"
    );
    let mut strict = parameters;
    strict["allow_reinstall"] = json!(false);
    let (outcome, _) = run_program(
        call("auto_heal_reinstall_node_subgraph", strict),
        &nodes,
        instances,
        unhealthy,
    );
    let GraphOutcome::Failed(reason) = outcome else {
        panic!("the workflow must fail")
    };
    assert!(reason.contains("would delete: host_1, app_1"), "{reason}");
}

#[test]
fn heal_checks_the_status_of_the_named_instance_first() {
    let (nodes, instances) = rows(&[("bed", &["create", "delete", "check_status"])], &[]);
    let heal = call(
        "auto_heal_reinstall_node_subgraph",
        json!({"node_instance_id": "bed_1"}),
    );
    let run = |unhealthy: bool| {
        let fail = move |attempt: &str| unhealthy && attempt == "bed_1:check_status";
        run_program(heal.clone(), &nodes, instances.clone(), fail).1
    };
    assert_eq!(run(false), ["bed_1:check_status"]);
    assert_eq!(run(true), ["bed_1:check_status", "bed_1:delete", "bed_1:create"]);
}

#[test]
fn kept_instances_relink_to_reinstalled_instances() {
    let (nodes, instances) = rows(
        &[("db", &["create", "delete"]), ("app", &["create", "delete"])],
        &[("app", "db")],
    );
    let only_db = call("reinstall", json!({"node_ids": ["db"]}));
    let (outcome, attempts) = run_program(only_db, &nodes, instances, |_| false);
    assert_eq!(outcome, GraphOutcome::Succeeded);
    assert_eq!(
        attempts,
        ["app_1:unlink", "db_1:delete", "db_1:create", "app_1:establish"]
    );
}

#[test]
fn run_by_dependency_order_orders_operations() {
    let (nodes, instances) = rows(&[("app", &["stop"]), ("db", &["stop"])], &[("app", "db")]);
    let stop = |ordered: bool| call("stop", json!({"run_by_dependency_order": ordered}));
    let run = |ordered| run_program(stop(ordered), &nodes, instances.clone(), |_| false).1;
    assert_eq!(run(true), ["app_1:stop", "db_1:stop"]);
    let start = call(
        "execute_operation",
        json!({"operation": "cloudify.interfaces.lifecycle.stop", "run_by_dependency_order": true}),
    );
    assert_eq!(
        run_program(start, &nodes, instances, |_| false).1,
        ["app_1:stop", "db_1:stop"]
    );
}

#[test]
fn dry_run_reports_operations_and_changes_nothing() {
    let graph = planned(&chain(2, "uninitialized"), "install", json!({}));
    let dry = Settings {
        is_dry_run: true,
        ..settings()
    };
    let mut engine = Engine::new(graph, dry);
    let step = engine.advance(0, &mut Ids(1 << 64));
    assert!(step.instances.is_empty() && step.started.is_empty());
    let texts: Vec<&str> = step.events.iter().map(|note| note.message.as_str()).collect();
    assert!(texts.contains(&"Task succeeded 'script_runner.tasks.run' (dry run)"));
    assert!(texts.iter().all(|text| text.ends_with("(dry run)")));
    assert!(engine.advance(0, &mut Ids(1 << 65)).is_empty());
    assert_eq!(engine.outcome(0), Some(GraphOutcome::Succeeded));
}

#[test]
fn hosted_operation_is_placed_on_its_host() {
    let (mut nodes, mut instances) = rows(&[("app", &["create"])], &[]);
    let mut placement = |executor: &str, host: Value| {
        nodes[0]["operations"]["cloudify.interfaces.lifecycle.create"]["executor"] = json!(executor);
        instances[0]["host_id"] = host;
        instances[0]["state"] = json!("uninitialized");
        let graph = planned(&decode_topology(&nodes, &instances), "install", json!({}));
        let mut calls = graph.tasks.into_iter().filter_map(|task| match task.kind {
            TaskKind::Operation(call) => Some(call.placement),
            _ => None,
        });
        calls.next().unwrap()
    };
    let host = Placement::Host("vm_1".into());
    assert_eq!(placement("auto", json!("vm_1")), host);
    assert_eq!(placement("host_agent", json!("vm_1")), host);
    assert_eq!(placement("auto", Value::Null), Placement::Central);
    assert_eq!(placement("central_deployment_agent", json!("vm_1")), Placement::Central);
}

proptest! {
    /// With any failures and a crash at any point, the workflow terminates, and no operation runs after one of its
    /// dependencies has failed.
    #[test]
    fn workflow_terminates_despite_failures_and_a_crash(
        count in 1usize..6,
        crash in 1usize..40,
        failing in proptest::collection::vec(any::<bool>(), 18),
    ) {
        let position = |name: &str| {
            let node: usize = name[1..].split('_').next().unwrap().parse().unwrap();
            node * 3 + ["create", "start", "establish"].iter().position(|operation| name.ends_with(operation)).unwrap()
        };
        let fail = |name: &str, _: i64| failing[position(name)].then_some(FailureKind::NonRecoverable);
        let (outcome, record) = run(planned(&chain(count, "uninitialized"), "install", json!({})), fail, &[crash]);
        let first = (0..count * 3).find(|place| failing[*place] && *place != 2);
        prop_assert_eq!(outcome == GraphOutcome::Succeeded, first.is_none());
        for name in record.attempts.keys() {
            let later = first.is_some_and(|first| position(name) / 3 > first / 3);
            prop_assert!(!later, "{} ran after its target had failed", name);
        }
    }

    /// With a crash at any point, every task eventually succeeds, and only operations that were running are executed
    /// twice.
    #[test]
    fn a_crash_costs_one_attempt_at_most(count in 1usize..6, crash in 1usize..60) {
        let graph = planned(&chain(count, "uninitialized"), "install", json!({}));
        let (outcome, record) = run(graph, |_, _| None, &[crash]);
        prop_assert_eq!(outcome, GraphOutcome::Succeeded);
        prop_assert!(record.tasks.iter().all(|task| task.state == OperationState::Succeeded));
        let operations = record.tasks.iter().filter(|task| matches!(task.kind, TaskKind::Operation(_))).count();
        let attempts: usize = record.attempts.values().sum();
        prop_assert!(attempts >= operations && record.attempts.values().all(|attempts| *attempts <= 2));
    }

    /// Crashes do not change an operation's number of recorded attempts, and each crash reruns an operation at most
    /// once.
    #[test]
    fn crashes_do_not_use_up_retries(
        count in 1usize..5,
        deaths in proptest::collection::vec(0usize..80, 0..8),
        failures in proptest::collection::vec(0i64..4, 15),
    ) {
        let names = ["create", "start", "establish"];
        let wanted = |name: &str| {
            let node: usize = name[1..].split('_').next().unwrap().parse().unwrap();
            failures[node * 3 + names.iter().position(|operation| name.ends_with(operation)).unwrap()]
        };
        let fail = |name: &str, attempt: i64| (attempt < wanted(name)).then_some(FailureKind::Recoverable);
        let graph = || planned(&chain(count, "uninitialized"), "install", json!({}));
        let (calm, without) = run(graph(), fail, &[]);
        let (outcome, record) = run(graph(), fail, &deaths);
        prop_assert_eq!(calm, outcome);
        let recorded = |record: &FakeDatabase| {
            let is_result = |note: &str| note.starts_with("Task failed") || note.starts_with("Task succeeded");
            record.events.iter().filter(|note| is_result(note)).count()
        };
        prop_assert_eq!(recorded(&without), recorded(&record));
        for (name, attempts) in &record.attempts {
            let own = without.attempts[name];
            let allowed = own..=own + deaths.len();
            prop_assert!(allowed.contains(attempts), "{} ran {} times instead of {}", name, attempts, own);
        }
    }

    /// An instance starts after all targets of its relationships.
    #[test]
    fn targets_start_before_sources(count in 2usize..8) {
        let (_, record) = run(planned(&chain(count, "uninitialized"), "install", json!({})), |_, _| None, &[]);
        let started = |n: usize| record.states.iter().position(|state| *state == format!("n{n}_x:started")).unwrap();
        let creating = |n: usize| record.states.iter().position(|state| *state == format!("n{n}_x:creating")).unwrap();
        for n in 1..count {
            prop_assert!(started(n - 1) < creating(n));
        }
    }
}
