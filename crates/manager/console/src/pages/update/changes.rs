//! The differences that an update makes to the inputs and to the plan.

use std::collections::BTreeSet;

use conclave_model::stored::{self, DeclaredOutput, StepAction, UpdateStep};
use conclave_model::{Deployment, DeploymentUpdate};
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::Preview;
use super::line_diff::render_line_diff;
use crate::value_text::Syntax;

/// A changed value. It is null if it does not exist.
struct Change {
    action: StepAction,
    name: String,
    old: Value,
    new: Value,
}

/// The sections of a plan whose values are compared.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Sections {
    nodes: Vec<Value>,
    outputs: Value,
    capabilities: Value,
    description: Value,
    groups: Value,
}

impl Sections {
    /// Returns the tree in which the paths of steps start.
    fn to_tree(&self) -> Value {
        let with_id = |node: &Value| (stored::read::<Entity>(node).id, node.clone());
        let nodes: Value = self.nodes.iter().map(with_id).collect();
        json!({
            "nodes": nodes, "outputs": self.outputs, "capabilities": self.capabilities,
            "description": self.description, "groups": self.groups,
        })
    }
}

/// The fields that represent a whole node, relationship or operation.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Entity {
    id: String,
    #[serde(rename = "type")]
    type_name: Value,
    target_id: Value,
    operation: Value,
    inputs: Map<String, Value>,
}

pub(super) fn render_changes(preview: &Preview, deployment: &Deployment) -> Markup {
    let update = &preview.update;
    let mut changes = input_changes(update);
    changes.extend(plan_changes(preview, deployment));
    // An operation has a step under its short name and another under its full name.
    let aliases: BTreeSet<String> = changes.iter().filter_map(short_operation_name).collect();
    changes.retain(|change| !aliases.contains(&change.name));
    html! { section #changes aria-labelledby="changes-title" {
        div.title {
            h2 #changes-title { "Changes (" (changes.len()) ")" }
            span.dim { (update.old_blueprint_id) " → " (update.new_blueprint_id) }
        }
        @for change in &changes {
            h3 {
                code { (change.name) } " "
                span.dim { @match change.action {
                    StepAction::Add => "added",
                    StepAction::Remove => "removed",
                    StepAction::Modify => "modified",
                } }
            }
            @if change.old != change.new {
                (render_line_diff(&change.name, &lines_of(&change.old), &lines_of(&change.new)))
            }
        }
    } }
}

/// Prints a value with each item of a list or dictionary on its own line.
fn lines_of(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(_) => format!("{}\n", Syntax::Untyped.print(value)),
        _ => {
            // The database and a request order the keys differently.
            let mut sorted = value.clone();
            sorted.sort_all_objects();
            format!("{sorted:#}\n")
        }
    }
}

fn short_operation_name(change: &Change) -> Option<String> {
    let (owner, operation) = change.name.split_once("operations.")?;
    let (_, short_name) = operation.rsplit_once('.')?;
    Some(format!("{owner}operations.{short_name}"))
}

fn input_changes(update: &DeploymentUpdate) -> Vec<Change> {
    let versions = [update.old_inputs.as_object(), update.new_inputs.as_object()];
    let names: BTreeSet<_> = versions
        .into_iter()
        .flatten()
        .flat_map(|inputs| inputs.keys())
        .collect();
    let mut changes = Vec::new();
    for name in names {
        let old = &update.old_inputs[name];
        let new = &update.new_inputs[name];
        let action = match (update.old_inputs.get(name), update.new_inputs.get(name)) {
            _ if old == new => continue,
            (None, _) => StepAction::Add,
            (_, None) => StepAction::Remove,
            _ => StepAction::Modify,
        };
        changes.push(Change {
            action,
            name: format!("inputs.{name}"),
            old: old.clone(),
            new: new.clone(),
        });
    }
    changes
}

fn plan_changes(preview: &Preview, deployment: &Deployment) -> Vec<Change> {
    let current = Sections {
        nodes: preview.nodes.iter().map(|node| json!(node)).collect(),
        outputs: deployment.outputs.clone(),
        capabilities: deployment.capabilities.clone(),
        description: json!(deployment.description),
        groups: deployment.groups.clone(),
    };
    let old_tree = current.to_tree();
    let new_tree = stored::read::<Sections>(&preview.update.deployment_plan).to_tree();
    let key_text = |key: &Value| key.as_str().map_or_else(|| key.to_string(), str::to_owned);
    let mut changes = Vec::new();
    for step in stored::read::<Vec<UpdateStep>>(&preview.update.steps) {
        let action = step.action.unwrap_or(StepAction::Modify);
        let keys: Vec<String> = step.entity_id.iter().map(key_text).collect();
        let path = &step.entity_id;
        let whole = [&old_tree, &new_tree].map(|tree| value_at(tree, path));
        let [old, new] = match (action, whole.map(|value| summary(value, path))) {
            (StepAction::Add, [_, new]) => [Value::Null, new],
            (StepAction::Remove, [old, _]) => [old, Value::Null],
            (StepAction::Modify, [old, new]) if old == new => whole.map(Value::clone),
            (StepAction::Modify, summaries) => summaries,
        };
        let name = keys.join(".");
        changes.push(Change { action, name, old, new });
    }
    changes
}

/// Returns the part of a plan that a step refers to.
fn value_at<'t>(tree: &'t Value, path: &[Value]) -> &'t Value {
    path.iter().fold(tree, |parent, key| match key.as_u64() {
        Some(index) => &parent[index as usize],
        None => &parent[key.as_str().unwrap_or_default()],
    })
}

/// Returns what the blueprint's author has written of the value at this path.
fn summary(value: &Value, path: &[Value]) -> Value {
    let keys = Vec::from_iter(path.iter().map(|key| key.as_str().unwrap_or_default()));
    let entity: Entity = stored::read(value);
    match keys[..] {
        ["nodes", _] => entity.type_name,
        ["nodes", _, "relationships", _] => entity.target_id,
        ["nodes", _, "operations", _]
        | [
            "nodes",
            _,
            "relationships",
            _,
            "source_operations" | "target_operations",
            _,
        ] => {
            let mut inputs = entity.inputs;
            let implementation = inputs.remove("script_path").unwrap_or(entity.operation);
            match inputs.is_empty() {
                true => implementation,
                false => json!({"implementation": implementation, "inputs": inputs}),
            }
        }
        ["nodes", ..] => value.clone(),
        _ => stored::read::<DeclaredOutput>(value)
            .value
            .unwrap_or_else(|| value.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_is_shown_with_its_inputs() {
        let operation = json!({"operation": "run", "inputs": {"script_path": "a.sh", "port": 80}, "executor": "x"});
        let expected = json!({"implementation": "a.sh", "inputs": {"port": 80}});
        for path in [
            json!(["nodes", "web", "operations", "create"]),
            json!(["nodes", "web", "relationships", 0, "source_operations", "establish"]),
        ] {
            assert_eq!(summary(&operation, path.as_array().unwrap()), expected);
        }
    }
}
