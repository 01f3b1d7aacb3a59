//! Tests that no failure makes a workflow uninstall a component or a shared resource.

use std::collections::BTreeSet;

use conclave_workflow::{
    ChildWorkflow, Effect, Effects, Graph, GraphOutcome, NextAction, Phase, Program, TaskKind, Topology, UpdateDiff,
    WorkflowCall,
};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::support::{Ids, RunLog, decode_topology, row_of, rows, run_phase, run_program};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const OPERATIONS: &[&str] = &["create", "configure", "delete", "check_status", "check_drift"];

/// Returns a chain in which each node depends on the previous one. The nodes in `components` are components.
fn chain(components: &[&str]) -> (Vec<Value>, Vec<Value>) {
    let related = Vec::from_iter(NAMES.windows(2).map(|pair| (pair[1], pair[0])));
    let (mut nodes, instances) = rows(&NAMES.map(|name| (name, OPERATIONS)), &related);
    for node in &mut nodes {
        for relationship in node["relationships"].as_array_mut().unwrap() {
            relationship["type_hierarchy"] = json!(["cloudify.relationships.depends_on"]);
        }
    }
    for name in components {
        let operations = &mut row_of(&mut nodes, name)["operations"];
        for (operation, function) in [("configure", "create"), ("check_drift", "check_drift")] {
            let operation = &mut operations[format!("cloudify.interfaces.lifecycle.{operation}")];
            operation["operation"] = json!(format!("cloudify_types.component.{function}"));
        }
    }
    (nodes, instances)
}

fn run_update(components: &[&str], changed: &[&str], fail: &dyn Fn(&str) -> bool) -> (GraphOutcome, Vec<String>) {
    let (nodes, mut instances) = chain(components);
    let instance_ids = |names: &[&str]| BTreeSet::from_iter(names.iter().map(|name| format!("{name}_1")));
    let difference = UpdateDiff {
        changed: instance_ids(changed),
        started: instance_ids(&NAMES),
        ..UpdateDiff::default()
    };
    let program = Program::update(json!({"skip_drift_check": !changed.is_empty(), "allow_reinstall": true}));
    let mut completed = Vec::new();
    let mut ids = Ids(0);
    let mut log = RunLog::default();
    loop {
        let phase = match program.next(&completed) {
            NextAction::End(outcome) => return (outcome, log.attempts),
            NextAction::Effect(effect) => Phase {
                difference: (effect == Effect::StartUpdate).then(|| difference.clone()),
                ..Phase::succeeded(format!("{effect:?}"))
            },
            NextAction::Graph(name) => {
                let topology = decode_topology(&nodes, &instances);
                match program.graph(&completed, &topology, &mut ids) {
                    Ok(graph) => run_phase(&name, graph, &mut instances, &mut ids, fail, &mut log),
                    Err(rejection) => Phase {
                        outcome: GraphOutcome::Failed(rejection.to_string()),
                        ..Phase::succeeded(name)
                    },
                }
            }
        };
        completed.push(phase);
    }
}

fn only(attempts: &[String], operations: &[&str]) -> Vec<String> {
    let is_wanted = |attempt: &&String| operations.iter().any(|name| attempt.ends_with(&format!(":{name}")));
    attempts.iter().filter(is_wanted).cloned().collect()
}

#[test]
fn a_component_is_updated_after_everything_that_it_depends_on() {
    let (_, attempts) = run_update(&["a", "c"], &[], &|_| false);
    assert_eq!(only(&attempts, &["update"]), ["a_1:update", "c_1:update"]);
    let (_, attempts) = run_update(&["a", "d"], &["b"], &|_| false);
    assert_eq!(
        only(&attempts, &["update", "create"]),
        ["a_1:update", "b_1:create", "d_1:update"]
    );
}

#[test]
fn a_failed_drift_check_reinstalls_nothing() {
    let (outcome, attempts) = run_update(&[], &[], &|attempt| attempt.ends_with("check_drift"));
    assert_eq!(outcome, GraphOutcome::Succeeded);
    assert!(only(&attempts, &["delete"]).is_empty(), "{attempts:?}");
}

