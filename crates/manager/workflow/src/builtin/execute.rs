//! Runs one operation on every selected instance that implements it, with an event before and after.

use std::collections::HashMap;

use serde_json::Value;

use super::{PlanError, is_set};
use crate::graph::{Graph, IdSource, OnFailure, OperationTask, Sequence, SubgraphTask, TaskKind};
use crate::lifecycle::StepBuilder;
use crate::order::InstanceOrder;
use crate::topology::Topology;

const BY_DEPENDENCIES: &str = "run_by_dependency_order";
const STOP: &str = "cloudify.interfaces.lifecycle.stop";

/// Returns the instance order that the parameters specify.
pub(super) fn order(parameters: &Value) -> InstanceOrder {
    if is_set(parameters, BY_DEPENDENCIES) {
        InstanceOrder::TargetsFirst
    } else {
        InstanceOrder::Parallel
    }
}

/// Plans the `execute_operation` workflow.
pub(super) fn execute_operation(
    parameters: &Value,
    selected: &[&str],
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
        selected,
        topology,
        ids,
    )
}

/// Plans a workflow that runs one lifecycle operation. `inputs` names the parameter that holds the operation's inputs.
pub(super) fn lifecycle(
    operation: &str,
    inputs: &str,
    parameters: &Value,
    selected: &[&str],
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let name = format!("cloudify.interfaces.lifecycle.{operation}");
    run(&name, &parameters[inputs], true, parameters, selected, topology, ids)
}

fn run(
    operation: &str,
    inputs: &Value,
    may_override: bool,
    parameters: &Value,
    selected: &[&str],
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let inputs_suffix = match inputs.as_object() {
        Some(supplied) if !supplied.is_empty() => format!(" (Operation parameters: {inputs})"),
        _ => String::new(),
    };
    let stages_of = |id: &str| -> Result<Vec<Vec<TaskKind>>, PlanError> {
        let Some(call) = topology.operation(id, operation) else {
            return Ok(Vec::new());
        };
        let steps = StepBuilder::new(topology, id);
        let call = with_inputs(call.keeping_child_installed(), inputs, may_override)?;
        Ok(vec![
            vec![steps.event(&format!("Starting operation {operation}{inputs_suffix}"))],
            vec![TaskKind::Operation(Box::new(call))],
            vec![steps.event(&format!("Finished operation {operation}"))],
        ])
    };
    let order = match operation {
        // An instance stops after the instances that depend on it.
        STOP if is_set(parameters, BY_DEPENDENCIES) => InstanceOrder::SourcesFirst,
        _ => order(parameters),
    };
    build_ordered_graph(order, OnFailure::Retry, selected, topology, ids, stages_of)
}

pub(super) fn with_inputs(
    mut call: OperationTask,
    inputs: &Value,
    may_override: bool,
) -> Result<OperationTask, PlanError> {
    let (Some(declared), Some(supplied)) = (call.inputs.as_object_mut(), inputs.as_object()) else {
        return Ok(call);
    };
    let conflicts: Vec<&str> = supplied
        .keys()
        .filter(|name| declared.contains_key(*name))
        .map(String::as_str)
        .collect();
    if !conflicts.is_empty() && !may_override {
        return Err(PlanError::Parameter(format!(
            "operation {} of {} already defines these inputs, which operation_kwargs would override: {}; set \
             allow_kwargs_override to true to allow this",
            call.operation,
            call.instance,
            conflicts.join(", ")
        )));
    }
    declared.extend(supplied.clone());
    // Inputs that refer to a secret still contain the unevaluated function.
    call.has_functions |= !supplied.is_empty();
    Ok(call)
}

/// Builds a subgraph for each selected instance. The order also follows dependencies through instances that are not
/// selected.
pub(super) fn build_ordered_graph(
    order: InstanceOrder,
    on_failure: OnFailure,
    selected: &[&str],
    topology: &Topology,
    ids: &mut dyn IdSource,
    stages_of: impl Fn(&str) -> Result<Vec<Vec<TaskKind>>, PlanError>,
) -> Result<Graph, PlanError> {
    let mut graph = Graph::default();
    let all: Vec<&str> = topology.instance_ids().collect();
    let included = if order == InstanceOrder::Parallel {
        selected
    } else {
        &all
    };
    let selected_set: std::collections::HashSet<&str> = selected.iter().copied().collect();
    let mut subgraphs = HashMap::new();
    for (id, awaited) in order.sort(topology, included)? {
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
        let stages = if selected_set.contains(id) {
            stages_of(id)?
        } else {
            Vec::new()
        };
        let mut sequence = Sequence::new(&mut graph, ids, subgraph, on_failure);
        for stage in stages {
            sequence.add(stage);
        }
    }
    Ok(graph)
}
