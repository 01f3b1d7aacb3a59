//! The differences that an update makes to the inputs and to the plan.

use std::collections::BTreeSet;

use conclave_model::stored::{self, DeclaredOutput, StepAction, UpdateStep};
use conclave_model::{Deployment, DeploymentUpdate};
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Value, json};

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
    inputs: ScriptInputs,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ScriptInputs {
    #[serde(deserialize_with = "stored::if_present")]
    script_path: Option<Value>,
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
            (render_line_diff(&change.name, &lines_of(&change.old), &lines_of(&change.new)))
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
        let action = match (old, new) {
            _ if old == new => continue,
            (Value::Null, _) => StepAction::Add,
            (_, Value::Null) => StepAction::Remove,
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
        let old = (action != StepAction::Add).then(|| value_at(&old_tree, &step.entity_id));
        let new = (action != StepAction::Remove).then(|| value_at(&new_tree, &step.entity_id));
        changes.push(Change {
            action,
            name: keys.join("."),
            old: old.unwrap_or_default(),
            new: new.unwrap_or_default(),
        });
    }
    changes
}

/// Returns the part of a plan that a step refers to.
fn value_at(tree: &Value, path: &[Value]) -> Value {
    let Some(section) = path.first() else {
        return Value::Null;
    };
    let value = path.iter().fold(tree, |parent, key| match key.as_u64() {
        Some(index) => &parent[index as usize],
        None => &parent[key.as_str().unwrap_or_default()],
    });
    if section != "nodes" {
        let output: DeclaredOutput = stored::read(value);
        return output.value.unwrap_or_else(|| value.clone());
    }
    let entity: Entity = stored::read(value);
    match path.get(2).and_then(Value::as_str) {
        None => entity.type_name,
        Some("relationships") => entity.target_id,
        Some("operations") => entity.inputs.script_path.unwrap_or(entity.operation),
        Some(_) => value.clone(),
    }
}
