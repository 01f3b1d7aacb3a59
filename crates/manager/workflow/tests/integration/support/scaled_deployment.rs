//! A deployment whose nodes have several instances. It runs an update in the way of the executor, and stores each step.

use std::collections::{BTreeMap, BTreeSet};

use conclave_types::OperationState;
use conclave_workflow::{
    Effect, Effects, Engine, Failure, FailureKind, Forecast, Graph, GraphOutcome, Link, NextAction, Phase, Program,
    Step, Task, Topology, UpdateDiff,
};
use serde_json::{Value, json};

use super::{Ids, decode_topology, row_of, rows, settings};

pub const CONTAINED_IN: &str = "cloudify.relationships.contained_in";
pub const CONNECTED_TO: &str = "cloudify.relationships.connected_to";

/// Decides whether an attempt such as `web_1:update` fails. It also gets the earlier attempts.
pub type Fails<'f> = &'f dyn Fn(&str, &[String]) -> bool;

#[derive(Debug, Clone, Default)]
pub struct ScaledDeployment {
    pub nodes: Vec<Value>,
    pub instances: Vec<Value>,
    pub difference: UpdateDiff,
    pub label: Vec<&'static str>,
    pub parameters: Value,
    /// The stored tasks of each phase.
    pub graphs: BTreeMap<String, Vec<Task>>,
    /// The stored errors of the phases that have failed.
    failures: BTreeMap<String, String>,
    last_id: u128,
    /// The phases that the last owner has completed.
    pub completed: Vec<Phase>,
    pub attempts: Vec<String>,
}

fn script() -> Value {
    json!({"plugin": "script", "operation": "script_runner.tasks.run", "max_retries": 0, "retry_interval": 0})
}

impl ScaledDeployment {
    /// Adds a node with the started instances `NAME_1` to `NAME_COUNT`.
    pub fn node(mut self, name: &str, count: usize, operations: &[&str]) -> Self {
        let (mut nodes, instances) = rows(&[(name, operations)], &[]);
        for operation in nodes[0]["operations"].as_object_mut().unwrap().values_mut() {
            *operation = script();
        }
        self.nodes.append(&mut nodes);
        for index in 1..=count {
            let id = format!("{name}_{index}");
            let mut row = instances[0].clone();
            row["id"] = json!(id);
            self.instances.push(row);
            self.difference.started.insert(id);
        }
        self
    }

