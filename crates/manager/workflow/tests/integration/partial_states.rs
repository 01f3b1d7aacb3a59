//! Workflows on instances that an earlier workflow has left between two states.

use conclave_workflow::{GraphOutcome, WorkflowCall};
use serde_json::{Value, json};

use crate::support::{row_of, rows, run_program_with_log};

const HEAL: &str = "auto_heal_reinstall_node_subgraph";

/// The node `app` inside the node `host`.
struct Deployment {
    nodes: Vec<Value>,
    instances: Vec<Value>,
}

impl Deployment {
    fn new(host_state: &str, app_state: &str) -> Self {
        let operations: &[&str] = &["create", "start", "stop", "delete"];
        let (mut nodes, mut instances) = rows(&[("host", operations), ("app", operations)], &[("app", "host")]);
        let link_operations = &mut row_of(&mut nodes, "app")["relationships"][0]["source_operations"];
        let script = link_operations["cloudify.interfaces.relationship_lifecycle.unlink"].clone();
        link_operations["cloudify.interfaces.relationship_lifecycle.postconfigure"] = script;
        row_of(&mut instances, "host_1")["state"] = json!(host_state);
        row_of(&mut instances, "app_1")["state"] = json!(app_state);
        Self { nodes, instances }
    }

    /// Runs a workflow in which the operation `failing` fails, and keeps the states that it leaves.
    fn run(&mut self, function: &str, parameters: Value, failing: &str) -> (GraphOutcome, Vec<String>) {
        let call = WorkflowCall {
            name: function.to_owned(),
            plugin: "default_workflows".to_owned(),
            function: format!("cloudify.plugins.workflows.{function}"),
            parameters,
        };
        let fails = |attempt: &str| attempt == failing;
        let (outcome, log) = run_program_with_log(call, &self.nodes, self.instances.clone(), fails);
        for change in log.steps.iter().flat_map(|step| &step.instances) {
            row_of(&mut self.instances, &change.instance)["state"] = json!(change.state);
        }
        (outcome, log.attempts)
    }
}

#[test]
fn install_creates_an_instance_only_if_no_earlier_create_has_succeeded() {
    for (state, workflow, failing, needs_create) in [
        ("started", "uninstall", "app_1:stop", false),
        ("started", "uninstall", "app_1:unlink", false),
        ("starting", "install", "app_1:postconfigure", false),
        ("creating", "uninstall", "app_1:stop", true),
        ("creating", "uninstall", "app_1:unlink", true),
    ] {
        let mut deployment = Deployment::new("started", state);
        let (interrupted, _) = deployment.run(workflow, json!({}), failing);
        assert_ne!(interrupted, GraphOutcome::Succeeded);

        let (outcome, attempts) = deployment.run("install", json!({}), "");
        assert_eq!(outcome, GraphOutcome::Succeeded);
        let has_run = |operation: &str| attempts.iter().any(|attempt| attempt == operation);
        assert_eq!(has_run("app_1:create"), needs_create, "{state}, {failing}");
        assert!(has_run("app_1:start") && has_run("app_1:establish"), "{attempts:?}");
    }
}

#[test]
fn heal_reinstalls_an_instance_only_if_its_dependencies_are_created() {
    let parameters = json!({"node_instance_id": "app_1", "force_reinstall": true});
    let (outcome, attempts) = Deployment::new("creating", "started").run(HEAL, parameters.clone(), "");
    assert!(
        matches!(&outcome, GraphOutcome::Failed(error) if error.contains("not created: host_1")),
        "{outcome:?}"
    );
    assert_eq!(attempts, [""; 0]);

    let (outcome, attempts) = Deployment::new("starting", "started").run(HEAL, parameters, "");
    assert_eq!(outcome, GraphOutcome::Succeeded);
    assert!(attempts.contains(&"app_1:create".to_owned()), "{attempts:?}");
}

#[test]
fn only_a_created_instance_establishes_its_relationship_to_a_new_target() {
    for (state, establishes) in [("started", true), ("creating", false), ("uninitialized", false)] {
        let mut deployment = Deployment::new("uninitialized", state);
        let (outcome, attempts) = deployment.run("install", json!({"node_ids": ["host"]}), "");
        assert_eq!(outcome, GraphOutcome::Succeeded);
        assert_eq!(attempts.contains(&"app_1:establish".to_owned()), establishes, "{state}");
    }
}
