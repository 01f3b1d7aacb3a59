//! Helpers that build deployments and run workflows without a manager.

pub mod executor;
pub mod scaled_deployment;
pub mod scenario;

use conclave_types::OperationId;
use conclave_workflow::rows::{Node, NodeInstance};
use conclave_workflow::{
    Engine, Failure, FailureKind, Graph, GraphOutcome, IdSource, NextAction, Phase, Program, Settings, Step, Topology,
    WorkflowCall,
};
use serde::Deserialize;
use serde_json::{Value, json};

/// Generates sequential IDs.
pub struct Ids(pub u128);

impl IdSource for Ids {
    fn next(&mut self) -> OperationId {
        self.0 += 1;
        OperationId(uuid::Uuid::from_u128(self.0))
    }
}

pub fn settings() -> Settings {
    Settings {
        max_retries: 2,
        retry_interval: 1.0,
        lifecycle_retries: 0,
        wait_after_fail: 600.0,
        is_dry_run: false,
    }
}

/// Decodes rows as the executor does after it has read them from the database.
pub fn decode_topology(nodes: &[Value], instances: &[Value]) -> Topology {
    let nodes = nodes.iter().map(|row| Node::deserialize(row).unwrap());
    let instances = instances.iter().map(|row| NodeInstance::deserialize(row).unwrap());
    Topology::new(nodes.collect(), instances.collect())
}

/// Returns the row with this ID.
pub fn row_of<'r>(rows: &'r mut [Value], id: &str) -> &'r mut Value {
    rows.iter_mut().find(|row| row["id"] == id).unwrap()
}

/// The attempts and steps observed during a run.
#[derive(Default)]
pub struct RunLog {
    /// Operations in the order in which they ran.
    pub attempts: Vec<String>,
    pub steps: Vec<Step>,
}

/// Runs a graph to completion, and updates the instance rows as the database would.
pub fn run_phase(
    name: &str,
    graph: Graph,
    instances: &mut [Value],
    ids: &mut Ids,
    fail: &dyn Fn(&str) -> bool,
    run_log: &mut RunLog,
) -> Phase {
    let touched = graph.instances();
    let mut engine = Engine::new(graph, settings());
    let mut now = 0;
    let outcome = loop {
        let step = engine.advance(now, ids);
        for change in &step.instances {
            let row = row_of(instances, &change.instance);
            row["state"] = json!(change.state);
            if change.state == "started" {
                row["system_properties"] = json!({});
            }
        }
        for check in &step.check_results {
            row_of(instances, &check.location.instance)["system_properties"][&check.location.path[0]] =
                check.value.clone();
        }
        for id in &step.started {
            let operation = engine.operation(*id).unwrap().clone();
            let short = operation.operation.rsplit('.').next().unwrap().to_owned();
            let attempt = format!("{}:{short}", operation.instance);
            if fail(&attempt) {
                let failure = Failure {
                    is_outcome_unknown: false,
                    kind: FailureKind::NonRecoverable,
                    retry_after: None,
                    text: "E: no".into(),
                    error: json!({"message": "no"}),
                    causes: json!([]),
                };
                engine.failed(*id, failure);
            } else {
                engine.succeeded(*id, json!(!attempt.ends_with("check_drift")));
            }
            run_log.attempts.push(attempt);
        }
        if step.is_empty() {
            if let Some(outcome) = engine.outcome(now) {
                break outcome;
            }
            now = engine
                .next_wake_ms()
                .expect("an unfinished graph must have a delayed task");
        }
        run_log.steps.push(step);
    };
    Phase {
        name: name.to_owned(),
        outcome,
        ignored_failures: engine.ignored_failures().clone(),
        unknown_outcomes: engine.unknown_outcomes().clone(),
        ignored_causes: engine.ignored_causes().clone(),
        unfinished: engine.unfinished_instances(),
        unstarted: engine.unstarted_instances(),
        instances: touched,
        difference: None,
    }
}

/// Runs a program phase by phase. Returns its outcome and the attempts in order.
pub fn run_program(
    call: WorkflowCall,
    nodes: &[Value],
    instances: Vec<Value>,
    fail: impl Fn(&str) -> bool,
) -> (GraphOutcome, Vec<String>) {
    let (outcome, run_log) = run_program_with_log(call, nodes, instances, fail);
    (outcome, run_log.attempts)
}

/// Runs a program like [`run_program`], but returns everything that was observed.
pub fn run_program_with_log(
    call: WorkflowCall,
    nodes: &[Value],
    mut instances: Vec<Value>,
    fail: impl Fn(&str) -> bool,
) -> (GraphOutcome, RunLog) {
    let program = Program::find(call).unwrap();
    let mut ids = Ids(0);
    let mut completed = Vec::new();
    let mut run_log = RunLog::default();
    loop {
        let name = match program.next(&completed) {
            NextAction::End(outcome) => return (outcome, run_log),
            NextAction::Effect(_) => unreachable!("none of these workflows changes the deployment"),
            NextAction::Graph(name) => name,
        };
        let topology = decode_topology(nodes, &instances);
        match program.graph(&completed, &topology, &mut ids) {
            Ok(graph) => completed.push(run_phase(&name, graph, &mut instances, &mut ids, &fail, &mut run_log)),
            Err(error) => return (GraphOutcome::Failed(error.to_string()), run_log),
        }
    }
}

/// Builds the rows for nodes with one instance each, with the given operations and relationships.
pub fn rows(nodes: &[(&str, &[&str])], related: &[(&str, &str)]) -> (Vec<Value>, Vec<Value>) {
    let script = json!({
        "plugin": "script",
        "operation": "script_runner.tasks.run",
        "executor": "central_deployment_agent",
        "inputs": {},
    });
    let links = |name: &str| -> Vec<&str> {
        let own = related.iter().filter(|(source, _)| *source == name);
        own.map(|(_, target)| *target).collect()
    };
    let declared = |name: &str| -> Value {
        let link = |target: &str| {
            json!({
                "type": "r",
                "target_id": target,
                "type_hierarchy": ["cloudify.relationships.contained_in"],
                "source_operations": {
                    "cloudify.interfaces.relationship_lifecycle.establish": script,
                    "cloudify.interfaces.relationship_lifecycle.unlink": script,
                },
                "target_operations": {},
            })
        };
        links(name).into_iter().map(link).collect()
    };
    let own = |name: &str| -> Value {
        links(name)
            .into_iter()
            .map(|target| json!({"type": "r", "target_name": target, "target_id": format!("{target}_1")}))
            .collect()
    };
    let operations = |names: &[&str]| -> Value {
        let interface = |name: &str| {
            if name == "check_status" {
                "validation"
            } else {
                "lifecycle"
            }
        };
        let named = names.iter().map(|name| {
            (
                format!("cloudify.interfaces.{}.{name}", interface(name)),
                script.clone(),
            )
        });
        Value::Object(named.collect())
    };
    let node_rows = nodes.iter().map(|(name, names)| {
        json!({"id": name, "type_hierarchy": ["t"], "operations": operations(names), "relationships": declared(name)})
    });
    let instances = nodes.iter().map(|(name, _)| {
        json!({
            "id": format!("{name}_1"),
            "node_id": name,
            "state": "started",
            "relationships": own(name),
            "system_properties": {},
        })
    });
    (node_rows.collect(), instances.collect())
}