    fn ids_of(&self, node: &str) -> Vec<String> {
        let own = self.instances.iter().filter(|row| row["node_id"] == node);
        own.map(|row| row["id"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns the relationships between two nodes. Containment and a common group relate instances with the same
    /// index, and anything else relates all to all.
    pub fn links(&self, source: &str, type_name: &str, target: &str) -> BTreeSet<Link> {
        let is_grouped = |node: &str| {
            let mut own = self.instances.iter().filter(|row| row["node_id"] == node);
            own.any(|row| row["scaling_groups"].is_array())
        };
        let targets = self.ids_of(target);
        let is_paired = type_name == CONTAINED_IN || is_grouped(source) && is_grouped(target);
        let mut links = BTreeSet::new();
        for (index, source) in self.ids_of(source).into_iter().enumerate() {
            let own = match is_paired {
                true => std::slice::from_ref(&targets[index % targets.len()]),
                false => &targets,
            };
            links.extend(own.iter().map(|target| Link {
                source: source.clone(),
                target: target.clone(),
                type_name: type_name.to_owned(),
            }));
        }
        links
    }

    /// Adds a relationship. An operation runs on the source, unless its name begins with `target `.
    pub fn relate(mut self, source: &str, type_name: &str, target: &str, operations: &[&str]) -> Self {
        let mut declared = json!({"type": type_name, "target_id": target, "type_hierarchy": [type_name]});
        for operation in operations {
            let (side, name) = operation.split_once(' ').unwrap_or(("source", operation));
            let name = format!("cloudify.interfaces.relationship_lifecycle.{name}");
            declared[format!("{side}_operations")][name] = script();
        }
        let append = |row: &mut Value, item: Value| row["relationships"].as_array_mut().unwrap().push(item);
        append(row_of(&mut self.nodes, source), declared);
        for link in self.links(source, type_name, target) {
            let item = json!({"type": type_name, "target_name": target, "target_id": link.target});
            append(row_of(&mut self.instances, &link.source), item);
        }
        self
    }

    /// Puts the instances with the same index into one instance of a scaling group.
    pub fn group(mut self, members: &[&str]) -> Self {
        for member in members {
            for (index, id) in self.ids_of(member).iter().enumerate() {
                let membership = json!([{"name": "group", "id": format!("group_{index}")}]);
                row_of(&mut self.instances, id)["scaling_groups"] = membership;
            }
        }
        self
    }

    pub fn changing(mut self, nodes: &[&str]) -> Self {
        for node in nodes {
            self.difference.changed.extend(self.ids_of(node));
        }
        self
    }

    pub fn adding(mut self, node: &str) -> Self {
        for id in self.ids_of(node) {
            row_of(&mut self.instances, &id)["state"] = json!("uninitialized");
            self.difference.started.remove(&id);
            self.difference.added.insert(id);
        }
        self
    }

    pub fn with(mut self, parameter: &str) -> Self {
        self.parameters[parameter] = json!(true);
        self
    }

    pub fn topology(&self) -> Topology {
        let mut topology = decode_topology(&self.nodes, &self.instances);
        topology.batch_label = self.label.iter().map(|value| (*value).to_owned()).collect();
        topology
    }

    pub fn program(&self) -> Program {
        Program::update(self.parameters.clone())
    }

    pub fn forecast(&self) -> Forecast {
        let effects = Effects {
            difference: self.difference.clone(),
            ..Effects::default()
        };
        self.program().forecast(&self.topology(), &effects).unwrap()
    }

    /// Runs the update as a new owner, which replays the stored graphs. It stops when it has stored `steps` more steps
    /// that start operations.
    pub fn run(&mut self, fails: Fails<'_>, mut steps: usize) -> Option<GraphOutcome> {
        self.completed.clear();
        loop {
            let phase = match self.program().next(&self.completed) {
                NextAction::End(outcome) => return Some(outcome),
                NextAction::Effect(effect) => self.apply(effect),
                NextAction::Graph(name) => self.run_phase(name, fails, &mut steps)?,
            };
            self.completed.push(phase);
        }
    }

    /// Changes the stored graphs as the resume of an update that has not been rolled back does.
    pub fn resume(&mut self) {
        self.failures.clear();
        let tasks = self.graphs.values_mut().flatten();
        for task in tasks.filter(|task| task.state == OperationState::Failed) {
            task.state = OperationState::Pending;
        }
    }

    fn apply(&mut self, effect: Effect) -> Phase {
        if effect == Effect::RollBackUpdate {
            let added = &self.difference.added;
            self.instances
                .retain(|row| !added.contains(row["id"].as_str().unwrap()));
        }
        Phase {
            difference: Some(self.difference.clone()),
            ..Phase::succeeded(format!("{effect:?}"))
        }
    }

    fn run_phase(&mut self, name: String, fails: Fails<'_>, steps: &mut usize) -> Option<Phase> {
        let mut ids = Ids(self.last_id);
        if !self.graphs.contains_key(&name) {
            let planned = self.program().graph(&self.completed, &self.topology(), &mut ids);
            let graph = planned.unwrap_or_else(|error| {
                self.failures.insert(name.clone(), error.to_string());
                Graph::default()
            });
            self.graphs.insert(name.clone(), graph.tasks);
        }
        let graph = Graph {
            tasks: self.graphs[&name].clone(),
        };
        let instances = graph.instances();
        let mut engine = Engine::new(graph, settings());
        let outcome = loop {
            if let Some(reason) = self.failures.get(&name) {
                break GraphOutcome::Failed(reason.clone());
            }
            let step = engine.advance(0, &mut ids);
            self.last_id = ids.0;
            self.record(&name, &step);
            if !step.started.is_empty() {
                *steps = steps.checked_sub(1)?;
                self.run_operations(&mut engine, &step, fails);
            } else if let Some(outcome) = engine.outcome(0) {
                break outcome;
            }
        };
        if let GraphOutcome::Failed(reason) = &outcome {
            self.failures.insert(name.clone(), reason.clone());
        }
        Some(Phase {
            outcome,
            instances,
            ignored_failures: engine.ignored_failures().clone(),
            ignored_causes: engine.ignored_causes().clone(),
            unfinished: engine.unfinished_instances(),
            unstarted: engine.unstarted_instances(),
            ..Phase::succeeded(name)
        })
    }

    fn record(&mut self, graph: &str, step: &Step) {
        let tasks = self.graphs.get_mut(graph).unwrap();
        tasks.extend(step.retries.iter().cloned());
        let mut tasks = BTreeMap::from_iter(tasks.iter_mut().map(|task| (task.id, task)));
        for change in &step.changes {
            tasks.get_mut(&change.task).unwrap().state = change.state;
        }
        for check in &step.check_results {
            let properties = &mut row_of(&mut self.instances, &check.location.instance)["system_properties"];
            let stored = check
                .location
                .path
                .iter()
                .fold(properties, |value, key| &mut value[key]);
            *stored = check.value.clone();
        }
        for change in &step.instances {
            let row = row_of(&mut self.instances, &change.instance);
            row["state"] = json!(change.state);
            if change.state == "started" {
                row["system_properties"] = json!({});
            }
        }
    }

    /// Runs the operations of a step. Every drift check finds a drift.
    fn run_operations(&mut self, engine: &mut Engine, step: &Step, fails: Fails<'_>) {
        for id in &step.started {
            let call = engine.operation(*id).unwrap();
            let attempt = format!("{}:{}", call.instance, call.operation.rsplit('.').next().unwrap());
            if fails(&attempt, &self.attempts) {
                let failure = Failure {
                    is_outcome_unknown: false,
                    kind: FailureKind::Recoverable,
                    retry_after: None,
                    text: "the last line".into(),
                    error: Value::Null,
                    causes: json!([]),
                };
                engine.failed(*id, failure);
            } else {
                engine.succeeded(*id, json!(true));
            }
            self.attempts.push(attempt);
        }
    }
}
