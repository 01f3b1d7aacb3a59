//! Deployments and runs of workflows without a manager.

use conclave_types::OperationId;
use conclave_workflow::{
    Engine, Failure, FailureKind, Graph, IdSource, Next, Phase, Program, Settings, Step, Topology, Verdict,
    WorkflowCall,
};
use serde_json::{Value, json};

/// Counts.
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

/// The row of this id.
pub fn row_of<'r>(rows: &'r mut [Value], id: &str) -> &'r mut Value {
    rows.iter_mut().find(|row| row["id"] == id).unwrap()
}

/// What there was to see of a run.
#[derive(Default)]
pub struct Seen {
    /// Operations in the order in which they ran.
    pub attempts: Vec<String>,
    pub steps: Vec<Step>,
}

/// Runs a graph to its end over rows that change as the record would.
pub fn run_phase(
    name: &str,
    graph: Graph,
    instances: &mut [Value],
    ids: &mut Ids,
    fail: &dyn Fn(&str) -> bool,
    seen: &mut Seen,
) -> Phase {
    let touched = graph.instances();
    let mut engine = Engine::new(graph, settings());
    let mut now = 0;
    let verdict = loop {
        let step = engine.advance(now, ids);
        for change in &step.instances {
            let row = row_of(instances, &change.instance);
            row["state"] = json!(change.state);
            if change.state == "started" {
                row["system_properties"] = json!({});
            }
        }
        for found in &step.found {
            row_of(instances, &found.place.instance)["system_properties"][&found.place.path[0]] = found.value.clone();
        }
        for id in &step.started {
            let operation = engine.operation(*id).unwrap().clone();
            let short = operation.operation.rsplit('.').next().unwrap().to_owned();
            let attempt = format!("{}:{short}", operation.instance);
            if fail(&attempt) {
                let failure = Failure {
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
            seen.attempts.push(attempt);
        }
        if step.is_empty() {
            if let Some(verdict) = engine.verdict(now) {
                break verdict;
            }
            now = engine.next_wake_ms().expect("something must happen");
        }
        seen.steps.push(step);
    };
    Phase {
        name: name.to_owned(),
        verdict,
        passed_over: engine.passed_over().clone(),
        instances: touched,
        difference: None,
    }
}

/// Runs a program phase by phase; answers its end and the attempts in order.
pub fn run_program(
    call: WorkflowCall,
    nodes: &[Value],
    instances: Vec<Value>,
    fail: impl Fn(&str) -> bool,
) -> (Verdict, Vec<String>) {
    let (verdict, seen) = watch_program(call, nodes, instances, fail);
    (verdict, seen.attempts)
}

/// The same with all that there was to see.
pub fn watch_program(
    call: WorkflowCall,
    nodes: &[Value],
    mut instances: Vec<Value>,
    fail: impl Fn(&str) -> bool,
) -> (Verdict, Seen) {
    let program = Program::find(call).unwrap();
    let (mut ids, mut past, mut seen) = (Ids(0), Vec::new(), Seen::default());
    loop {
        let name = match program.next(&past) {
            Next::End(verdict) => return (verdict, seen),
            Next::Effect(_) => unreachable!("none of these workflows changes the deployment"),
            Next::Graph(name) => name,
        };
        let topology = Topology::new(nodes.to_vec(), instances.clone());
        match program.graph(&past, &topology, &mut ids) {
            Ok(graph) => past.push(run_phase(&name, graph, &mut instances, &mut ids, &fail, &mut seen)),
            Err(error) => return (Verdict::Failed(error.to_string()), seen),
        }
    }
}

/// Nodes of one instance each with these operations, and the relationships between them.
pub fn rows(nodes: &[(&str, &[&str])], related: &[(&str, &str)]) -> (Vec<Value>, Vec<Value>) {
    let script = json!({"plugin": "script", "operation": "script_runner.tasks.run", "executor": "central_deployment_agent", "inputs": {}});
    let links = |name: &str| -> Vec<&str> {
        let own = related.iter().filter(|(source, _)| *source == name);
        own.map(|(_, target)| *target).collect()
    };
    let declared = |name: &str| -> Value {
        let link = |target: &str| {
            json!({"type": "r", "target_id": target, "type_hierarchy": ["cloudify.relationships.contained_in"],
                   "source_operations": {"cloudify.interfaces.relationship_lifecycle.establish": script,
                                         "cloudify.interfaces.relationship_lifecycle.unlink": script}, "target_operations": {}})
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
    let made = nodes.iter().map(|(name, names)| {
        json!({"id": name, "type_hierarchy": ["t"], "operations": operations(names), "relationships": declared(name)})
    });
    let instances = nodes.iter().map(|(name, _)| {
        json!({"id": format!("{name}_1"), "node_id": name, "state": "started", "relationships": own(name), "system_properties": {}})
    });
    (made.collect(), instances.collect())
}
