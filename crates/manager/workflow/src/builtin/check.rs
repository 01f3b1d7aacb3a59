//! Status and drift checks, whose results are stored with the instances.

use serde_json::Value;

use super::execute::{build_ordered_graph, order};
use super::{PlanError, is_set};
use crate::graph::{CheckResultLocation, Graph, IdSource, OnFailure, OperationTask, TaskKind};
use crate::topology::Topology;

pub(super) const STATUS: &str = "cloudify.interfaces.validation.check_status";
pub(super) const DRIFT: &str = "cloudify.interfaces.lifecycle.check_drift";
const RELATIONSHIP_DRIFT: &str = "cloudify.interfaces.relationship_lifecycle.check_drift";

/// Plans a status check of each instance. A check is not retried unless the blueprint sets `max_retries`.
pub(super) fn status(
    parameters: &Value,
    selected: &[&str],
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let on_failure = if is_set(parameters, "ignore_failure") {
        OnFailure::Continue
    } else {
        OnFailure::Retry
    };
    build_ordered_graph(order(parameters), on_failure, selected, topology, ids, |id| {
        let call = topology.operation(id, STATUS);
        Ok(call.map(|call| vec![status_task(call, id)]).into_iter().collect())
    })
}

/// Plans a drift check of each instance for which `checks_instance` holds, followed by drift checks of the
/// relationships.
pub(super) fn drift(
    parameters: &Value,
    selected: &[&str],
    checks_instance: impl Fn(&str) -> bool,
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let on_failure = if is_set(parameters, "ignore_failure") {
        OnFailure::Continue
    } else {
        OnFailure::Retry
    };
    build_ordered_graph(order(parameters), on_failure, selected, topology, ids, |id| {
        let instance_check = topology
            .operation(id, DRIFT)
            .filter(|_| checks_instance(id))
            .map(|call| check_task(call, id, &["configuration_drift"]));
        let mut relationship_checks = Vec::new();
        for related in topology.relationships(id) {
            for call in topology.relationship_operations(id, &related, RELATIONSHIP_DRIFT) {
                let is_target = call.relationship.as_ref().is_some_and(|ends| ends.is_target);
                let (on, path) = if is_target {
                    (related.target, ["target_relationships_configuration_drift", id])
                } else {
                    (id, ["source_relationships_configuration_drift", related.target])
                };
                relationship_checks.push(check_task(call, on, &path));
            }
        }
        let stages = [instance_check.into_iter().collect::<Vec<_>>(), relationship_checks];
        Ok(stages.into_iter().filter(|stage| !stage.is_empty()).collect())
    })
}

pub(super) fn status_task(call: OperationTask, instance: &str) -> TaskKind {
    check_task(call, instance, &["status"])
}

fn check_task(mut call: OperationTask, instance: &str, path: &[&str]) -> TaskKind {
    call.max_retries.get_or_insert(0);
    call.check_result = Some(CheckResultLocation {
        instance: instance.to_owned(),
        path: path.iter().map(|part| (*part).to_owned()).collect(),
    });
    TaskKind::Operation(Box::new(call))
}
