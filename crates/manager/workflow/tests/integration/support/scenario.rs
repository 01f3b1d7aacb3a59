//! Generates a deployment, the results of its operations, and a request for a built-in workflow.

use std::collections::{BTreeMap, BTreeSet};

use conclave_workflow::{Effects, Program, UpdateDiff, WorkflowCall};
use proptest::bool::weighted;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::rows;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// The operations that examine or repair an instance without installing or uninstalling it.
pub const REPAIR_OPERATIONS: [&str; 4] = ["check_status", "check_drift", "heal", "update"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behaviour {
    Succeeds,
    Fails,
    FailsOnce,
    TimesOut,
    CannotRun,
}

/// What an update's new blueprint or inputs do to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edit {
    None,
    Property,
    Input,
    Added,
    Dropped,
}

/// A node with one instance.
#[derive(Debug, Clone)]
pub struct Node {
    pub name: &'static str,
    pub container: Option<&'static str>,
    connected_to: Option<&'static str>,
    pub is_host: bool,
    /// Whether the operations run on the host's agent, if the node has a host.
    pub uses_agent: bool,
    pub operations: BTreeMap<&'static str, Behaviour>,
    pub state: &'static str,
    pub has_drift: bool,
    pub edit: Edit,
}

impl Node {
    pub fn instance(&self) -> String {
        format!("{}_1", self.name)
    }

    pub fn has(&self, operation: &str) -> bool {
        self.operations.contains_key(operation)
    }

    pub fn is_installed(&self) -> bool {
        !["uninitialized", "deleted"].contains(&self.state)
    }
}

#[derive(Debug, Clone)]
pub struct Scenario {
    pub nodes: Vec<Node>,
    /// The values of the label `csys-allow-reinstall`.
    pub label: Vec<&'static str>,
    pub workflow: &'static str,
    pub parameters: Value,
    pub lifecycle_retries: i64,
    /// Whether the user resumes the execution once if it fails.
    pub is_resumed: bool,
}

impl Scenario {
    pub fn node_of(&self, instance: &str) -> &Node {
        self.nodes.iter().find(|node| node.instance() == instance).unwrap()
    }

    pub fn is_on(&self, parameter: &str) -> bool {
        self.parameters[parameter] == true
    }

    /// Returns a node and its containers, from the inside out.
    pub fn with_containers<'s>(&'s self, node: &'s Node) -> impl Iterator<Item = &'s Node> {
        let container_of = |inner: &&Node| self.nodes.iter().find(|outer| Some(outer.name) == inner.container);
        std::iter::successors(Some(node), container_of)
    }

    pub fn with_contents<'s>(&'s self, root: &'s str) -> impl Iterator<Item = &'s Node> {
        let is_inside = move |node: &&Node| self.with_containers(node).any(|outer| outer.name == root);
        self.nodes.iter().filter(is_inside)
    }

    pub fn host_of<'s>(&'s self, node: &'s Node) -> Option<&'s Node> {
        self.with_containers(node).find(|outer| outer.is_host)
    }

    /// Returns the instances that a scaling adds or removes.
    pub fn scaled_instances(&self) -> BTreeSet<String> {
        let entity = self.parameters["scalable_entity_name"].as_str().unwrap_or_default();
        self.with_contents(entity).map(Node::instance).collect()
    }

    pub fn scales_out(&self) -> bool {
        self.parameters["delta"] == 1
    }

    pub fn program(&self) -> Program {
        let function = match self.workflow {
            "update" => return Program::update(self.parameters.clone()),
            "heal" => "auto_heal_reinstall_node_subgraph",
            other => other,
        };
        let call = WorkflowCall {
            name: self.workflow.to_owned(),
            plugin: "default_workflows".to_owned(),
            function: format!("cloudify.plugins.workflows.{function}"),
            parameters: self.parameters.clone(),
        };
        Program::find(call).unwrap()
    }

    pub fn effects(&self) -> Effects {
        let instances = |is_selected: &dyn Fn(&Node) -> bool| -> BTreeSet<String> {
            let selected = self.nodes.iter().filter(|node| is_selected(node));
            selected.map(Node::instance).collect()
        };
        let difference = UpdateDiff {
            added: instances(&|node| node.edit == Edit::Added),
            removed: instances(&|node| node.edit == Edit::Dropped),
            changed: instances(&|node| node.edit == Edit::Property),
            with_changed_inputs: instances(&|node| node.edit == Edit::Input),
            started: instances(&|node| node.state == "started"),
            ..UpdateDiff::default()
        };
        Effects {
            difference,
            modified: self.scaled_instances(),
            ..Effects::default()
        }
    }

