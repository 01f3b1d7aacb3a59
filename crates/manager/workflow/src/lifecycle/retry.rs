//! Plans lifecycle retries.

use conclave_types::OperationId;

use super::{StepBuilder, SubgraphPlan, install, uninstall};
use crate::graph::{Graph, IdSource, Lifecycle, OnFailure, SubgraphTask, TaskKind};
use crate::topology::Topology;

/// Plans a retry of an instance's lifecycle to replace the subgraph `failed`. The first task is the new subgraph.
pub(crate) fn retry_lifecycle(
    topology: &Topology,
    failed: (OperationId, &SubgraphTask),
    lifecycle: Lifecycle,
    may_uninstall: bool,
    ids: &mut dyn IdSource,
) -> Graph {
    let steps = StepBuilder::new(topology, &failed.1.instance);
    let plan = match lifecycle {
        Lifecycle::Uninstall => uninstall::uninstall(steps),
        Lifecycle::Install if !may_uninstall || topology.is_composition(steps.instance) => install::install(steps),
        Lifecycle::Install => SubgraphPlan {
            name: format!("reinstall_{}", steps.instance),
            lifecycle: Some(lifecycle),
            stages: [
                vec![vec![
                    steps.event("Node lifecycle failed. Attempting to re-run node lifecycle"),
                ]],
                uninstall::stages(steps),
                install::stages(steps.after_deletion()),
            ]
            .concat(),
        },
    };
    let mut graph = Graph::default();
    plan.add(steps.instance, Vec::new(), OnFailure::Retry, &mut graph, ids);
    if let Some(TaskKind::Subgraph(next)) = graph.tasks.first_mut().map(|task| &mut task.kind) {
        next.retry_number = failed.1.retry_number + 1;
        next.retried_task = Some(failed.0);
    }
    graph
}
