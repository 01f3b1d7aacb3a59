//! Tests the order of lifecycle operations, and the conditions that an install waits for.

use conclave_types::OperationId;
use conclave_workflow::{Engine, GraphOutcome, Program, WorkflowCall};
use serde_json::{Value, json};

use crate::support::{Ids, decode_topology, row_of, rows, run_program, settings};

fn call(function: &str) -> WorkflowCall {
    WorkflowCall {
        name: function.to_owned(),
        plugin: "default_workflows".to_owned(),
        function: format!("cloudify.plugins.workflows.{function}"),
        parameters: json!({}),
    }
}

/// An install whose operations finish only when the test completes them.
struct Install {
    engine: Engine,
    ids: Ids,
    now_ms: i64,
    /// The running operations, named `instance:operation`.
    running: Vec<(String, OperationId)>,
}

impl Install {
    fn start(nodes: &[Value], mut instances: Vec<Value>) -> Self {
        for instance in &mut instances {
            instance["state"] = json!("uninitialized");
        }
        let mut ids = Ids(0);
        let topology = decode_topology(nodes, &instances);
        let program = Program::find(call("install")).unwrap();
        let graph = program.graph(&[], &topology, &mut ids).unwrap();
        let mut install = Self {
            engine: Engine::new(graph, settings()),
            ids,
            now_ms: 0,
            running: Vec::new(),
        };
        install.start_ready_operations();
        install
    }

    fn start_ready_operations(&mut self) {
        loop {
            let step = self.engine.advance(self.now_ms, &mut self.ids);
            if step.is_empty() {
                return;
            }
            for id in step.started {
                let call = self.engine.operation(id).unwrap();
                let operation = call.operation.rsplit('.').next().unwrap();
                self.running.push((format!("{}:{operation}", call.instance), id));
            }
        }
    }

    /// Returns the sorted names of the running operations.
    fn running(&self) -> Vec<&str> {
        let mut names: Vec<&str> = self.running.iter().map(|(name, _)| name.as_str()).collect();
        names.sort_unstable();
        names
    }

    fn complete(&mut self, name: &str, result: Value) {
        let position = self.running.iter().position(|(running, _)| running == name);
        let position = position.unwrap_or_else(|| panic!("{name} is not running: {:?}", self.running));
        let (_, id) = self.running.remove(position);
        self.engine.succeeded(id, result);
        self.start_ready_operations();
    }

    /// Moves the simulated clock to the next retry.
    fn skip_retry_delay(&mut self) {
        self.now_ms = self.engine.next_wake_ms().expect("a retry must be scheduled");
        self.start_ready_operations();
    }
}

#[test]
fn depends_on_lifecycle_operation_waits_only_for_the_named_operation() {
    let (mut nodes, instances) = rows(
        &[
            ("db", &["create", "configure", "start"]),
            ("early", &["create"]),
            ("late", &["create"]),
        ],
        &[("early", "db"), ("late", "db")],
    );
    let relationship = &mut row_of(&mut nodes, "early")["relationships"][0];
    relationship["type_hierarchy"] = json!(["cloudify.relationships.depends_on_lifecycle_operation"]);
    relationship["properties"] = json!({"operation": "configure"});

    let mut install = Install::start(&nodes, instances);
    assert_eq!(install.running(), ["db_1:create"]);
    install.complete("db_1:create", Value::Null);
    assert_eq!(install.running(), ["db_1:configure"]);
    install.complete("db_1:configure", Value::Null);
    assert_eq!(install.running(), ["db_1:start", "early_1:create"]);
    // An ordinary relationship waits for the target's whole install.
    install.complete("db_1:start", Value::Null);
    assert_eq!(install.running(), ["early_1:create", "late_1:create"]);
}

#[test]
fn install_polls_get_state_of_a_host_until_it_returns_true() {
    let (mut nodes, instances) = rows(&[("vm", &["start", "poststart"])], &[]);
    let host = row_of(&mut nodes, "vm");
    host["type_hierarchy"] = json!(["cloudify.nodes.Compute"]);
    let script = host["operations"]["cloudify.interfaces.lifecycle.start"].clone();
    host["operations"]["cloudify.interfaces.host.get_state"] = script;

    let mut install = Install::start(&nodes, instances);
    install.complete("vm_1:start", Value::Null);
    // The retry limit does not apply to polling.
    for _ in 0..settings().max_retries + 2 {
        assert_eq!(install.running(), ["vm_1:get_state"]);
        install.complete("vm_1:get_state", json!(false));
        assert!(install.running().is_empty(), "{:?}", install.running());
        install.skip_retry_delay();
    }
    install.complete("vm_1:get_state", json!(true));
    assert_eq!(install.running(), ["vm_1:poststart"]);
    install.complete("vm_1:poststart", Value::Null);
    assert_eq!(install.engine.outcome(install.now_ms), Some(GraphOutcome::Succeeded));
}

#[test]
fn heal_runs_preheal_heal_and_postheal_in_order() {
    let operations = ["check_status", "create", "delete", "heal", "postheal", "preheal"];
    let (nodes, instances) = rows(&[("app", &operations)], &[]);
    let heal = call("auto_heal_reinstall_node_subgraph");
    let (outcome, attempts) = run_program(heal, &nodes, instances, |attempt| attempt == "app_1:check_status");
    assert_eq!(outcome, GraphOutcome::Succeeded);
    assert_eq!(
        attempts,
        ["app_1:check_status", "app_1:preheal", "app_1:heal", "app_1:postheal"]
    );
}