fn builtin(function: &str, parameters: Value) -> Program {
    let call = WorkflowCall {
        name: function.into(),
        plugin: "default_workflows".into(),
        function: format!("cloudify.plugins.workflows.{function}"),
        parameters,
    };
    Program::find(call).unwrap()
}

/// Returns a host with two components, whose `stop` uninstalls the child as in Cloudify's types.
fn host_with_components(state: &str) -> Topology {
    let operations = [OPERATIONS, &["stop"]].concat();
    let declared = [("host", &[][..]), ("a", &operations), ("b", &operations)];
    let (mut nodes, mut instances) = rows(&declared, &[("a", "host"), ("b", "host")]);
    for name in ["a", "b"] {
        let operations = &mut row_of(&mut nodes, name)["operations"];
        operations["cloudify.interfaces.lifecycle.configure"]["operation"] = json!("cloudify_types.component.create");
        let stop = &mut operations["cloudify.interfaces.lifecycle.stop"];
        stop["operation"] = json!("cloudify_types.component.execute_start");
        stop["inputs"] = json!({"workflow_id": "uninstall"});
        row_of(&mut instances, &format!("{name}_1"))["state"] = json!(state);
    }
    decode_topology(&nodes, &instances)
}

fn workflow_of_stop(graph: &Graph) -> Option<&str> {
    graph.tasks.iter().find_map(|task| match &task.kind {
        TaskKind::Operation(call) if call.operation.ends_with(".stop") => call.inputs["workflow_id"].as_str(),
        _ => None,
    })
}

#[test]
fn only_an_uninstall_uninstalls_the_child_also_after_a_resume() {
    let stop = json!({"operation": "cloudify.interfaces.lifecycle.stop"});
    let overridden = json!({"operation_parms": {"workflow_id": "uninstall"}});
    for (workflow, parameters, state, expected, is_removal) in [
        ("stop", json!({}), "started", "stop", false),
        ("restart", json!({}), "started", "stop", false),
        ("execute_operation", stop, "started", "stop", false),
        ("stop", overridden, "started", "uninstall", true),
        ("rollback", json!({}), "starting", "rollback", true),
        ("uninstall", json!({}), "started", "uninstall", true),
    ] {
        let topology = host_with_components(state);
        let program = builtin(workflow, parameters);
        let mut graph = program.graph(&[], &topology, &mut Ids(0)).unwrap();
        assert_eq!(workflow_of_stop(&graph), Some(expected), "{workflow}");
        program.refresh_inputs(&mut graph, &topology);
        assert_eq!(workflow_of_stop(&graph), Some(expected), "resumed {workflow}");
        assert_eq!(graph.removes_instances(), is_removal, "{workflow}");
    }
}

/// Returns the workflow that a program may run in the child of the component `a`.
fn workflow_in_child(program: &Program, label: &str) -> ChildWorkflow {
    let mut topology = host_with_components("started");
    topology.disposable.insert(label.into());
    let forecast = program.forecast(&topology, &Effects::default()).unwrap();
    forecast.child_workflows["a_1"]
}

#[test]
fn a_heal_passes_on_only_the_consent_for_the_component() {
    for (parameters, label, allow_reinstall) in [
        (json!({}), "b", None),
        (json!({}), "a", Some(true)),
        (json!({"allow_reinstall": true}), "b", Some(true)),
        (json!({"allow_reinstall": false}), "all", Some(false)),
        (json!({"node_instance_id": "a_1"}), "b", Some(true)),
    ] {
        let heal = builtin("auto_heal_reinstall_node_subgraph", parameters.clone());
        let expected = ChildWorkflow::Heal { allow_reinstall };
        assert_eq!(workflow_in_child(&heal, label), expected, "{parameters} {label}");
    }
}

