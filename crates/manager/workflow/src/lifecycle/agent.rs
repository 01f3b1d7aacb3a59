//! The steps for a host's agent, which run after the host starts and before it stops.

use super::{Stage, StepBuilder, task};

pub(crate) const AGENT: &str = "cloudify.interfaces.cloudify_agent";
const MONITORING_AGENT: &str = "cloudify.interfaces.monitoring_agent";

impl StepBuilder<'_> {
    fn agent(self, name: &str, before: &str, after: Option<&str>) -> Vec<Stage> {
        self.operation(
            AGENT,
            name,
            vec![self.event(before)],
            after.map(|text| self.event(text)).into_iter().collect(),
        )
    }

    pub(crate) fn monitoring_agent(self, names: [&str; 2]) -> Vec<Stage> {
        let calls = names.iter().filter_map(|name| {
            self.topology
                .operation(self.instance, &format!("{MONITORING_AGENT}.{name}"))
        });
        calls.map(|call| vec![task(call)]).collect()
    }
}

pub(super) fn after_start(steps: StepBuilder<'_>) -> Vec<Stage> {
    let Some(method) = steps.topology.install_method(steps.instance) else {
        return Vec::new();
    };
    let mut stages = Vec::new();
    if method != "none" {
        stages.extend(steps.agent("create", "Creating agent", Some("Agent created")));
    }
    if ["plugin", "init_script"].contains(&method) {
        stages.extend(steps.agent("start", "Waiting for agent to start", Some("Agent started")));
    }
    stages.extend(steps.monitoring_agent(["install", "start"]));
    stages
}

pub(super) fn before_stop(steps: StepBuilder<'_>) -> Vec<Stage> {
    let Some(method) = steps.topology.install_method(steps.instance) else {
        return Vec::new();
    };
    let mut stages = steps.monitoring_agent(["stop", "uninstall"]);
    if method != "none" {
        stages.extend(steps.agent(
            if method == "remote" { "stop" } else { "stop_amqp" },
            "Stopping agent",
            None,
        ));
        stages.extend(steps.agent("delete", "Deleting agent", Some("Agent deleted")));
    }
    stages
}
