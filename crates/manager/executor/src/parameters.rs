//! Resolves an execution's parameters: merges the supplied values over the declared defaults, converts the evaluated
//! values to their declared types and validates them.

use std::cell::RefCell;

use conclave_blueprint::deployment::{EntitySearch, check_value};
use conclave_blueprint::functions::redact_secrets;
use conclave_blueprint::schema::{DataTypes, complete, is_primitive};
use conclave_blueprint::{BlueprintError, Map as PlanMap, Value as PlanValue};
use conclave_model::Workflow;
use conclave_store::DeploymentRows;
use serde_json::{Map, Value};

use crate::data::Evaluated;
use crate::error::StartError;
use crate::references::{DefinedNames, InputReference};

/// The plugin of the built-in workflows.
pub(crate) const BUILTIN: &str = "default_workflows";

/// The types of the parameters that the built-in workflows declare without one. A value of another type would be
/// ignored.
const IMPLIED_TYPES: [(&str, &[&str]); 4] = [
    (
        "boolean",
        &[
            "allow_kwargs_override",
            "rollback_if_failed",
            "run_by_dependency_order",
            "scale_compute",
        ],
    ),
    (
        "dict",
        &["operation_kwargs", "operation_parms", "start_parms", "stop_parms"],
    ),
    ("integer", &["install_agent_timeout"]),
    ("list", &["install_methods"]),
];

/// Returns the schemas of a workflow's declared parameters, by name.
pub(crate) fn declared(workflow: &Workflow) -> Map<String, Value> {
    workflow.parameters.as_object().cloned().unwrap_or_default()
}

/// Converts the value of a built-in workflow's parameter to its implied type, if it has one.
fn to_implied_type(name: &str, value: Value) -> Result<Value, String> {
    match IMPLIED_TYPES.iter().find(|(_, names)| names.contains(&name)) {
        Some((implied, _)) if !value.is_null() => to_declared_type(&value, &serde_json::json!({"type": implied}))
            .ok_or_else(|| format!("Parameter {name} must be of type {implied}")),
        _ => Ok(value),
    }
}

/// Merges the supplied parameters over the defaults without evaluating them. Unknown names are rejected unless
/// `allow_custom` is set.
pub(crate) fn merge_with_defaults(
    workflow: &str,
    declared: &Map<String, Value>,
    mut supplied: Map<String, Value>,
    allow_custom: bool,
) -> Result<Map<String, Value>, StartError> {
    let unknown: Vec<&str> = supplied
        .keys()
        .map(String::as_str)
        .filter(|name| !declared.contains_key(*name))
        .collect();
    if !unknown.is_empty() && !allow_custom {
        return Err(StartError::Parameters(format!(
            "Workflow \"{workflow}\" does not have the following parameters declared: {}. Remove these parameters \
             or use the flag for allowing custom parameters",
            unknown.join(", ")
        )));
    }
    let mut resolved = Map::new();
    for (name, schema) in declared {
        let value = supplied.shift_remove(name).or_else(|| schema.get("default").cloned());
        resolved.extend(value.map(|value| (name.clone(), value)));
    }
    resolved.extend(supplied);
    Ok(resolved)
}

/// Returns whether any parameter has a data type that the blueprint defines.
pub(crate) fn needs_data_types(declared: &Map<String, Value>) -> bool {
    let mut types = declared.values().filter_map(|schema| schema["type"].as_str());
    types.any(|name| !is_primitive(name))
}

/// Returns whether any parameter names a node, node type, operation or instance. A deployment may have many nodes, and
/// most workflows do not need them loaded.
pub(crate) fn needs_nodes(declared: &Map<String, Value>, resolved: &[(String, ResolvedParameter)]) -> bool {
    const TYPES: [&str; 4] = ["node_id", "node_type", "operation_name", "node_instance"];
    let is_node_reference = |schema: &Value, key: &str| schema[key].as_str().is_some_and(|name| TYPES.contains(&name));
    let is_empty = |value: &Value| value.is_null() || value.as_array().is_some_and(Vec::is_empty);
    let supplied = resolved
        .iter()
        .filter(|(_, resolved)| !is_empty(&resolved.evaluated.value));
    let mut schemas = supplied.filter_map(|(name, _)| declared.get(name));
    schemas.any(|schema| is_node_reference(schema, "type") || is_node_reference(schema, "item_type"))
}

