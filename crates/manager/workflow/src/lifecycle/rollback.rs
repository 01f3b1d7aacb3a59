//! Rolls back an incomplete install of one instance.

use super::uninstall::{NO_VALIDATION, delete, stop};
use super::{StepBuilder, SubgraphPlan};

/// The states of an instance whose install is incomplete.
pub(crate) const INCOMPLETE_STATES: [&str; 3] = ["creating", "configuring", "starting"];

pub(crate) fn rollback(steps: StepBuilder<'_>) -> SubgraphPlan {
    let state = steps.state;
    let mut stages = Vec::new();
    if steps.is(&["starting"]) {
        stages.extend(stop(steps));
        stages.push(vec![steps.state("configured")]);
    } else {
        let message = format!("Rollback Stop: nothing to do, instance state is {state}");
        stages.extend([vec![steps.event(NO_VALIDATION)], vec![steps.event(&message)]]);
    }
    if steps.is(&["creating", "configuring"]) {
        stages.extend(delete(steps));
        stages.push(vec![steps.state("uninitialized")]);
    } else {
        let message = format!("Rollback Delete: nothing to do, instance state is {state}");
        stages.push(vec![steps.event(&message)]);
    }
    stages.push(vec![steps.event("Rollbacked node instance")]);
    SubgraphPlan {
        name: format!("rollback_{}", steps.instance),
        lifecycle: None,
        stages,
    }
}
