//! The agent workflows `validate_agents` and `install_new_agents`.

use serde_json::{Value, json};

use super::{PlanError, selected_instances};
use crate::graph::{Graph, IdSource, OnFailure, Sequence, SubgraphTask, TaskKind};
use crate::lifecycle::{AGENT, StepBuilder};
use crate::topology::Topology;

/// Returns the hosts that the parameters select.
fn hosts<'t>(parameters: &Value, topology: &'t Topology) -> Result<Vec<&'t str>, PlanError> {
    let list = |key: &str| parameters[key].as_array().filter(|items| !items.is_empty());
    let are_named = list("node_ids").or(list("node_instance_ids")).is_some();
    let mut hosts = Vec::new();
    for id in selected_instances(parameters, topology) {
        let invalid = |reason: String| {
            Err(PlanError::Parameter(format!(
                "Specified filters are not correct: {reason}"
            )))
        };
        match topology.install_method(id) {
            None if are_named => return invalid(format!("Node instance {id} is not host.")),
            Some("none") if are_named => {
                return invalid(format!("Agent should not be installed on node instance {id}"));
            }
            None | Some("none") => {}
            Some(method) if list("install_methods").is_some_and(|methods| methods.iter().all(|one| one != method)) => {}
            Some(_) => match topology.state_of(id) {
                "started" => hosts.push(id),
                state => {
                    return Err(PlanError::Rejected(format!(
                        "Node {id} is not started (state: {state})"
                    )));
                }
            },
        }
    }
    Ok(hosts)
}

/// Plans either workflow. With `reinstall`, all agents are validated before the first one is replaced.
pub(super) fn graph(
    reinstall: bool,
    parameters: &Value,
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let is_provided = |key: &str| parameters[key].as_str().is_some_and(|text| !text.is_empty());
    if is_provided("install_script") {
        return Err(PlanError::Parameter(
            "install_script is not supported: agents download their program from the managers".into(),
        ));
    }
    let hosts = hosts(parameters, topology)?;
    let mut graph = Graph::default();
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
    let call = |instance: &str, name: &str, extra_inputs: &Value| {
        let mut call = topology.operation(instance, name)?;
        call.inputs = [&call.inputs, extra_inputs]
            .into_iter()
            .filter_map(Value::as_object)
            .flat_map(Clone::clone)
            .collect();
        Some(TaskKind::Operation(Box::new(call)))
    };
    let event = |host, text| Some(StepBuilder::new(topology, host).event(text));
    let validation = |host, is_final: bool| {
        call(
            host,
            &format!("{AGENT}.validate_amqp"),
            &json!({"current_amqp": is_final}),
        )
    };
    let installs = reinstall && parameters["install"] != false;
    let mut validated = Vec::new();
    for host in hosts.iter().filter(|_| parameters["validate"] != false) {
        let tasks = vec![
            event(host, "Validating agent connection."),
            validation(host, !installs),
            event(host, "Validation done"),
        ];
        validated.push(add("validate", host, Vec::new(), tasks));
    }
    for host in hosts.iter().filter(|_| installs) {
        let reinstall_task = call(host, &format!("{AGENT}.create_amqp"), parameters);
        let mut tasks = vec![
            event(host, "Installing new agent"),
            reinstall_task,
            event(host, "New agent installed."),
        ];
        // An agent that has moved to another cluster is unreachable from this one, and its monitoring keeps running.
        if !is_provided("manager_ip") {
            tasks.push(validation(host, true));
            tasks.extend(
                StepBuilder::new(topology, host)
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