/// A parameter's value, before and after its functions are evaluated.
pub(crate) struct ResolvedParameter {
    pub(crate) raw: Value,
    pub(crate) evaluated: Evaluated,
}

/// Validates the parameters and returns the values to store, complete and in their declared types. A value that
/// contains a secret is stored with its functions unevaluated, and each operation evaluates it again.
pub(crate) fn check(
    definition: &Workflow,
    search: &DeploymentSearch,
    data_types: &PlanValue,
    mut resolved: Vec<(String, ResolvedParameter)>,
) -> Result<Map<String, Value>, StartError> {
    let workflow = definition.name.as_str();
    let declared = declared(definition);
    let is_builtin = definition.plugin.as_deref() == Some(BUILTIN);
    let types = DataTypes::new(data_types.as_map().unwrap_or(&PlanMap::new()));
    let mut stored = Map::new();
    let mut errors = Vec::new();
    let mut first_invalid = None;
    let required = |schema: &Value| schema.get("required") != Some(&Value::Bool(false));
    let missing =
        |(name, schema): &(&String, &Value)| required(schema) && !resolved.iter().any(|(known, _)| known == *name);
    let missing: Vec<&str> = declared.iter().filter(missing).map(|(name, _)| name.as_str()).collect();
    if !missing.is_empty() {
        errors.push(format!(
            "Workflow \"{workflow}\" must be provided with the following parameters to execute: {}",
            missing.join(", ")
        ));
    }
    for (name, ResolvedParameter { raw, evaluated }) in resolved.drain(..) {
        let Evaluated { value, secrets, .. } = evaluated;
        let imply = |value| {
            if is_builtin {
                to_implied_type(&name, value)
            } else {
                Ok(value)
            }
        };
        let value = match declared.get(&name) {
            Some(schema) => match convert_and_validate(&name, schema, &value, search, &types).and_then(imply) {
                Ok(value) => value,
                Err(reason) => {
                    errors.push(redact_secrets(&reason, &secrets));
                    first_invalid.get_or_insert(name);
                    continue;
                }
            },
            None => value,
        };
        if secrets.is_empty() {
            stored.insert(name, value);
        } else if is_builtin && !value.is_object() {
            errors.push(format!(
                "Parameter {name} contains a secret, which this workflow would expose: secrets are only allowed \
                 inside the inputs of an operation"
            ));
            first_invalid.get_or_insert(name);
        } else {
            stored.insert(name, raw);
        }
    }
    if errors.is_empty() {
        return Ok(stored);
    }
    let message = errors.join("\n");
    Err(match first_invalid {
        Some(name) => StartError::InvalidParameter { name, message },
        None => StartError::Parameters(message),
    })
}

/// Converts a value to its declared type and checks its constraints.
fn convert_and_validate(
    name: &str,
    schema: &Value,
    value: &Value,
    search: &DeploymentSearch,
    types: &DataTypes,
) -> Result<Value, String> {
    let Some(value) = to_declared_type(value, schema) else {
        return Err(format!("Parameter {name} must be of type {}", type_name(schema)));
    };
    if value.is_null() {
        return Ok(value);
    }
    let plan_value = PlanValue::from(&value);
    let constraints = PlanValue::from(schema);

    check_value(
        name,
        constraints.as_map().unwrap_or(&PlanMap::new()),
        &plan_value,
        Some(search),
    )
    .map_err(|validation_error| {
        format!(
            "Parameter {name} does not meet its constraints: {}",
            validation_error.message
        )
    })?;
    match schema["type"].as_str().filter(|type_name| !is_primitive(type_name)) {
        None => Ok(value),
        Some(data_type) => complete(&plan_value, Some(data_type), types, name)
            .map(|value| value.to_json())
            .map_err(|validation_error| {
                format!(
                    "Parameter {name} is not a valid {data_type}: {}",
                    validation_error.message
                )
            }),
    }
}

fn type_name(schema: &Value) -> String {
    let of = |key: &str| schema[key].as_str();
    match (of("type").unwrap_or_default(), of("item_type")) {
        (list, Some(item)) => format!("{list} of {item}"),
        (single, None) => single.to_owned(),
    }
}

