//! The parameters of an execution: what is given over what the workflow declares, functions evaluated, in the declared types.

use conclave_blueprint::deployment::{Search, check_value};
use conclave_blueprint::functions::masked;
use conclave_blueprint::schema::{DataTypes, complete, is_primitive};
use conclave_blueprint::{Fault, Map as PlanMap, Value as PlanValue};
use conclave_store::DeploymentRows;
use serde_json::{Map, Value};

use crate::data::Evaluated;
use crate::error::StartError;

/// The plugin of the built-in workflows.
pub(crate) const BUILTIN: &str = "default_workflows";

/// What is declared of a workflow's parameters, by name.
pub(crate) fn declared(workflow: &str, rows: &DeploymentRows) -> Map<String, Value> {
    let declared = rows.deployment["workflows"][workflow]["parameters"].as_object();
    declared.cloned().unwrap_or_default()
}

/// Defaults under what is given, as they are written. Unknown names are refused unless they were allowed.
pub(crate) fn choose(
    workflow: &str,
    declared: &Map<String, Value>,
    mut given: Map<String, Value>,
    allow_custom: bool,
) -> Result<Map<String, Value>, StartError> {
    let unknown: Vec<&str> = given
        .keys()
        .map(String::as_str)
        .filter(|name| !declared.contains_key(*name))
        .collect();
    if !unknown.is_empty() && !allow_custom {
        return Err(StartError::Parameters(format!(
            "Workflow \"{workflow}\" does not have the following parameters declared: {}. Remove these parameters or use the flag \
             for allowing custom parameters",
            unknown.join(", ")
        )));
    }
    let mut chosen = Map::new();
    for (name, schema) in declared {
        let value = given.shift_remove(name).or_else(|| schema.get("default").cloned());
        chosen.extend(value.map(|value| (name.clone(), value)));
    }
    chosen.extend(given);
    Ok(chosen)
}

/// Whether a parameter has a type that the blueprint defines.
pub(crate) fn needs_data_types(declared: &Map<String, Value>) -> bool {
    let mut types = declared.values().filter_map(|schema| schema["type"].as_str());
    types.any(|name| !is_primitive(name))
}

/// Whether a parameter names a node, an instance or something of theirs: there may be many, and most workflows ask for none.
pub(crate) fn needs_nodes(declared: &Map<String, Value>, chosen: &[(String, Chosen)]) -> bool {
    const TYPES: [&str; 4] = ["node_id", "node_type", "operation_name", "node_instance"];
    let is_one = |schema: &Value, key: &str| schema[key].as_str().is_some_and(|name| TYPES.contains(&name));
    let is_empty = |value: &Value| value.is_null() || value.as_array().is_some_and(Vec::is_empty);
    let given = chosen.iter().filter(|(_, chosen)| !is_empty(&chosen.evaluated.value));
    let mut schemas = given.filter_map(|(name, _)| declared.get(name));
    schemas.any(|schema| is_one(schema, "type") || is_one(schema, "item_type"))
}

/// A parameter's value, as it is written and with its functions evaluated.
pub(crate) struct Chosen {
    pub(crate) written: Value,
    pub(crate) evaluated: Evaluated,
}

/// The values that the record keeps: in their types, with nothing missing. Where a secret is in a value, it keeps the functions as they are
/// written, and each operation reads it anew.
pub(crate) fn check(
    workflow: &str,
    rows: &DeploymentRows,
    data_types: &PlanValue,
    mut chosen: Vec<(String, Chosen)>,
) -> Result<Map<String, Value>, StartError> {
    let declared = declared(workflow, rows);
    let is_builtin = rows.deployment["workflows"][workflow]["plugin"] == BUILTIN;
    let types = DataTypes::new(data_types.as_map().unwrap_or(&PlanMap::new()));
    let (mut kept, mut wrong) = (Map::new(), Vec::new());
    let required = |schema: &Value| schema.get("required") != Some(&Value::Bool(false));
    let missing =
        |(name, schema): &(&String, &Value)| required(schema) && !chosen.iter().any(|(known, _)| known == *name);
    let missing: Vec<&str> = declared.iter().filter(missing).map(|(name, _)| name.as_str()).collect();
    if !missing.is_empty() {
        wrong.push(format!(
            "Workflow \"{workflow}\" must be provided with the following parameters to execute: {}",
            missing.join(", ")
        ));
    }
    for (name, Chosen { written, evaluated }) in chosen.drain(..) {
        let Evaluated { value, secrets } = evaluated;
        let value = match declared.get(&name) {
            Some(schema) => match in_type(&name, schema, &value, rows, &types) {
                Ok(value) => value,
                Err(why) => {
                    wrong.push(masked(&why, &secrets));
                    continue;
                }
            },
            None => value,
        };
        if secrets.is_empty() {
            kept.insert(name, value);
        } else if is_builtin && !value.is_object() {
            wrong.push(format!(
                "Parameter {name} contains a secret, which this workflow would expose: secrets are only allowed \
                 inside the inputs of an operation"
            ));
        } else {
            kept.insert(name, written);
        }
    }
    if wrong.is_empty() {
        Ok(kept)
    } else {
        Err(StartError::Parameters(wrong.join("\n")))
    }
}

