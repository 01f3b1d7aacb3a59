//! Heals one instance with its heal operations.

use super::{LIFECYCLE, StepBuilder, SubgraphPlan};
use crate::graph::{CheckResultLocation, TaskKind};

pub(crate) fn heal(steps: StepBuilder<'_>) -> SubgraphPlan {
    let run = |name: &str| steps.operation(LIFECYCLE, name, Vec::new(), Vec::new());
    let mut healing = run("heal");
    for task in healing.iter_mut().flatten() {
        if let TaskKind::Operation(call) = task {
            // A healed instance counts as healthy until the next status check.
            call.check_result = Some(CheckResultLocation {
                instance: steps.instance.to_owned(),
                path: vec!["status".to_owned()],
            });
        }
    }
    let stages = [
        vec![vec![steps.event("Healing node instance")]],
        run("preheal"),
        healing,
        run("postheal"),
        vec![vec![steps.event("Node instance healed")]],
    ];
    SubgraphPlan {
        name: format!("heal_{}", steps.instance),
        lifecycle: None,
        stages: stages.concat(),
    }
}
