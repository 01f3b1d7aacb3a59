//! Lifecycles that fail and are run again, and installations that go on after a user has resumed them.

use conclave_types::OperationState;
use conclave_workflow::{
    Engine, Failure, FailureKind, Graph, Program, Settings, Task, TaskKind, Topology, Verdict, WorkflowCall,
};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::support::{Ids, row_of, rows, settings};

/// A deployment with the stored graph of a workflow.
struct Record {
    nodes: Vec<Value>,
    instances: Vec<Value>,
    tasks: Vec<Task>,
    ids: Ids,
    /// Operations in the order in which they ran.
    attempts: Vec<String>,
    notes: Vec<String>,
}

impl Record {
    fn new(function: &str, state: &str, (nodes, mut instances): (Vec<Value>, Vec<Value>)) -> Self {
        instances
            .iter_mut()
            .for_each(|instance| instance["state"] = json!(state));
        let call = WorkflowCall {
            name: function.to_owned(),
            plugin: "default_workflows".to_owned(),
            function: format!("cloudify.plugins.workflows.{function}"),
            parameters: json!({}),
        };
        let mut ids = Ids(0);
        let topology = Topology::new(nodes.clone(), instances.clone());
        let graph = Program::find(call).unwrap().graph(&[], &topology, &mut ids).unwrap();
        Self {
            nodes,
            instances,
            tasks: graph.tasks,
            ids,
            attempts: Vec::new(),
            notes: Vec::new(),
        }
    }

    fn engine(&mut self, lifecycle_retries: i64) -> Engine {
        let settings = Settings {
            lifecycle_retries,
            ..settings()
        };
        let mut engine = Engine::new(
            Graph {
                tasks: self.tasks.clone(),
            },
            settings,
        );
        if engine.needs_topology() {
            engine.set_topology(Topology::new(self.nodes.clone(), self.instances.clone()), &mut self.ids);
        }
        engine
    }

    /// Runs it to its end. `fails` is asked with the operation and how often it has run before. The manager dies after each of these steps.
    fn run(&mut self, lifecycle_retries: i64, fails: impl Fn(&str, usize) -> bool, deaths: &[usize]) -> Verdict {
        let mut engine = self.engine(lifecycle_retries);
        let (mut now, mut count) = (0, 0);
        loop {
            let step = engine.advance(now, &mut self.ids);
            if step.is_empty() {
                if let Some(verdict) = engine.verdict(now) {
                    return verdict;
                }
                now = engine.next_wake_ms().expect("something must happen");
                continue;
            }
            self.tasks.extend(step.retries);
            for change in step.changes {
                let task = self.tasks.iter_mut().find(|task| task.id == change.task).unwrap();
                task.state = change.state;
                task.failure = change
                    .error
                    .map(|error| error["message"].as_str().unwrap_or("E: no").to_owned());
            }
            for change in step.instances {
                row_of(&mut self.instances, &change.instance)["state"] = json!(change.state);
            }
            self.notes.extend(step.notes.into_iter().map(|note| note.message));
            count += 1;
            if deaths.contains(&count) {
                engine = self.engine(lifecycle_retries);
                continue;
            }
            for id in step.started {
                let call = engine.operation(id).unwrap().clone();
                let name = format!("{}:{}", call.instance, call.operation.rsplit('.').next().unwrap());
                let before = self.attempts.iter().filter(|attempt| **attempt == name).count();
                self.attempts.push(name.clone());
                if fails(&name, before) {
                    let failure = Failure {
                        kind: FailureKind::NonRecoverable,
                        retry_after: None,
                        text: "E: no".into(),
                        error: json!({"message": "no"}),
                        causes: json!([]),
                    };
                    engine.failed(id, failure);
                } else {
                    engine.succeeded(id, Value::Null);
                }
            }
        }
    }

    /// As the record does it: what has failed gets all of its attempts back.
    fn resume(&mut self) {
        for task in self
            .tasks
            .iter_mut()
            .filter(|task| task.state == OperationState::Failed)
        {
            (task.state, task.failure) = (OperationState::Pending, None);
            if let TaskKind::Operation(call) = &mut task.kind {
                (call.retry_number, call.is_reset) = (0, true);
            }
        }
    }
}

const ALL: [&str; 4] = ["create", "start", "stop", "delete"];

fn garden() -> (Vec<Value>, Vec<Value>) {
    rows(&[("bed", &ALL), ("plant", &ALL)], &[("plant", "bed")])
}

