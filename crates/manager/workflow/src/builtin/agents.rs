//! The workflows that look after agents: `validate_agents` and `install_new_agents`.

use serde_json::{Value, json};

use super::{PlanError, chosen_instances};
use crate::graph::{Graph, IdSource, OnFailure, Sequence, SubgraphTask, TaskKind};
use crate::lifecycle::{AGENT, Steps};
use crate::topology::Topology;

/// The hosts that are meant.
fn hosts<'t>(parameters: &Value, topology: &'t Topology) -> Result<Vec<&'t str>, PlanError> {
    let list = |key: &str| parameters[key].as_array().filter(|items| !items.is_empty());
    let are_named = list("node_ids").or(list("node_instance_ids")).is_some();
    let mut hosts = Vec::new();
    for id in chosen_instances(parameters, topology) {
        let wrong = |why: String| {
            Err(PlanError::Parameter(format!(
                "Specified filters are not correct: {why}"
            )))
        };
        match topology.install_method(id) {
            None if are_named => return wrong(format!("Node instance {id} is not host.")),
            Some("none") if are_named => return wrong(format!("Agent should not be installed on node instance {id}")),
            None | Some("none") => {}
            Some(method) if list("install_methods").is_some_and(|wanted| wanted.iter().all(|one| one != method)) => {}
            Some(_) => match topology.state_of(id) {
                "started" => hosts.push(id),
                state => return Err(PlanError::Refused(format!("Node {id} is not started (state: {state})"))),
            },
        }
    }
    Ok(hosts)
}

/// With `renews`, all agents are validated before the first is replaced.
pub(super) fn graph(
    renews: bool,
    parameters: &Value,
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let is_given = |key: &str| parameters[key].as_str().is_some_and(|text| !text.is_empty());
    if is_given("install_script") {
        return Err(PlanError::Parameter(
            "install_script is not supported: agents download their program from the managers".into(),
        ));
    }
    let (hosts, mut graph) = (hosts(parameters, topology)?, Graph::default());
    let mut add = |name: &str, host: &str, after, tasks: Vec<Option<TaskKind>>| {
        let task = SubgraphTask {
            name: format!("{name}_{host}"),
            instance: host.to_owned(),
            ..SubgraphTask::default()
        };
        let subgraph = graph.subgraph(ids, task, after);
        let mut sequence = Sequence::new(&mut graph, ids, subgraph, OnFailure::Retry);
        tasks
            .into_iter()
            .flatten()
            .for_each(|task| drop(sequence.add(vec![task])));
        subgraph
    };
    let call = |instance: &str, name: &str, more: &Value| {
        let mut call = topology.operation(instance, name)?;
        call.inputs = [&call.inputs, more]
            .into_iter()
            .filter_map(Value::as_object)
            .flat_map(Clone::clone)
            .collect();
        Some(TaskKind::Operation(Box::new(call)))
    };
    let say = |host, text| Some(Steps::new(topology, host).event(text));
    let validation = |host, is_final: bool| {
        call(
            host,
            &format!("{AGENT}.validate_amqp"),
            &json!({"current_amqp": is_final}),
        )
    };
    let installs = renews && parameters["install"] != false;
    let mut validated = Vec::new();
    for host in hosts.iter().filter(|_| parameters["validate"] != false) {
        let tasks = vec![
            say(host, "Validating agent connection."),
            validation(host, !installs),
            say(host, "Validation done"),
        ];
        validated.push(add("validate", host, Vec::new(), tasks));
    }
    for host in hosts.iter().filter(|_| installs) {
        let renewal = call(host, &format!("{AGENT}.create_amqp"), parameters);
        let mut tasks = vec![
            say(host, "Installing new agent"),
            renewal,
            say(host, "New agent installed."),
        ];
        // One that has moved to another cluster is out of reach, and measures on.
        if !is_given("manager_ip") {
            tasks.push(validation(host, true));
            tasks.extend(
                Steps::new(topology, host)
                    .monitoring_agent(["install", "start"])
                    .into_iter()
                    .flatten()
                    .map(Some),
            );
            tasks.extend(
                topology
                    .contained(&[host])
                    .into_iter()
                    .map(|id| call(id, "cloudify.interfaces.monitoring.start", &Value::Null)),
            );
        }
        add("install", host, validated.clone(), tasks);
    }
    Ok(graph)
}