#[test]
fn an_update_passes_on_no_consent_from_options_that_select_instances() {
    for (parameters, label, allow_reinstall) in [
        (json!({"allow_reinstall": true}), "b", true),
        (json!({}), "a", true),
        (json!({}), "all", true),
        (json!({}), "host", false),
        (json!({"force_reinstall": true, "reinstall_list": ["b_1"]}), "b", false),
    ] {
        let update = Program::update(parameters.clone());
        let expected = ChildWorkflow::Update { allow_reinstall };
        assert_eq!(workflow_in_child(&update, label), expected, "{parameters} {label}");
    }
}

proptest! {
    #[test]
    fn failures_never_uninstall_a_component(
        components in proptest::sample::subsequence(NAMES.to_vec(), 1..=4),
        changed in proptest::sample::subsequence(NAMES.to_vec(), 0..=4),
        failures in proptest::collection::vec(proptest::bool::weighted(0.3), 60),
        is_heal in any::<bool>(),
    ) {
        let count = std::cell::Cell::new(0);
        let failed = std::cell::RefCell::new(BTreeSet::new());
        let fail = |attempt: &str| {
            let fails = failures.get(count.replace(count.get() + 1)) == Some(&true);
            match fails {
                true => failed.borrow_mut().insert(attempt.to_owned()),
                false => failed.borrow_mut().remove(attempt),
            };
            fails
        };
        let (outcome, attempts) = if is_heal {
            let call = WorkflowCall {
                name: "heal".into(),
                plugin: "default_workflows".into(),
                function: "cloudify.plugins.workflows.auto_heal_reinstall_node_subgraph".into(),
                parameters: json!({"allow_reinstall": true}),
            };
            let (nodes, instances) = chain(&components);
            run_program(call, &nodes, instances, fail)
        } else {
            run_update(&components, &changed, &fail)
        };
        for name in components {
            let deletion = format!("{name}_1:delete");
            prop_assert!(!attempts.contains(&deletion), "{:?}", attempts);
            let repair = format!("{name}_1:{}", if is_heal { "heal" } else { "update" });
            if outcome == GraphOutcome::Succeeded {
                prop_assert!(!failed.borrow().contains(&repair), "{:?}", attempts);
                prop_assert!(is_heal || attempts.contains(&repair), "{:?}", attempts);
            }
        }
    }
}

#[test]
fn only_a_requested_removal_lets_a_relationship_delete_in_its_shared_deployment() {
    const FUNCTION: &str = "cloudify_types.shared_resource.execute_workflow";
    let (mut nodes, instances) = rows(&[("shared", &[][..]), ("app", OPERATIONS)], &[("app", "shared")]);
    let relationship = &mut row_of(&mut nodes, "app")["relationships"][0];
    relationship["type_hierarchy"] = json!(["cloudify.relationships.depends_on"]);
    relationship["target_operations"] = json!({"cloudify.interfaces.relationship_lifecycle.unlink": {
        "plugin": "cfy_extensions", "operation": FUNCTION, "inputs": {"workflow_id": "uninstall"},
    }});
    let may_delete = |graph: &Graph| {
        graph.tasks.iter().find_map(|task| match &task.kind {
            TaskKind::Operation(call) if call.function == FUNCTION => Some(call.inputs["_keep_instances"] != true),
            _ => None,
        })
    };
    let heal = "auto_heal_reinstall_node_subgraph";
    for (workflow, label, expected) in [
        ("uninstall", "", true),
        ("reinstall", "", true),
        (heal, "", false),
        (heal, "app", false),
        (heal, "shared", true),
    ] {
        let mut topology = decode_topology(&nodes, &instances);
        topology.disposable.insert(label.into());
        let program = builtin(workflow, json!({"force_reinstall": true}));
        let mut graph = program.graph(&[], &topology, &mut Ids(0)).unwrap();
        assert_eq!(may_delete(&graph), Some(expected), "{workflow} {label}");
        program.refresh_inputs(&mut graph, &topology);
        assert_eq!(may_delete(&graph), Some(expected), "resumed {workflow} {label}");
    }
}
