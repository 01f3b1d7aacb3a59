//! What becomes of each node instance is what becomes of it in the original. `golden/make.py` has written that down; `deploy/traces` runs it again.

use std::collections::BTreeMap;

use conclave_workflow::WorkflowCall;
use serde_json::{Value, json};

use crate::support::{Seen, watch_program};

/// What became of an instance: its states, and what was said about it, with the operations that ran.
#[derive(Debug, Default, PartialEq, Eq)]
struct Trace {
    states: Vec<String>,
    said: Vec<String>,
    /// The first and the last state, and the same of what was said, counted over all instances.
    places: [Option<(usize, usize)>; 2],
}

impl Trace {
    fn is_before(&self, other: &Self) -> bool {
        let pairs = self.places.iter().zip(&other.places);
        pairs
            .filter_map(|(own, others)| Some((own.as_ref()?, others.as_ref()?)))
            .all(|((_, last), (first, _))| last < first)
    }
}

fn traces(seen: &Seen) -> BTreeMap<String, Trace> {
    let mut traces = BTreeMap::<String, Trace>::new();
    let mut place = 0;
    let mut add = |instance: &str, state: Option<&str>, text: Option<String>| {
        place += 1;
        let trace = traces.entry(instance.to_owned()).or_default();
        let places = &mut trace.places[usize::from(state.is_none())];
        places.get_or_insert((place, place)).1 = place;
        trace.states.extend(state.map(str::to_owned));
        trace.said.extend(text);
    };
    for step in &seen.steps {
        for change in &step.instances {
            add(&change.instance, Some(&change.state), None);
        }
        for note in &step.notes {
            let operation = note.operation.clone().unwrap_or_default();
            match (&note.ends, &note.instance, note.event_type) {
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
        // Calls of a relationship operation run side by side.
        let of_one =
            |one: &String, other: &String| one.contains(" -> ") && one.split(" (").next() == other.split(" (").next();
        trace.said.chunk_by_mut(of_one).for_each(<[String]>::sort);
    }
    traces
}

fn texts(list: &Value) -> Vec<&str> {
    list.as_array()
        .unwrap()
        .iter()
        .map(|text| text.as_str().unwrap())
        .collect()
}

#[test]
fn instances_go_through_the_same_as_in_the_original() {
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
                "id": node["id"], "node_id": node["id"], "host_id": node["host_id"], "state": state.unwrap_or("uninitialized"),
                "relationships": related.collect::<Value>(), "system_properties": {},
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
        let (_, seen) = watch_program(call, nodes, nodes.iter().map(instance).collect(), fail);
        let found = traces(&seen);
        let instances = expected["instances"].as_object().unwrap();
        assert!(
            found.keys().eq(instances.keys()),
            "{name}: {:?} in place of {:?}",
            found.keys(),
            instances.keys()
        );
        for (instance, expected) in instances {
            assert_eq!(
                found[instance].states,
                texts(&expected["states"]),
                "{name}: states of {instance}"
            );
            assert_eq!(found[instance].said, texts(&expected["said"]), "{name}: {instance}");
        }
        // The original stops what others need before them.
        for pair in expected["order"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|_| text("workflow") != "stop")
        {
            let [first, then] = texts(pair)[..] else {
                unreachable!("pairs")
            };
            assert!(
                found[first].is_before(&found[then]),
                "{name}: {first} comes before {then}"
            );
        }
    }
}
