//! Uninstalls one instance, starting from its current state.

use super::{LIFECYCLE, MONITORING, Stage, StepBuilder, SubgraphPlan, VALIDATION};
use crate::graph::Lifecycle;

/// The word "after" matches Cloudify's message, although the validation runs before deletion.
pub(super) const NO_VALIDATION: &str = "Validating node instance after deletion: nothing to do";
/// An instance keeps these states until its `delete`, because `stopping` and `stopped` tell an install that it exists.
const BEFORE_CREATION: [&str; 2] = ["initializing", "creating"];

pub(crate) fn uninstall(steps: StepBuilder<'_>) -> SubgraphPlan {
    SubgraphPlan {
        name: format!("uninstall_{}", steps.instance),
        lifecycle: Some(Lifecycle::Uninstall),
        stages: stages(steps),
    }
}

pub(super) fn stages(steps: StepBuilder<'_>) -> Vec<Stage> {
    let state = steps.state;
    let mut stages = if steps.is(&["stopped", "deleting", "deleted", "uninitialized", "configured"]) {
        vec![
            vec![steps.event(NO_VALIDATION)],
            vec![steps.event(&format!("Stop: instance already {state}"))],
        ]
    } else {
        stop(steps)
    };
    if !steps.is(&["stopped", "deleting", "deleted"]) && !steps.is(&BEFORE_CREATION) {
        stages.push(vec![steps.state("stopped")]);
    }
    if steps.is(&["deleted", "uninitialized"]) {
        stages.push(vec![steps.event(&format!("Delete: instance already {state}"))]);
    } else {
        stages.extend(delete(steps));
    }
    if !steps.is(&["deleted"]) {
        stages.push(vec![steps.state("deleted"), steps.event("Deleted node instance")]);
    }
    stages
}

pub(super) fn stop(steps: StepBuilder<'_>) -> Vec<Stage> {
    let before = vec![steps.event("Validating node instance before deletion")];
    let after = vec![steps.event("Node instance validated before deletion")];
    let validation = steps.operation(VALIDATION, "delete", before, after);
    let before = vec![steps.event("Prestopping node instance")];
    let after = vec![steps.event("Node instance prestopped")];
    let prestop = steps.operation(LIFECYCLE, "prestop", before, after);
    let after = vec![steps.event("Stopped node instance")];
    let stop = steps.operation(LIFECYCLE, "stop", Vec::new(), after);
    let mut begin = vec![steps.event("Stopping node instance")];
    if !steps.is(&BEFORE_CREATION) {
        begin.insert(0, steps.state("stopping"));
    }
    [
        vec![begin],
        steps.or_event(validation, NO_VALIDATION),
        steps.operation(MONITORING, "stop", Vec::new(), Vec::new()),
        prestop,
        super::agent::before_stop(steps),
        steps.or_event(stop, "Stopped node instance: nothing to do"),
    ]
    .concat()
}

pub(super) fn delete(steps: StepBuilder<'_>) -> Vec<Stage> {
    let before = vec![steps.state("deleting"), steps.event("Deleting node instance")];
    let delete = steps.operation(LIFECYCLE, "delete", before, Vec::new());
    let before = vec![steps.event("Postdeleting node instance")];
    let after = vec![steps.event("Node instance postdeleted")];
    [
        steps.relationships("unlink", "Unlinking relationships", "Relationships unlinked"),
        steps.or_event(delete, "Deleting node instance: nothing to do"),
        steps.operation(LIFECYCLE, "postdelete", before, after),
    ]
    .concat()
}