/// A value in its declared type, which its constraints allow.
fn in_type(
    name: &str,
    schema: &Value,
    value: &Value,
    rows: &DeploymentRows,
    types: &DataTypes,
) -> Result<Value, String> {
    let Some(value) = typed(value, schema) else {
        return Err(format!("Parameter {name} must be of type {}", type_name(schema)));
    };
    if value.is_null() {
        return Ok(value);
    }
    let plan_value = PlanValue::from(&value);
    let constraints = PlanValue::from(schema);
    let search = Deployment(rows);
    check_value(
        name,
        constraints.as_map().unwrap_or(&PlanMap::new()),
        &plan_value,
        Some(&search),
    )
    .map_err(|fault| format!("Parameter {name} does not meet its constraints: {}", fault.message))?;
    match schema["type"].as_str().filter(|type_name| !is_primitive(type_name)) {
        None => Ok(value),
        Some(data_type) => complete(&plan_value, Some(data_type), types, name)
            .map(|value| value.to_json())
            .map_err(|fault| format!("Parameter {name} is not a valid {data_type}: {}", fault.message)),
    }
}

fn type_name(schema: &Value) -> String {
    let of = |key: &str| schema[key].as_str();
    match (of("type").unwrap_or_default(), of("item_type")) {
        (list, Some(item)) => format!("{list} of {item}"),
        (single, None) => single.to_owned(),
    }
}

/// The value in its declared type; none when it has no such form. Clients send everything as texts, too.
fn typed(value: &Value, schema: &Value) -> Option<Value> {
    // A null says that there is none, which is for the workflow to judge where it is allowed at all.
    let may_be_null = schema.get("default") == Some(&Value::Null) || schema["required"] == Value::Bool(false);
    if value.is_null() && may_be_null {
        return Some(Value::Null);
    }
    let item_type = schema["item_type"].as_str();
    let read = |text: &str| conclave_yaml::to_json(text).ok();
    match (schema["type"].as_str(), value) {
        (Some("list"), Value::Array(items)) => items.iter().map(|item| converted(item, item_type)).collect(),
        (Some("list"), Value::String(text)) if text.trim_start().starts_with('[') => {
            typed(&read(text).filter(Value::is_array)?, schema)
        }
        // `-p node_ids=vm` means a list of one.
        (Some("list"), Value::String(_)) => Some(Value::Array(vec![converted(value, item_type)?])),
        (Some("list"), _) => None,
        // What is neither a scalar nor a list is a mapping: a dict, or a type of the blueprint.
        (Some(name), Value::String(text)) if name == "dict" || !is_primitive(name) => {
            read(text).filter(Value::is_object)
        }
        (single, _) => converted(value, single),
    }
}

fn converted(value: &Value, type_name: Option<&str>) -> Option<Value> {
    let fits = |fits: bool| fits.then(|| value.clone());
    match (type_name, value) {
        (Some("integer"), Value::String(text)) => text.trim().parse::<i64>().ok().map(Value::from),
        (Some("integer"), Value::Number(number)) => match number.as_f64() {
            // A client that knows only one kind of number sends 2.0.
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

/// The search for parameters that name something in the deployment.
struct Deployment<'r>(&'r DeploymentRows);

impl Deployment<'_> {
    fn has(&self, type_name: &str, name: &str) -> bool {
        let Self(rows) = self;
        let any_node = |test: &dyn Fn(&Value) -> bool| rows.nodes.iter().any(test);
        match type_name {
            "node_id" => any_node(&|node| node["id"] == name),
            "node_type" => any_node(&|node| {
                let hierarchy = node["type_hierarchy"].as_array();
                node["type"] == name || hierarchy.is_some_and(|types| types.iter().any(|known| known == name))
            }),
            "operation_name" => any_node(&|node| node["operations"].get(name).is_some()),
            "node_instance" => rows.instances.iter().any(|instance| instance["id"] == name),
            "scaling_group" => rows.deployment["scaling_groups"].get(name).is_some(),
            // Blueprints, deployments, secrets and the like are looked for by the workflow that needs them.
            _ => true,
        }
    }
}

impl Search for Deployment<'_> {
    fn has_deployment(&self) -> bool {
        true
    }

    fn has_blueprint(&self) -> bool {
        true
    }

    fn finds(&self, type_name: &str, value: &PlanValue, constraints: &[(&str, &PlanValue)]) -> Result<bool, Fault> {
        let Some(name) = value.as_str() else { return Ok(false) };
        let elsewhere = constraints.iter().any(|(operator, _)| *operator == "deployment_id");
        Ok((elsewhere || self.has(type_name, name)) && fits_by_name(value, constraints))
    }
}