/// Converts a value to its declared type, or returns `None` if that is impossible. Clients may send any value as a
/// string.
fn to_declared_type(value: &Value, schema: &Value) -> Option<Value> {
    // Null means "no value". Where the schema allows it, the workflow decides how to handle it.
    let may_be_null = schema.get("default") == Some(&Value::Null) || schema["required"] == Value::Bool(false);
    if value.is_null() && may_be_null {
        return Some(Value::Null);
    }
    let item_type = schema["item_type"].as_str();
    let read = |text: &str| conclave_yaml::to_json(text).ok();
    match (schema["type"].as_str(), value) {
        (Some("list"), Value::Array(items)) => items.iter().map(|item| convert_single(item, item_type)).collect(),
        (Some("list"), Value::String(text)) if text.trim_start().starts_with('[') => {
            to_declared_type(&read(text).filter(Value::is_array)?, schema)
        }
        // `-p node_ids=vm` means a list of one.
        (Some("list"), Value::String(_)) => Some(Value::Array(vec![convert_single(value, item_type)?])),
        (Some("list"), _) => None,
        // A type that is neither a scalar nor a list is a mapping: either a dict or a data type of the blueprint.
        (Some(name), Value::String(text)) if name == "dict" || !is_primitive(name) => {
            read(text).filter(Value::is_object)
        }
        (single, _) => convert_single(value, single),
    }
}

fn convert_single(value: &Value, type_name: Option<&str>) -> Option<Value> {
    let fits = |fits: bool| fits.then(|| value.clone());
    match (type_name, value) {
        (Some("integer"), Value::String(text)) => text.trim().parse::<i64>().ok().map(Value::from),
        (Some("integer"), Value::Number(number)) => match number.as_f64() {
            // A client with only one number type sends 2.0 for 2.
            Some(float) if number.is_f64() => {
                (float.fract() == 0.0 && float.abs() < 9e15).then(|| Value::from(float as i64))
            }
            _ => Some(value.clone()),
        },
        (Some("float"), Value::String(text)) => {
            let number = text.trim().parse::<f64>().ok()?;
            serde_json::Number::from_f64(number).map(Value::Number)
        }
        (Some("boolean"), Value::String(text)) => match text.trim().to_ascii_lowercase().as_str() {
            "true" => Some(Value::Bool(true)),
            "false" => Some(Value::Bool(false)),
            _ => None,
        },
        (Some("float"), _) => fits(value.is_number()),
        (Some("integer"), _) => None,
        (Some("boolean"), _) => fits(value.is_boolean()),
        (Some("dict"), _) => fits(value.is_object()),
        (Some("list"), _) => fits(value.is_array()),
        (Some("string" | "textarea" | "regex"), _) => fits(value.is_string()),
        _ => Some(value.clone()),
    }
}

/// Looks up parameter values that name something in the deployment, and collects those that name other resources.
#[derive(Default)]
pub(crate) struct DeploymentSearch {
    pub(crate) deployment: String,
    pub(crate) names: DefinedNames,
    /// The references that the caller must verify.
    pub(crate) external: RefCell<Vec<InputReference>>,
}

impl DeploymentSearch {
    pub(crate) fn add_nodes(&mut self, rows: DeploymentRows) {
        for node in rows.nodes {
            self.names.add_node(&node.id, &node.type_hierarchy, &node.operations);
        }
        for instance in rows.instances {
            self.names.add("node_instance", &instance.id);
        }
    }
}

impl EntitySearch for DeploymentSearch {
    fn has_deployment(&self) -> bool {
        true
    }

    fn has_blueprint(&self) -> bool {
        true
    }

