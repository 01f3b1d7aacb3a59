//! Uninstalling one instance, from the state that it is in.

use super::{Element, LIFECYCLE, MONITORING, Part, Steps, VALIDATION};
use crate::graph::Lifecycle;

/// The original says "after".
pub(super) const NO_VALIDATION: &str = "Validating node instance after deletion: nothing to do";

pub(crate) fn uninstall(steps: Steps<'_>) -> Part {
    Part {
        name: format!("uninstall_{}", steps.instance),
        lifecycle: Some(Lifecycle::Uninstall),
        elements: elements(steps),
    }
}

pub(super) fn elements(steps: Steps<'_>) -> Vec<Element> {
    let state = steps.state;
    let mut elements = if steps.is(&["stopped", "deleting", "deleted", "uninitialized", "configured"]) {
        vec![
            vec![steps.event(NO_VALIDATION)],
            vec![steps.event(&format!("Stop: instance already {state}"))],
        ]
    } else {
        stop(steps)
    };
    if !steps.is(&["stopped", "deleting", "deleted"]) {
        elements.push(vec![steps.state("stopped")]);
    }
    if steps.is(&["deleted", "uninitialized"]) {
        elements.push(vec![steps.event(&format!("Delete: instance already {state}"))]);
    } else {
        elements.extend(delete(steps));
    }
    if !steps.is(&["deleted"]) {
        elements.push(vec![steps.state("deleted"), steps.event("Deleted node instance")]);
    }
    elements
}

pub(super) fn stop(steps: Steps<'_>) -> Vec<Element> {
    let before = vec![steps.event("Validating node instance before deletion")];
    let after = vec![steps.event("Node instance validated before deletion")];
    let validation = steps.operation(VALIDATION, "delete", before, after);
    let before = vec![steps.event("Prestopping node instance")];
    let after = vec![steps.event("Node instance prestopped")];
    let prestop = steps.operation(LIFECYCLE, "prestop", before, after);
    let after = vec![steps.event("Stopped node instance")];
    let stop = steps.operation(LIFECYCLE, "stop", Vec::new(), after);
    [
        vec![vec![steps.state("stopping"), steps.event("Stopping node instance")]],
        steps.or_say(validation, NO_VALIDATION),
        steps.operation(MONITORING, "stop", Vec::new(), Vec::new()),
        prestop,
        super::agent::before_stop(steps),
        steps.or_say(stop, "Stopped node instance: nothing to do"),
    ]
    .concat()
}

pub(super) fn delete(steps: Steps<'_>) -> Vec<Element> {
    let before = vec![steps.state("deleting"), steps.event("Deleting node instance")];
    let delete = steps.operation(LIFECYCLE, "delete", before, Vec::new());
    let before = vec![steps.event("Postdeleting node instance")];
    let after = vec![steps.event("Node instance postdeleted")];
    [
        steps.relationships("unlink", "Unlinking relationships", "Relationships unlinked"),
        steps.or_say(delete, "Deleting node instance: nothing to do"),
        steps.operation(LIFECYCLE, "postdelete", before, after),
    ]
    .concat()
}
