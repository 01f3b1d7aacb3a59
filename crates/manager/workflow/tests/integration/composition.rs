//! Tests that no failure makes a workflow uninstall a component or a shared resource.

use std::collections::BTreeSet;

use conclave_workflow::{Effect, GraphOutcome, NextAction, Phase, Program, UpdateDiff, WorkflowCall};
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
    let program = Program::update(json!({"skip_drift_check": !changed.is_empty()}));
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
                let graph = program.graph(&completed, &topology, &mut ids).unwrap();
                run_phase(&name, graph, &mut instances, &mut ids, fail, &mut log)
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
                parameters: json!({}),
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