    /// Returns the rows of the nodes and of the instances, including those that the workflow adds.
    pub fn rows(&self) -> (Vec<Value>, Vec<Value>) {
        let mut operations = Vec::new();
        let mut related = Vec::new();
        for node in &self.nodes {
            operations.push(Vec::from_iter(node.operations.keys().copied()));
            let targets = node.container.into_iter().chain(node.connected_to);
            related.extend(targets.map(|target| (node.name, target)));
        }
        let declared = Vec::from_iter(NAMES.into_iter().zip(operations.iter().map(Vec::as_slice)));
        let (mut nodes, mut instances) = rows(&declared, &related);
        for (node, (node_row, instance_row)) in self.nodes.iter().zip(nodes.iter_mut().zip(&mut instances)) {
            let host = self.host_of(node);
            instance_row["state"] = json!(node.state);
            instance_row["host_id"] = json!(host.map(Node::instance));
            if node.is_host {
                node_row["type_hierarchy"] = json!(["cloudify.nodes.Compute"]);
            } else if node.uses_agent {
                for operation in node_row["operations"].as_object_mut().unwrap().values_mut() {
                    operation["executor"] = json!("auto");
                }
            }
            for relationship in node_row["relationships"].as_array_mut().unwrap() {
                if relationship["target_id"].as_str() == node.connected_to {
                    relationship["type_hierarchy"] = json!(["cloudify.relationships.connected_to"]);
                }
            }
        }
        (nodes, instances)
    }

    /// Removes the combinations that no blueprint or request can have.
    fn make_consistent(&mut self) {
        let scaled = self.scaled_instances();
        for at in 0..self.nodes.len() {
            let container = self.with_containers(&self.nodes[at]).nth(1);
            let container_edit = container.map(|container| container.edit);
            let scales_out = self.scales_out();
            let node = &mut self.nodes[at];
            node.is_host &= node.container.is_none();
            node.connected_to = node.connected_to.filter(|target| Some(*target) != node.container);
            match container_edit {
                _ if self.workflow != "update" => node.edit = Edit::None,
                Some(inherited @ (Edit::Added | Edit::Dropped)) => node.edit = inherited,
                _ => {}
            }
            if node.edit == Edit::Added || scales_out && scaled.contains(&node.instance()) {
                node.state = "uninitialized";
            }
        }
    }
}

fn behaviours(failure_weight: u32) -> impl Strategy<Value = Behaviour> {
    use Behaviour::{CannotRun, Fails, FailsOnce, Succeeds, TimesOut};
    prop_oneof![
        10 - failure_weight => Just(Succeeds),
        failure_weight => select(vec![Fails, Fails, FailsOnce, FailsOnce, TimesOut, CannotRun]),
    ]
}

/// Each entry has an operation, the probability that a node has it, and how many of ten such operations fail.
fn operations() -> impl Strategy<Value = BTreeMap<&'static str, Behaviour>> {
    let table = [
        ("create", 0.9, 2),
        ("start", 0.5, 3),
        ("stop", 0.3, 2),
        ("delete", 0.8, 3),
        ("check_status", 0.6, 6),
        ("check_drift", 0.4, 2),
        ("heal", 0.3, 5),
        ("update", 0.5, 5),
    ];
    let optional = table.map(|(name, probability, failure_weight)| {
        proptest::option::weighted(probability, (Just(name), behaviours(failure_weight)))
    });
    optional.prop_map(|operations| operations.into_iter().flatten().collect())
}

/// Generates the node at an index. It relates only to earlier nodes, so the topology has no cycle.
fn nodes_at(at: usize) -> impl Strategy<Value = Node> {
    let targets = Vec::from_iter(NAMES[..at].iter().copied().map(Some).chain([None]));
    let prior_states = "uninitialized creating created starting stopped deleting deleted";
    let states = prop_oneof![2 => Just("started"), 1 => select(Vec::from_iter(prior_states.split(' ')))];
    let edits = prop_oneof![
        3 => Just(Edit::None),
        3 => select(vec![Edit::Property, Edit::Input]),
        1 => select(vec![Edit::Added, Edit::Dropped]),
    ];
    let relationships = (select(targets.clone()), select(targets));
    (relationships, any::<[bool; 3]>(), operations(), states, edits).prop_map(
        move |((container, connected_to), [is_host, uses_agent, has_drift], operations, state, edit)| Node {
            name: NAMES[at],
            container,
            connected_to,
            is_host,
            uses_agent,
            operations,
            state,
            has_drift,
            edit,
        },
    )
}

