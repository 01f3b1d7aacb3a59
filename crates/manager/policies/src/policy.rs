//! From the groups of a plan to policies.

use std::collections::{BTreeSet, HashMap};

use serde_json::{Map, Value};

use crate::clojure;
use crate::rule::{Properties, Rule};

/// Where the original has its own types and triggers, and what ours are called.
const BUILT_IN: [&str; 3] = ["cloudify/policies/", "cloudify/triggers/", "conclave:"];

/// A policy of a group.
#[derive(Debug, Clone)]
pub struct Policy {
    /// Its group's name.
    pub group: String,
    /// Its own.
    pub name: String,
    /// Whether it fires only for instances that have started.
    pub needs_started: bool,
    /// Seconds between two firings for the same subject.
    pub interval: f64,
    /// What it does, in the order of their names.
    pub triggers: Vec<Trigger>,
    pub(crate) nodes: BTreeSet<String>,
    pub(crate) is_on_group: bool,
    pub(crate) rule: Rule,
}

/// A workflow that a policy starts.
#[derive(Debug, Clone, PartialEq)]
pub struct Trigger {
    /// Its name in the policy.
    pub name: String,
    /// The workflow's.
    pub workflow: String,
    /// Whether it begins beside another execution.
    pub force: bool,
    /// Whether it may be given parameters that it does not declare.
    pub allow_custom_parameters: bool,
    parameters: Value,
}

/// A policy cannot act.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("groups.{group}.policies.{policy}: {why}")]
pub struct PolicyError {
    group: String,
    policy: String,
    why: String,
}

/// Puts a value in the place of each call of `function`.
fn replaced(value: &Value, function: &str, by: &impl Fn(&Value) -> Option<Value>) -> Value {
    match value {
        Value::Object(fields) => {
            let called = fields.get(function).filter(|_| fields.len() == 1).and_then(by);
            called.unwrap_or_else(|| {
                fields
                    .iter()
                    .map(|(name, value)| (name.clone(), replaced(value, function, by)))
                    .collect()
            })
        }
        Value::Array(items) => items.iter().map(|item| replaced(item, function, by)).collect(),
        other => other.clone(),
    }
}

impl Trigger {
    /// The workflow's parameters for an event: `{get_property: [SELF, field]}` is its field.
    #[must_use]
    pub fn parameters(&self, event: &Value) -> Map<String, Value> {
        let field = |path: &Value| Some(event[path[1].as_str().filter(|_| path[0] == "SELF")?].clone());
        replaced(&self.parameters, "get_property", &field)
            .as_object()
            .cloned()
            .unwrap_or_default()
    }
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn source<'p>(types: &'p Value, user: &Value) -> &'p str {
    types[user["type"].as_str().unwrap_or_default()]["source"]
        .as_str()
        .unwrap_or_default()
}

fn built_in(source: &str) -> Option<&str> {
    BUILT_IN
        .iter()
        .find_map(|place| source.rsplit_once(place))
        .map(|(_, name)| name.trim_end_matches(".clj"))
}

/// The files of a blueprint that [`read`] needs.
#[must_use]
pub fn sources(plan: &Value) -> BTreeSet<&str> {
    let policies = entries(&plan["groups"]).flat_map(|(_, group)| entries(&group["policies"]));
    policies
        .map(|(_, policy)| source(&plan["policy_types"], policy))
        .filter(|source| built_in(source).is_none())
        .collect()
}

/// The policies of a plan's `groups`, `policy_types` and `policy_triggers`. Without `inputs`, those that need some are left out.
#[must_use]
pub fn read(plan: &Value, inputs: Option<&Value>, files: &HashMap<&str, String>) -> Vec<Result<Policy, PolicyError>> {
    let mut policies = Vec::new();
    for (group, declared) in entries(&plan["groups"]) {
        for (name, given) in entries(&declared["policies"]) {
            let input = |name: &Value| Some(inputs.unwrap_or(&Value::Null)[name.as_str()?].clone());
            let properties = replaced(&given["properties"], "get_input", &input);
            if inputs.is_some() || properties == given["properties"] {
                let failed = |why| PolicyError {
                    group: group.clone(),
                    policy: name.clone(),
                    why,
                };
                policies.push(policy(plan, group, name, Properties(&properties), files).map_err(failed));
            }
        }
    }
    policies
}

fn policy(
    plan: &Value,
    group: &str,
    name: &str,
    properties: Properties<'_>,
    files: &HashMap<&str, String>,
) -> Result<Policy, String> {
    let given = &plan["groups"][group]["policies"][name];
    let source = source(&plan["policy_types"], given);
    let rule = match (built_in(source), files.get(source)) {
        (Some(name), _) => Rule::built_in(name, properties)?,
        (None, Some(text)) => {
            clojure::translate(text, properties).map_err(|why| format!("{source}: {why}. {}", Rule::ADVICE))?
        }
        (None, None) => {
            return Err(format!(
                "the source of its type, {source}, is not a text file in the blueprint. {}",
                Rule::ADVICE
            ));
        }
    };
    let interval = match &rule {
        Rule::Average(_) => properties.number("cooldown_time", Some(60.0))?,
        Rule::Stream(_) => properties.number("interval_between_workflows", Some(0.0))?,
        _ => properties.number("interval_between_workflows", Some(300.0))?,
    };
    // Groups may hold groups.
    let (mut nodes, mut left) = (BTreeSet::new(), vec![group]);
    while let Some(next) = left.pop() {
        let members = plan["groups"][next]["members"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        left.extend(members.filter(|member| nodes.insert((*member).to_owned())));
    }
    let mut triggers = entries(&given["triggers"])
        .map(|(name, given)| trigger(plan, name, given))
        .collect::<Result<Vec<_>, _>>()?;
    triggers.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(Policy {
        group: group.to_owned(),
        name: name.to_owned(),
        needs_started: properties.flag("is_node_started_before_workflow", true)?,
        interval,
        triggers,
        nodes,
        is_on_group: properties.flag("policy_operates_on_group", false)? || matches!(rule, Rule::Average(_)),
        rule,
    })
}

fn trigger(plan: &Value, name: &str, given: &Value) -> Result<Trigger, String> {
    let (source, parameters) = (
        source(&plan["policy_triggers"], given),
        Properties(&given["parameters"]),
    );
    if built_in(source) != Some("execute_workflow") {
        return Err(format!(
            "trigger {name}: {source} is not supported. Set its type's source to conclave:execute_workflow, and do \
             its work in a workflow or with execute_operation"
        ));
    }
    Ok(Trigger {
        name: name.to_owned(),
        workflow: parameters.0["workflow"]
            .as_str()
            .ok_or_else(|| format!("trigger {name}: workflow: a name is expected"))?
            .to_owned(),
        force: parameters.flag("force", false)?,
        allow_custom_parameters: parameters.flag("allow_custom_parameters", false)?,
        parameters: parameters.0["workflow_parameters"].clone(),
    })
}