    fn entity_exists(
        &self,
        parameter: &str,
        type_name: &str,
        value: &PlanValue,
        constraints: &[(&str, &PlanValue)],
    ) -> Result<bool, BlueprintError> {
        let mut reference = InputReference::new(parameter, type_name, value, constraints);
        if type_name == "capability_value" {
            let own = self.deployment.as_str().into();
            reference.constraints.entry("deployment_id").or_insert(own);
        }
        if !reference.is_external() {
            return Ok(self.names.contains(&reference));
        }
        self.external.borrow_mut().push(reference);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn merged(supplied: Value) -> Result<Value, String> {
        let parameters = json!({
            "scalable_entity_name": {},
            "delta": {"type": "integer", "default": 1},
            "ratio": {"type": "float", "required": false, "constraints": [{"in_range": [0, 1]}]},
            "ignore_failure": {"type": "boolean", "default": false},
            "node_ids": {"type": "list", "item_type": "node_id", "default": []},
            "operation": {"type": "operation_name", "required": false},
            "size": {"type": "string", "default": "s", "constraints": [{"valid_values": ["s", "m"]}]},
            "tags": {"type": "dict", "default": {}},
            "plot": {"type": "garden.Plot", "required": false},
        });
        let data_types = json!({"garden.Plot": {"properties": {
            "width": {"type": "integer"},
            "sunny": {"type": "boolean", "default": true},
        }}});
        let mut search = DeploymentSearch::default();
        search
            .names
            .add_node(&"bed".into(), &["t".into()], &json!({"i.dig": {}}));
        let workflow = Workflow {
            parameters,
            ..Workflow::default()
        }
        .named("scale".into());
        let supplied = supplied.as_object().unwrap().clone();
        let declared = declared(&workflow);
        let outcome = merge_with_defaults("scale", &declared, supplied, false).and_then(|resolved| {
            let plain = |(name, value): (String, Value)| {
                let evaluated = Evaluated {
                    value: value.clone(),
                    secrets: Vec::new(),
                    is_protected: false,
                };
                (name, ResolvedParameter { raw: value, evaluated })
            };
            check(
                &workflow,
                &search,
                &PlanValue::from(&data_types),
                resolved.into_iter().map(plain).collect(),
            )
        });
        match outcome {
            Ok(merged) => Ok(Value::Object(merged)),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn strings_are_converted_to_the_declared_types() {
        let supplied = json!({
            "scalable_entity_name": "bed", "delta": "+1", "ratio": "0.5", "ignore_failure": "True", "node_ids": "bed",
            "operation": "i.dig", "tags": "{team: roses}", "plot": "{\"width\": 3}",
        });
        let merged = merged(supplied).unwrap();
        assert_eq!(
            merged,
            json!({
                "scalable_entity_name": "bed", "delta": 1, "ratio": 0.5, "ignore_failure": true, "node_ids": ["bed"],
                "operation": "i.dig", "size": "s", "tags": {"team": "roses"}, "plot": {"width": 3, "sunny": true},
            })
        );
    }

    #[test]
    fn list_is_parsed_from_a_string() {
        let merged = merged(json!({"scalable_entity_name": "bed", "node_ids": "[bed, bed]"})).unwrap();
        assert_eq!(merged["node_ids"], json!(["bed", "bed"]));
    }

    #[test]
    fn errors_name_the_invalid_parameter() {
        let rejected = |more: Value| {
            let mut supplied = json!({"scalable_entity_name": "bed"});
            supplied
                .as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            merged(supplied).unwrap_err()
        };
        assert_eq!(
            rejected(json!({"delta": "one"})),
            "Parameter delta must be of type integer"
        );
        assert_eq!(
            rejected(json!({"delta": true})),
            "Parameter delta must be of type integer"
        );
        assert_eq!(
            rejected(json!({"delta": 1.5})),
            "Parameter delta must be of type integer"
        );
        assert_eq!(
            rejected(json!({"node_ids": 3})),
            "Parameter node_ids must be of type list of node_id"
        );
        assert!(rejected(json!({"ignore_failure": "yes"})).contains("ignore_failure must be of type boolean"));
        assert!(rejected(json!({"ratio": 2})).contains("Parameter ratio does not meet its constraints"));
        assert!(rejected(json!({"size": "xl"})).contains("Parameter size does not meet its constraints"));
        assert!(rejected(json!({"node_ids": ["path"]})).contains("'path'"));
        assert!(rejected(json!({"operation": "i.fill"})).contains("'i.fill'"));
        assert!(rejected(json!({"tags": "roses"})).contains("tags must be of type dict"));
        assert!(rejected(json!({"plot": {"height": 3}})).contains("Parameter plot is not a valid garden.Plot"));
        assert!(rejected(json!({"colour": 1})).contains("parameters declared: colour"));
        assert!(
            merged(json!({}))
                .unwrap_err()
                .contains("to execute: scalable_entity_name")
        );
    }
}
