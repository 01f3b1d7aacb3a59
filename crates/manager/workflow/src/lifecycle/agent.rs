//! What is done for a host's agent, after the host has started and before it stops.

use super::{Element, Steps, task};

pub(crate) const AGENT: &str = "cloudify.interfaces.cloudify_agent";
const MONITORING_AGENT: &str = "cloudify.interfaces.monitoring_agent";

impl Steps<'_> {
    fn agent(self, name: &str, before: &str, after: Option<&str>) -> Vec<Element> {
        self.operation(
            AGENT,
            name,
            vec![self.event(before)],
            after.map(|text| self.event(text)).into_iter().collect(),
        )
    }

    pub(crate) fn monitoring_agent(self, names: [&str; 2]) -> Vec<Element> {
        let calls = names.iter().filter_map(|name| {
            self.topology
                .operation(self.instance, &format!("{MONITORING_AGENT}.{name}"))
        });
        calls.map(|call| vec![task(call)]).collect()
    }
}

pub(super) fn after_start(steps: Steps<'_>) -> Vec<Element> {
    let Some(method) = steps.topology.install_method(steps.instance) else {
        return Vec::new();
    };
    let mut elements = Vec::new();
    if method != "none" {
        elements.extend(steps.agent("create", "Creating agent", Some("Agent created")));
    }
    if ["plugin", "init_script"].contains(&method) {
        elements.extend(steps.agent("start", "Waiting for agent to start", Some("Agent started")));
    }
    elements.extend(steps.monitoring_agent(["install", "start"]));
    elements
}

pub(super) fn before_stop(steps: Steps<'_>) -> Vec<Element> {
    let Some(method) = steps.topology.install_method(steps.instance) else {
        return Vec::new();
    };
    let mut elements = steps.monitoring_agent(["stop", "uninstall"]);
    if method != "none" {
        elements.extend(steps.agent(
            if method == "remote" { "stop" } else { "stop_amqp" },
            "Stopping agent",
            None,
        ));
        elements.extend(steps.agent("delete", "Deleting agent", Some("Agent deleted")));
    }
    elements
}