/// Generates parameters. Each has the probability that a request sets it, and its possible values.
fn parameters(table: Vec<(&'static str, f64, Vec<Value>)>) -> impl Strategy<Value = Value> {
    let entries = table.into_iter().map(|(name, probability, values)| {
        (weighted(probability), select(values)).prop_map(move |(is_set, value)| is_set.then_some((name, value)))
    });
    Vec::from_iter(entries).prop_map(|entries| entries.into_iter().flatten().collect())
}

/// Generates a built-in workflow with its parameters. Most requests are for the workflows that choose what to delete.
fn requests() -> impl Strategy<Value = (&'static str, Value)> {
    let flag = |name, probability| (name, probability, vec![json!(true), json!(true), json!(false)]);
    let per_node = |value: fn(&str) -> Value| NAMES.map(value).to_vec();
    let instance_lists = per_node(|name| json!([format!("{name}_1")]));
    let operations = ["delete", "stop"].map(|name| json!(format!("cloudify.interfaces.lifecycle.{name}")));
    let selecting = parameters(vec![
        ("node_ids", 0.2, per_node(|name| json!([name]))),
        ("node_instance_ids", 0.2, instance_lists.clone()),
        ("operation", 1.0, operations.to_vec()),
        flag("ignore_failure", 0.6),
        flag("full_rollback", 0.5),
        flag("run_by_dependency_order", 0.5),
    ])
    .boxed();
    let heal = parameters(vec![
        ("node_instance_id", 0.5, per_node(|name| json!(format!("{name}_1")))),
        flag("allow_reinstall", 0.3),
        flag("force_reinstall", 0.2),
        flag("check_status", 0.3),
        flag("ignore_failure", 0.3),
    ]);
    let update = parameters(vec![
        ("reinstall_list", 0.3, instance_lists),
        flag("allow_reinstall", 0.2),
        flag("force_reinstall", 0.15),
        flag("reinstall_on_failure", 0.5),
        flag("ignore_failure", 0.3),
        flag("install_first", 0.3),
        flag("skip_reinstall", 0.1),
        flag("skip_install", 0.1),
        flag("skip_uninstall", 0.1),
        flag("skip_drift_check", 0.2),
        flag("skip_heal", 0.2),
    ]);
    let scale = parameters(vec![
        ("scalable_entity_name", 1.0, per_node(|name| json!(name))),
        ("delta", 1.0, vec![json!(1), json!(-1)]),
        flag("ignore_failure", 0.3),
        flag("rollback_if_failed", 0.3),
    ]);
    let lifecycles = vec!["install", "install", "uninstall", "reinstall", "reinstall", "rollback"];
    let others =
        "execute_operation start stop restart pull check_status check_drift validate_agents install_new_agents";
    prop_oneof![
        6 => (Just("heal"), heal),
        7 => (Just("update"), update),
        1 => (Just("scale"), scale),
        4 => (select(lifecycles), selecting.clone()),
        2 => (select(Vec::from_iter(others.split(' '))), selecting),
    ]
}

pub fn scenarios() -> impl Strategy<Value = Scenario> {
    let nodes = Vec::from_iter((0..NAMES.len()).map(nodes_at));
    let labels = prop_oneof![
        6 => Just(Vec::new()),
        3 => proptest::sample::subsequence(NAMES.to_vec(), 1..=3),
        1 => Just(vec!["all"]),
    ];
    let circumstances = (0..=2i64, any::<bool>(), weighted(0.4));
    (nodes, labels, requests(), circumstances).prop_map(|(mut nodes, label, request, circumstances)| {
        let (workflow, parameters) = request;
        let (lifecycle_retries, is_resumed, is_sound) = circumstances;
        // Independent choices would rarely give a deployment that is installed and whose lifecycle works.
        for node in nodes.iter_mut().filter(|_| is_sound) {
            node.state = "started";
            for (name, behaviour) in &mut node.operations {
                if !REPAIR_OPERATIONS.contains(name) {
                    *behaviour = Behaviour::Succeeds;
                }
            }
        }
        let mut scenario = Scenario {
            nodes,
            label,
            workflow,
            parameters,
            lifecycle_retries,
            is_resumed,
        };
        scenario.make_consistent();
        scenario
    })
}
