//! Applies a new configuration to one instance with its update operations.

use serde_json::Value;

use super::{LIFECYCLE, RELATIONSHIP, StepBuilder, SubgraphPlan, task};
use crate::engine::is_falsy;
use crate::graph::OperationTask;
use crate::topology::Topology;

const OPERATIONS: [&str; 6] = [
    "preupdate",
    "update",
    "postupdate",
    "update_config",
    "update_apply",
    "update_postapply",
];

/// Plans the update of one instance. `has_changed` returns whether an instance has changes other than to its
/// relationships, and `is_updated_later` whether a later batch updates an instance.
pub(crate) fn update(
    steps: StepBuilder<'_>,
    has_changed: impl Fn(&str) -> bool,
    is_updated_later: impl Fn(&str) -> bool,
) -> SubgraphPlan {
    let StepBuilder { topology, instance, .. } = steps;
    let mut stages = vec![vec![steps.event("Updating node instance")]];
    let is_unfinished_component = topology.is_composition(instance) && !steps.is(&["started"]);
    if has_changed(instance) && !is_unfinished_component {
        let run = |name: &&str| steps.operation(LIFECYCLE, name, Vec::new(), Vec::new());
        stages.extend(OPERATIONS.iter().flat_map(run));
    } else {
        // A built-in update compares the other deployment with the blueprint itself.
        let update = topology.operation(instance, &format!("{LIFECYCLE}.update"));
        stages.extend(update.filter(OperationTask::is_built_in).map(|call| vec![task(call)]));
    }
    let mut relationship_calls = drifted_relationships(topology, instance);
    // This update clears the instance's check results, so a later batch could not find the drift on this side.
    let checked_sources = topology.check_results(instance)["target_relationships_configuration_drift"].as_object();
    for source in checked_sources.into_iter().flat_map(serde_json::Map::keys) {
        if is_updated_later(source) {
            let calls = drifted_relationships(topology, source).into_iter();
            relationship_calls.extend(calls.filter(|call| call.instance == instance));
        }
    }
    stages.extend(relationship_calls.into_iter().map(|call| vec![task(call)]));
    let mut last = vec![steps.event("Node instance updated")];
    if !is_unfinished_component {
        // Earlier check results are now stale. Setting the state clears them.
        last.insert(0, steps.state("started"));
    }
    stages.push(last);
    SubgraphPlan {
        name: format!("update_{instance}"),
        lifecycle: None,
        stages,
    }
}

/// Returns the `update` operations for the sides of an instance's relationships that have drifted.
fn drifted_relationships(topology: &Topology, source: &str) -> Vec<OperationTask> {
    let has_drift = |on: &str, end: &str, other: &str| -> bool {
        let found: &Value = &topology.check_results(on)[format!("{end}_relationships_configuration_drift")][other];
        found["ok"] == true && !is_falsy(&found["result"])
    };
    let mut drifted = Vec::new();
    for related in topology.relationships(source) {
        let [source_has_drift, target_has_drift] = [
            has_drift(source, "source", related.target),
            has_drift(related.target, "target", source),
        ];
        let calls = topology.relationship_operations(source, &related, &format!("{RELATIONSHIP}.update"));
        drifted.extend(calls.into_iter().filter(|call| {
            let is_target = call.relationship.as_ref().is_some_and(|ends| ends.is_target);
            if is_target { target_has_drift } else { source_has_drift }
        }));
    }
    drifted
}
