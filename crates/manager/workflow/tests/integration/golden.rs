//! Checks that each node instance goes through the same states and events as in Cloudify. `golden/make.py` recorded the
//! expected traces, and `deploy/traces` regenerates them.

use std::collections::BTreeMap;

use conclave_workflow::WorkflowCall;
use serde_json::{Value, json};

use crate::support::{RunLog, run_program_with_log};

/// An instance's states, and its events and operations.
#[derive(Debug, Default, PartialEq, Eq)]
struct Trace {
    states: Vec<String>,
    events: Vec<String>,
    /// The global positions of this instance's first and last state, and of its first and last event.
    positions: [Option<(usize, usize)>; 2],
}

impl Trace {
    fn is_before(&self, other: &Self) -> bool {
        let pairs = self.positions.iter().zip(&other.positions);
        pairs
            .filter_map(|(own, others)| Some((own.as_ref()?, others.as_ref()?)))
            .all(|((_, last), (first, _))| last < first)
    }
}

fn traces(run_log: &RunLog) -> BTreeMap<String, Trace> {
    let mut traces = BTreeMap::<String, Trace>::new();
    let mut position = 0;
    let mut add = |instance: &str, state: Option<&str>, text: Option<String>| {
        position += 1;
        let trace = traces.entry(instance.to_owned()).or_default();
        let positions = &mut trace.positions[usize::from(state.is_none())];
        positions.get_or_insert((position, position)).1 = position;
        trace.states.extend(state.map(str::to_owned));
        trace.events.extend(text);
    };
    for step in &run_log.steps {
        for change in &step.instances {
            add(&change.instance, Some(&change.state), None);
        }
        for note in &step.events {
            let operation = note.operation.clone().unwrap_or_default();
            match (&note.relationship, &note.instance, note.event_type) {
                (_, Some((instance, _)), "workflow_node_event") => add(instance, None, Some(note.message.clone())),
                (Some((source, target)), _, "task_started") => {
                    add(source, None, Some(format!("{operation} ({source} -> {target})")));
                }
                (None, Some((instance, _)), "task_started") => add(instance, None, Some(operation)),
                _ => {}
            }
        }
    }
    for trace in traces.values_mut() {
        // The calls of one relationship operation run concurrently, so their order is normalized.
        let is_same_operation =
            |one: &String, other: &String| one.contains(" -> ") && one.split(" (").next() == other.split(" (").next();
        trace.events.chunk_by_mut(is_same_operation).for_each(<[String]>::sort);
    }
    traces
}

fn strings(list: &Value) -> Vec<&str> {
    list.as_array()
        .unwrap()
        .iter()
        .map(|text| text.as_str().unwrap())
        .collect()
}

#[test]
fn instance_traces_match_cloudify() {
    let golden: Value = serde_json::from_str(include_str!("../golden/traces.json")).unwrap();
    let nodes = golden["nodes"].as_array().unwrap();
    for expected in golden["traces"].as_array().unwrap() {
        let instance = |node: &Value| {
            let state = expected["before"]
                .as_str()
                .or(expected["before"][node["id"].as_str().unwrap()].as_str());
            let related = node["relationships"].as_array().unwrap().iter();
            let related = related
                .map(|to| json!({"type": to["type"], "target_id": to["target_id"], "target_name": to["target_id"]}));
            json!({
                "id": node["id"],
                "node_id": node["id"],
                "host_id": node["host_id"],
                "state": state.unwrap_or("uninitialized"),
                "relationships": related.collect::<Value>(),
                "system_properties": {},
            })
        };
        let text = |key: &str| expected[key].as_str().unwrap().to_owned();
        let call = WorkflowCall {
            name: text("workflow"),
            plugin: "default_workflows".to_owned(),
            function: text("function"),
            parameters: expected["parameters"].clone(),
        };
        let fails = expected["fails"].as_object().unwrap();
        let fail = |attempt: &str| {
            let (instance, operation) = attempt.split_once(':').unwrap();
            fails
                .keys()
                .any(|name| name.starts_with(&format!("{instance}:")) && name.ends_with(&format!(".{operation}")))
        };
        let name = format!("{} after {}", call.name, expected["before"]);
        let (_, run_log) = run_program_with_log(call, nodes, nodes.iter().map(instance).collect(), fail);
        let found = traces(&run_log);
        let instances = expected["instances"].as_object().unwrap();
        assert!(
            found.keys().eq(instances.keys()),
            "{name}: got {:?}, expected {:?}",
            found.keys(),
            instances.keys()
        );
        let before = &expected["before"];
        for (instance, expected) in instances {
            let mut states = strings(&expected["states"]);
            // Cloudify forgets that such an instance is created, and can therefore create it twice.
            if matches!(before[instance].as_str(), Some("created" | "configuring")) {
                states.retain(|state| *state != "initializing");
            }
            assert_eq!(found[instance].states, states, "{name}: states of {instance}");
            assert_eq!(found[instance].events, strings(&expected["said"]), "{name}: {instance}");
        }
        // Cloudify's `stop` workflow stops an instance before its dependents, so its order is not compared.
        for pair in expected["order"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|_| text("workflow") != "stop")
        {
            let [first, then] = strings(pair)[..] else {
                unreachable!("pairs")
            };
            assert!(
                found[first].is_before(&found[then]),
                "{name}: {first} comes before {then}"
            );
        }
    }
}
