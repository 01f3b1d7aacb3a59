//! Plans lifecycle retries, and the cleanup that runs before an install resumes.

use conclave_types::OperationId;

use super::{LIFECYCLE, Stage, StepBuilder, SubgraphPlan, install, uninstall};
use crate::graph::{Graph, IdSource, Lifecycle, OnFailure, SubgraphTask, TaskKind};
use crate::topology::Topology;

/// Plans a retry of an instance's lifecycle to replace the subgraph `failed`. The first task is the new subgraph.
pub(crate) fn retry_lifecycle(
    topology: &Topology,
    failed: (OperationId, &SubgraphTask),
    lifecycle: Lifecycle,
    ids: &mut dyn IdSource,
) -> Graph {
    let steps = StepBuilder::new(topology, &failed.1.instance);
    let plan = match lifecycle {
        Lifecycle::Uninstall => uninstall::uninstall(steps),
        Lifecycle::Install if topology.is_composition(steps.instance) => install::install(steps),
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

/// Returns the install operation that an instance has started but not completed, if it must be undone before it runs
/// again.
pub(crate) fn incomplete_operation(topology: &Topology, instance: &str) -> Option<String> {
    let operation = match topology.state_of(instance) {
        _ if topology.is_composition(instance) => return None,
        "creating" => "create",
        "starting" => "start",
        _ => return None,
    };
    Some(format!("{LIFECYCLE}.{operation}"))
}

/// Plans the tasks that undo an instance's incomplete operation before that operation runs again. The graph is empty if
/// the node has no operation to undo it.
pub(crate) fn plan_resume_cleanup(
    topology: &Topology,
    instance: &str,
    before: OperationId,
    ids: &mut dyn IdSource,
) -> Graph {
    let steps = StepBuilder::new(topology, instance);
    let event = |text: &str| vec![steps.event(text)];
    let run = |name: &str, before: Stage, after: Stage| steps.operation(LIFECYCLE, name, before, after);
    let cleanup = if steps.is(&["starting"]) {
        let prestop = run(
            "prestop",
            event("Prestopping node instance"),
            event("Node instance prestopped"),
        );
        [prestop, run("stop", Vec::new(), event("Stopped node instance"))].concat()
    } else {
        let delete = run(
            "delete",
            event("Deleting node instance"),
            event("Deleted node instance"),
        );
        let after = run(
            "postdelete",
            event("Postdeleting node instance"),
            event("Node instance postdeleted"),
        );
        [delete, after].concat()
    };
    let mut graph = Graph::default();
    if cleanup.is_empty() {
        return graph;
    }
    let plan = SubgraphPlan {
        name: format!("resume_cleanup_{instance}"),
        lifecycle: None,
        stages: [
            vec![event("Rolling back prior to resuming install")],
            cleanup,
            vec![event("Finished rolling back, now resuming install")],
        ]
        .concat(),
    };
    plan.add(instance, Vec::new(), OnFailure::Ignore, &mut graph, ids);
    if let Some(TaskKind::Subgraph(subgraph)) = graph.tasks.first_mut().map(|task| &mut task.kind) {
        subgraph.precedes = Some(before);
    }
    graph
}
