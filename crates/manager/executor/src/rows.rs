//! Converts a deployment plan to database rows.

use conclave_blueprint::deployment::{Dependency, assign_indexes};
use conclave_blueprint::plan::Node;
use conclave_blueprint::topology::{IdSource, Instance};
use conclave_blueprint::{Map, Value as PlanValue};
use conclave_store::{NewDependency, NewInstance, NewNode};
use rand::Rng;
use serde_json::{Value, json};

/// Generates random ID suffixes of six letters and digits.
pub(crate) struct RandomSuffix;

impl IdSource for RandomSuffix {
    fn suffix(&mut self) -> String {
        const LETTERS: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";
        let mut random = rand::rng();
        (0..6)
            .map(|_| char::from(LETTERS[random.random_range(0..LETTERS.len())]))
            .collect()
    }
}

/// Generates random ID suffixes, and replays them after a rewind. A caller that regenerates IDs because a few were
/// taken therefore gets only a few new ones.
#[derive(Default)]
pub struct ReplayableSuffix {
    generated: Vec<String>,
    next: usize,
}

impl ReplayableSuffix {
    /// Restarts from the first suffix.
    pub fn rewind(&mut self) -> &mut Self {
        self.next = 0;
        self
    }
}

impl IdSource for ReplayableSuffix {
    fn suffix(&mut self) -> String {
        if self.next == self.generated.len() {
            self.generated.push(RandomSuffix.suffix());
        }
        self.next += 1;
        self.generated[self.next - 1].clone()
    }
}

/// Returns the rows for new instances. Within each node, the indexes continue after the one in `highest`.
pub fn new_instances(instances: &[Instance], highest: &Map) -> Vec<NewInstance> {
    let list = |value: Result<Value, serde_json::Error>| value.unwrap_or_else(|_| json!([]));
    assign_indexes(instances, highest)
        .map(|(instance, index)| NewInstance {
            id: instance.id.to_string(),
            node_id: instance.node_id.to_string(),
            index: i32::try_from(index).unwrap_or(i32::MAX),
            host_id: instance.host_id.as_deref().map(str::to_owned),
            relationships: list(serde_json::to_value(&instance.relationships)),
            scaling_groups: list(serde_json::to_value(&instance.scaling_groups)),
        })
        .collect()
}

/// Returns one dependency row for each function in the plan and each deployment that it names. If the target is not
/// known yet, the row keeps the function and its context.
pub fn new_dependencies(dependencies: &[Dependency]) -> Vec<NewDependency> {
    let mut found: Vec<NewDependency> = Vec::new();
    for dependency in dependencies {
        let target = dependency.target.as_ref().map(|target| match target {
            PlanValue::String(id) => id.to_string(),
            other => other.to_json().to_string(),
        });
        let function =
            || json!({"function": dependency.target_expression.to_json(), "context": dependency.to_json()["context"]});
        let new = NewDependency {
            creator: dependency.function_identifier.to_string(),
            target_function: target.is_none().then(function),
            target: target.map(Into::into),
            ..NewDependency::default()
        };
        if !found.contains(&new) {
            found.push(new);
        }
    }
    found
}

/// Returns the row for a node.
pub fn new_node(node: &Node) -> NewNode {
    let number = |key: &str, default: i32| {
        let number = node.scalable().get(key).and_then(PlanValue::as_i64);
        number.and_then(|number| i32::try_from(number).ok()).unwrap_or(default)
    };
    let relationships = node.relationships.iter().map(|relationship| {
        json!({
            "type": relationship.type_name,
            "target_id": relationship.target_id,
            "type_hierarchy": relationship.type_hierarchy,
            "properties": relationship.properties,
            "source_operations": relationship.source_operations,
            "target_operations": relationship.target_operations,
        })
    });
    NewNode {
        id: node.name.to_string(),
        type_name: node.type_name.to_string(),
        type_hierarchy: json!(node.type_hierarchy),
        host_id: node.host_id.as_deref().map(str::to_owned),
        properties: json!(node.properties),
        operations: json!(node.operations),
        relationships: relationships.collect(),
        plugins: json!(node.plugins),
        plugins_to_install: json!(node.plugins_to_install),
        instance_counts: [
            number("current_instances", 1),
            number("planned_instances", 1),
            number("default_instances", 1),
            number("min_instances", 0),
            number("max_instances", -1),
        ],
    }
}