#[test]
fn an_instance_that_cannot_be_installed_goes_and_comes_again() {
    let mut record = Record::new("install", "uninitialized", garden());
    let once = |name: &str, before: usize| name == "bed_1:start" && before == 0;
    assert_eq!(record.run(1, once, &[]), Verdict::Succeeded);
    let ran = [
        "bed_1:create",
        "bed_1:start",
        "bed_1:stop",
        "bed_1:delete",
        "bed_1:create",
        "bed_1:start",
        "plant_1:create",
        "plant_1:start",
        "plant_1:establish",
    ];
    assert_eq!(record.attempts, ran);
    assert!(
        record
            .notes
            .contains(&"Node lifecycle failed. Attempting to re-run node lifecycle".to_owned())
    );

    let mut record = Record::new("install", "uninitialized", garden());
    let always = |name: &str, _: usize| name == "bed_1:start";
    let Verdict::Failed(why) = record.run(2, always, &[]) else {
        panic!("it must fail")
    };
    assert!(why.contains("bed_1:cloudify.interfaces.lifecycle.start"), "{why}");
    assert_eq!(record.attempts.iter().filter(|name| *name == "bed_1:start").count(), 3);
    assert!(!record.attempts.iter().any(|name| name.starts_with("plant")));
}

#[test]
fn an_instance_that_cannot_be_removed_is_removed_again_from_where_it_is() {
    let mut record = Record::new("uninstall", "started", garden());
    let once = |name: &str, before: usize| name == "plant_1:delete" && before == 0;
    assert_eq!(record.run(1, once, &[]), Verdict::Succeeded);
    let ran = [
        "plant_1:stop",
        "plant_1:unlink",
        "plant_1:delete",
        "plant_1:unlink",
        "plant_1:delete",
        "bed_1:stop",
        "bed_1:delete",
    ];
    assert_eq!(record.attempts, ran);
}

#[test]
fn a_resumed_installation_first_takes_back_what_it_had_half_done() {
    for (failing, taken_back) in [("create", "delete"), ("start", "stop")] {
        let mut record = Record::new("install", "uninitialized", garden());
        let failing = format!("bed_1:{failing}");
        let fails = |name: &str, before: usize| name == failing && before == 0;
        assert!(matches!(record.run(0, fails, &[]), Verdict::Failed(_)));
        record.resume();
        record.attempts.clear();
        // The way back may fail as well, and its manager may die.
        let verdict = record.run(0, |name, _| name == format!("bed_1:{taken_back}"), &[1]);
        assert_eq!(verdict, Verdict::Succeeded);
        assert_eq!(record.attempts[..2], [format!("bed_1:{taken_back}"), failing.clone()]);
        let said = record
            .notes
            .iter()
            .filter(|note| *note == "Rolling back prior to resuming install");
        assert_eq!(said.count(), 1);
        assert!(
            record
                .notes
                .contains(&"Finished rolling back, now resuming install".to_owned())
        );
        assert!(record.instances.iter().all(|instance| instance["state"] == "started"));
    }
    let mut record = Record::new("install", "uninitialized", rows(&[("bed", &["create"])], &[]));
    assert!(matches!(
        record.run(0, |_, before| before == 0, &[]),
        Verdict::Failed(_)
    ));
    record.resume();
    assert_eq!(record.run(0, |_, _| false, &[]), Verdict::Succeeded);
    assert_eq!(
        record.attempts, ["bed_1:create"; 2],
        "there is nothing that could take it back"
    );
}

proptest! {
    /// However often lifecycles fail and managers die, the end is the same, and all is there when it is good.
    #[test]
    fn deaths_change_nothing(
        failures in prop::collection::vec(0usize..3, 8), retries in 0i64..4, deaths in prop::collection::vec(1usize..40, 0..6),
    ) {
        let place = |name: &str| {
            let operation = ALL.iter().position(|operation| name.ends_with(operation));
            operation.map(|at| at + if name.starts_with("bed") { 0 } else { 4 })
        };
        // What takes away always succeeds: its failures would use up runs as well.
        let is_wanted = |name: &str| name.ends_with("create") || name.ends_with("start");
        let fails = |name: &str, before: usize| is_wanted(name) && place(name).is_some_and(|at| before < failures[at]);
        let run = |deaths: &[usize]| {
            let mut record = Record::new("install", "uninitialized", garden());
            (record.run(retries, fails, deaths), record)
        };
        let ((calm, before), (verdict, after)) = (run(&[]), run(&deaths));
        prop_assert_eq!(&calm, &verdict);
        prop_assert_eq!(&before.instances, &after.instances);
        prop_assert_eq!(&before.attempts, &after.attempts, "an operation that died with its manager had no end");
        if verdict == Verdict::Succeeded {
            prop_assert!(after.instances.iter().all(|instance| instance["state"] == "started"));
        }
    }
}
