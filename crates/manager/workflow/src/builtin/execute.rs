//! One operation on every chosen instance that has it, between two events.

use std::collections::HashMap;

use serde_json::Value;

use super::{PlanError, is_set};
use crate::graph::{Graph, IdSource, OnFailure, OperationTask, Sequence, SubgraphTask, TaskKind};
use crate::lifecycle::Steps;
use crate::order::Order;
use crate::topology::Topology;

const BY_DEPENDENCIES: &str = "run_by_dependency_order";
const STOP: &str = "cloudify.interfaces.lifecycle.stop";

/// What the parameters say about the order.
pub(super) fn order(parameters: &Value) -> Order {
    if is_set(parameters, BY_DEPENDENCIES) {
        Order::TargetsFirst
    } else {
        Order::SideBySide
    }
}

/// The workflow `execute_operation`.
pub(super) fn named(
    parameters: &Value,
    chosen: &[&str],
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let operation = parameters["operation"].as_str().filter(|name| !name.is_empty());
    let operation = operation.ok_or_else(|| PlanError::Parameter("parameter 'operation' is missing".into()))?;
    let may_override = is_set(parameters, "allow_kwargs_override");
    run(
        operation,
        &parameters["operation_kwargs"],
        may_override,
        parameters,
        chosen,
        topology,
        ids,
    )
}

/// The workflows that run one operation of the lifecycle, with the parameters of this name as its inputs.
pub(super) fn lifecycle(
    operation: &str,
    inputs: &str,
    parameters: &Value,
    chosen: &[&str],
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let name = format!("cloudify.interfaces.lifecycle.{operation}");
    run(&name, &parameters[inputs], true, parameters, chosen, topology, ids)
}

fn run(
    operation: &str,
    inputs: &Value,
    may_override: bool,
    parameters: &Value,
    chosen: &[&str],
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let shown = match inputs.as_object() {
        Some(given) if !given.is_empty() => format!(" (Operation parameters: {inputs})"),
        _ => String::new(),
    };
    let part = |id: &str| -> Result<Vec<Vec<TaskKind>>, PlanError> {
        let Some(call) = topology.operation(id, operation) else {
            return Ok(Vec::new());
        };
        let steps = Steps::new(topology, id);
        let call = with_inputs(call, inputs, may_override)?;
        Ok(vec![
            vec![steps.event(&format!("Starting operation {operation}{shown}"))],
            vec![TaskKind::Operation(Box::new(call))],
            vec![steps.event(&format!("Finished operation {operation}"))],
        ])
    };
    let order = match operation {
        // What others need stops after them.
        STOP if is_set(parameters, BY_DEPENDENCIES) => Order::SourcesFirst,
        _ => order(parameters),
    };
    in_order(order, OnFailure::Retry, chosen, topology, ids, part)
}

fn with_inputs(mut call: OperationTask, inputs: &Value, may_override: bool) -> Result<OperationTask, PlanError> {
    let (Some(own), Some(given)) = (call.inputs.as_object_mut(), inputs.as_object()) else {
        return Ok(call);
    };
    let taken: Vec<&str> = given
        .keys()
        .filter(|name| own.contains_key(*name))
        .map(String::as_str)
        .collect();
    if !taken.is_empty() && !may_override {
        return Err(PlanError::Parameter(format!(
            "operation {} of {} already defines these inputs, which operation_kwargs would override: {}; set \
             allow_kwargs_override to true to allow this",
            call.operation,
            call.instance,
            taken.join(", ")
        )));
    }
    own.extend(given.clone());
    // Where a secret is meant, its function stands in them still.
    call.has_functions |= !given.is_empty();
    Ok(call)
}

/// A subgraph for each chosen instance. They wait for each other also through instances that are not chosen.
pub(super) fn in_order(
    order: Order,
    on_failure: OnFailure,
    chosen: &[&str],
    topology: &Topology,
    ids: &mut dyn IdSource,
    part: impl Fn(&str) -> Result<Vec<Vec<TaskKind>>, PlanError>,
) -> Result<Graph, PlanError> {
    let mut graph = Graph::default();
    let all: Vec<&str> = topology.instance_ids().collect();
    let concerned = if order == Order::SideBySide { chosen } else { &all };
    let wanted: std::collections::HashSet<&str> = chosen.iter().copied().collect();
    let mut subgraphs = HashMap::new();
    for (id, awaited) in order.arrange(topology, concerned)? {
        let after = awaited
            .iter()
            .filter_map(|other| subgraphs.get(other).copied())
            .collect();
        let task = SubgraphTask {
            name: id.to_owned(),
            instance: id.to_owned(),
            ..SubgraphTask::default()
        };
        let subgraph = graph.subgraph(ids, task, after);
        subgraphs.insert(id, subgraph);
        let elements = if wanted.contains(id) { part(id)? } else { Vec::new() };
        let mut sequence = Sequence::new(&mut graph, ids, subgraph, on_failure);
        for element in elements {
            sequence.add(element);
        }
    }
    Ok(graph)
}