/// Whether a name meets those constraints that ask for nothing but itself.
pub(crate) fn fits_by_name(value: &PlanValue, constraints: &[(&str, &PlanValue)]) -> bool {
    let Some(name) = value.as_str() else { return false };
    let meets = |(operator, argument): &(&str, &PlanValue)| match *operator {
        "valid_values" => argument.as_list().is_some_and(|values| values.contains(value)),
        "name_pattern" => argument.as_map().is_none_or(|patterns| {
            patterns.iter().all(|(pattern, part)| {
                let part = part.as_str().unwrap_or_default();
                match &**pattern {
                    "starts_with" => name.starts_with(part),
                    "ends_with" => name.ends_with(part),
                    "contains" => name.contains(part),
                    _ => name == part,
                }
            })
        }),
        _ => true,
    };
    constraints.iter().all(meets)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn merged(given: Value) -> Result<Value, String> {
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
        let data_types = json!({"garden.Plot": {"properties": {"width": {"type": "integer"}, "sunny": {"type": "boolean", "default": true}}}});
        let rows = DeploymentRows {
            nodes: vec![json!({"id": "bed", "type": "t", "type_hierarchy": ["t"], "operations": {"i.dig": {}}})],
            instances: vec![],
            deployment: json!({"workflows": {"scale": {"parameters": parameters}}}),
        };
        let given = given.as_object().unwrap().clone();
        let declared = declared("scale", &rows);
        let outcome = choose("scale", &declared, given, false).and_then(|chosen| {
            let plain = |(name, value): (String, Value)| {
                let evaluated = Evaluated {
                    value: value.clone(),
                    secrets: Vec::new(),
                };
                (
                    name,
                    Chosen {
                        written: value,
                        evaluated,
                    },
                )
            };
            check(
                "scale",
                &rows,
                &PlanValue::from(&data_types),
                chosen.into_iter().map(plain).collect(),
            )
        });
        match outcome {
            Ok(merged) => Ok(Value::Object(merged)),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn texts_become_the_declared_types() {
        let given = json!({
            "scalable_entity_name": "bed", "delta": "+1", "ratio": "0.5", "ignore_failure": "True", "node_ids": "bed",
            "operation": "i.dig", "tags": "{team: roses}", "plot": "{\"width\": 3}",
        });
        let merged = merged(given).unwrap();
        assert_eq!(
            merged,
            json!({
                "scalable_entity_name": "bed", "delta": 1, "ratio": 0.5, "ignore_failure": true, "node_ids": ["bed"],
                "operation": "i.dig", "size": "s", "tags": {"team": "roses"}, "plot": {"width": 3, "sunny": true},
            })
        );
    }

    #[test]
    fn a_list_may_come_as_a_text() {
        let merged = merged(json!({"scalable_entity_name": "bed", "node_ids": "[bed, bed]"})).unwrap();
        assert_eq!(merged["node_ids"], json!(["bed", "bed"]));
    }

    #[test]
    fn what_does_not_fit_is_named() {
        let refused = |more: Value| {
            let mut given = json!({"scalable_entity_name": "bed"});
            given.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            merged(given).unwrap_err()
        };
        assert_eq!(
            refused(json!({"delta": "one"})),
            "Parameter delta must be of type integer"
        );
        assert_eq!(
            refused(json!({"delta": true})),
            "Parameter delta must be of type integer"
        );
        assert_eq!(
            refused(json!({"delta": 1.5})),
            "Parameter delta must be of type integer"
        );
        assert_eq!(
            refused(json!({"node_ids": 3})),
            "Parameter node_ids must be of type list of node_id"
        );
        assert!(refused(json!({"ignore_failure": "yes"})).contains("ignore_failure must be of type boolean"));
        assert!(refused(json!({"ratio": 2})).contains("Parameter ratio does not meet its constraints"));
        assert!(refused(json!({"size": "xl"})).contains("Parameter size does not meet its constraints"));
        assert!(refused(json!({"node_ids": ["path"]})).contains("'path'"));
        assert!(refused(json!({"operation": "i.fill"})).contains("'i.fill'"));
        assert!(refused(json!({"tags": "roses"})).contains("tags must be of type dict"));
        assert!(refused(json!({"plot": {"height": 3}})).contains("Parameter plot is not a valid garden.Plot"));
        assert!(refused(json!({"colour": 1})).contains("parameters declared: colour"));
        assert!(
            merged(json!({}))
                .unwrap_err()
                .contains("to execute: scalable_entity_name")
        );
    }
}
