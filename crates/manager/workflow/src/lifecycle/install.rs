//! Installs one instance, continuing from the state in which an earlier install stopped.

use super::{LIFECYCLE, MONITORING, Stage, StepBuilder, SubgraphPlan, VALIDATION, task};
use crate::graph::Lifecycle;

pub(crate) fn install(steps: StepBuilder<'_>) -> SubgraphPlan {
    SubgraphPlan {
        name: format!("install_{}", steps.instance),
        lifecycle: Some(Lifecycle::Install),
        stages: stages(steps),
    }
}

pub(super) fn stages(steps: StepBuilder<'_>) -> Vec<Stage> {
    let done = vec![vec![
        steps.state("started"),
        steps.event("Node instance started (nothing to do)"),
    ]];
    if steps.is(&["started"]) {
        return done;
    }
    let mut initialize = Vec::new();
    let mut validation = Vec::new();
    let mut precreate = Vec::new();
    let mut create = Vec::new();
    let mut preconfigure = Vec::new();
    let mut configure = Vec::new();
    // A created instance must keep a state that says so. Otherwise, a later install would create it again.
    if !steps.is_created() {
        initialize = vec![vec![steps.state("initializing")]];
        if !steps.is(&["creating"]) {
            let before = vec![steps.event("Validating node instance before creation")];
            let after = vec![steps.event("Node instance validated before creation")];
            validation = steps.operation(VALIDATION, "create", before, after);
            let before = vec![steps.event("Precreating node instance")];
            let after = vec![steps.event("Node instance precreated")];
            precreate = steps.operation(LIFECYCLE, "precreate", before, after);
        }
        let before = vec![steps.event("Creating node instance"), steps.state("creating")];
        let after = vec![steps.event("Node instance created"), steps.state("created")];
        create = steps.operation(LIFECYCLE, "create", before, after);
    }
    if !steps.is(&["configured", "starting"]) {
        preconfigure = steps.relationships(
            "preconfigure",
            "Pre-configuring relationships",
            "Relationships pre-configured",
        );
        let before = vec![steps.state("configuring"), steps.event("Configuring node instance")];
        let after = vec![steps.state("configured"), steps.event("Node instance configured")];
        configure = steps.operation(LIFECYCLE, "configure", before, after);
    }
    let postconfigure = steps.relationships(
        "postconfigure",
        "Post-configuring relationships",
        "Relationships post-configured",
    );
    let before = vec![steps.state("starting"), steps.event("Starting node instance")];
    let start = steps.operation(LIFECYCLE, "start", before, Vec::new());
    let host = [wait_for_host(steps), super::agent::after_start(steps)].concat();
    let before = vec![steps.event("Poststarting node instance")];
    let after = vec![steps.event("Node instance poststarted")];
    let poststart = steps.operation(LIFECYCLE, "poststart", before, after);
    let monitoring = steps.operation(MONITORING, "start", Vec::new(), Vec::new());
    let establish = steps.relationships("establish", "Establishing relationships", "Relationships established");

    let all = [
        &validation,
        &precreate,
        &create,
        &preconfigure,
        &configure,
        &postconfigure,
        &start,
        &host,
        &poststart,
        &monitoring,
        &establish,
    ];
    if all.iter().all(|step| step.is_empty()) {
        return done;
    }
    let stages = [
        initialize,
        steps.or_event(validation, "Validating node instance before creation: nothing to do"),
        steps.or_event(precreate, "Precreating node instance: nothing to do"),
        steps.or_event(create, "Creating node instance: nothing to do"),
        preconfigure,
        steps.or_event(configure, "Configuring node instance: nothing to do"),
        postconfigure,
        steps.or_event(start, "Starting node instance: nothing to do"),
        host,
        steps.or_event(poststart, "Poststarting node instance: nothing to do"),
        monitoring,
        establish,
        vec![vec![steps.state("started"), steps.event("Node instance started")]],
    ];
    stages.concat()
}

/// Returns the stage that polls a host's `get_state` operation until it reports that the host has started.
fn wait_for_host(steps: StepBuilder<'_>) -> Vec<Stage> {
    let host = steps.topology.is_host(steps.instance);
    let state = host.then(|| {
        steps
            .topology
            .operation(steps.instance, "cloudify.interfaces.host.get_state")
    });
    match state.flatten() {
        Some(mut call) => {
            call.until_true = true;
            vec![vec![task(call)]]
        }
        None => Vec::new(),
    }
}
