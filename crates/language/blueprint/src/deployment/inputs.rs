//! Resolves and validates the input values of a deployment (docs/reference/language.md#inputs).

use super::DeploymentRequest;
use super::constraints::{EntitySearch, check_value};
use crate::functions::python_literal;
use crate::schema::{DataTypes, complete, matches_primitive_type};
use crate::{BlueprintError, ErrorClass, Map, MemoryBudget, Plan, Text, Value};

/// The error code for an input that violates its type.
const VIOLATES_TYPE: i32 = 214;

/// Returns a value for every declared input. It uses the provided value, then the default, then the defaults of the
/// data type, and finally null if the input is optional. An optional input that is null is blank: neither its type nor
/// its constraints apply.
///
/// # Errors
/// If inputs are missing, undeclared or of the wrong type, or violate their constraints.
pub(super) fn resolve_inputs(
    plan: &Plan,
    request: &DeploymentRequest,
    search: Option<&dyn EntitySearch>,
) -> Result<Map, BlueprintError> {
    let types = DataTypes::new(&plan.data_types);
    let mut values = request.inputs.clone();
    let mut missing: Vec<&Text> = Vec::new();
    // Each input gets its own copy of the defaults of its data type.
    let budget = MemoryBudget::for_plan("the inputs");
    let empty = Map::new();
    for (name, schema) in plan.inputs.iter() {
        let schema = schema.as_map().unwrap_or(&empty);
        let type_name = schema.get("type").and_then(Value::as_str);
        let path = format!("inputs.{name}");
        let provided = values
            .get(name)
            .or_else(|| schema.get("default").filter(|default| !default.is_null()));
        let value = match provided {
            Some(Value::Null) if is_optional(schema) => continue,
            Some(value) => value.clone(),
            None => {
                let by_type = complete(&Value::from(Map::new()), type_name, &types, &path).ok();
                match by_type.filter(Value::is_truthy) {
                    Some(value) => value,
                    None if !is_optional(schema) => {
                        missing.push(name);
                        continue;
                    }
                    None => {
                        values.insert(name.clone(), Value::Null);
                        continue;
                    }
                }
            }
        };
        let value = if request.auto_correct {
            coerce(value, type_name)
        } else {
            value
        };
        check_value(name, schema, &value, search)?;
        let value = complete(&value, type_name, &types, &path).map_err(|error| match error.class {
            ErrorClass::Logic => {
                BlueprintError::with_code(ErrorClass::Parsing, VIOLATES_TYPE, error.message, error.path)
            }
            _ => error,
        })?;
        budget.charge_value(&value)?;
        values.insert(name.clone(), value);
    }
    reject_missing_and_unknown(plan, &missing, &values)?;
    Ok(values)
}

fn is_optional(schema: &Map) -> bool {
    schema.get("required").is_some_and(|required| !required.is_truthy())
}

/// Returns whether an input with this schema may have the value null.
pub fn accepts_null(schema: &Map) -> bool {
    if is_optional(schema) {
        return true;
    }
    let type_name = schema.get("type").and_then(Value::as_str);
    let matches_type = type_name.is_none_or(|type_name| matches_primitive_type(type_name, &Value::Null));
    matches_type && check_value("", schema, &Value::Null, None).is_ok()
}

/// Returns the given inputs that a deployment keeps in an update to `plan`. It loses the inputs that `plan` does not
/// declare. A blank input that `plan` no longer allows to be blank counts as not given, so it gets its default.
pub fn kept_inputs(plan: &Plan, given: &Map) -> Map {
    let mut kept = Map::new();
    for (name, value) in given.iter() {
        let Some(schema) = plan.inputs.get(name) else { continue };
        if !value.is_null() || schema.as_map().is_none_or(accepts_null) {
            kept.insert(name.clone(), value.clone());
        }
    }
    kept
}

fn reject_missing_and_unknown(plan: &Plan, missing: &[&Text], values: &Map) -> Result<(), BlueprintError> {
    let format_names = |names: &mut dyn Iterator<Item = &Text>| python_literal(&names.map(Value::from).collect());
    let expected = || format_names(&mut plan.inputs.keys());
    if !missing.is_empty() {
        let message = format!(
            "Required inputs {} were not specified - expected inputs: {}",
            format_names(&mut missing.iter().copied()),
            expected()
        );
        return Err(BlueprintError::new(ErrorClass::MissingRequiredInput, message, "inputs"));
    }
    let unknown: Vec<&Text> = values.keys().filter(|name| !plan.inputs.contains_key(*name)).collect();
    if !unknown.is_empty() {
        let message = format!(
            "Unknown inputs {} specified - expected inputs: {}",
            format_names(&mut unknown.into_iter()),
            expected()
        );
        return Err(BlueprintError::new(ErrorClass::UnknownInput, message, "inputs"));
    }
    Ok(())
}

/// Converts a string to a number or boolean if the type requires one and the string can be parsed. Otherwise returns
/// the value unchanged.
pub(super) fn coerce(value: Value, type_name: Option<&str>) -> Value {
    let Value::String(text) = &value else { return value };
    let coerced = match type_name {
        Some("integer") => parse_integer(text),
        Some("float") => parse_float(text).map(Value::Float),
        Some("boolean") => match &**text {
            "true" => Some(Value::Bool(true)),
            "false" => Some(Value::Bool(false)),
            _ => None,
        },
        _ => None,
    };
    coerced.unwrap_or(value)
}

/// Parses an integer with an optional sign, surrounding whitespace, and single underscores between digits.
fn parse_integer(text: &str) -> Option<Value> {
    let digits = strip_underscores(text.trim())?;
    let (sign, digits) = match digits.strip_prefix('-') {
        Some(rest) => ("-", rest.to_owned()),
        None => ("", digits.strip_prefix('+').unwrap_or(&digits).to_owned()),
    };
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let digits = digits.trim_start_matches('0');
    let text = if digits.is_empty() {
        "0".to_owned()
    } else {
        format!("{sign}{digits}")
    };
    Some(
        text.parse()
            .map_or_else(|_| Value::BigInt(text.as_str().into()), Value::Int),
    )
}

fn parse_float(text: &str) -> Option<f64> {
    let text = strip_underscores(text.trim())?;
    let unsigned = text.trim_start_matches(['+', '-']);
    match unsigned.to_ascii_lowercase().as_str() {
        "inf" | "infinity" | "nan" => text.to_ascii_lowercase().parse().ok(),
        lower if lower.starts_with(|first: char| first.is_ascii_digit() || first == '.') => text.parse().ok(),
        _ => None,
    }
}

/// Removes the underscores between digits. Returns `None` if there is an underscore anywhere else.
fn strip_underscores(text: &str) -> Option<String> {
    let bytes = text.as_bytes();
    let is_digit = |index: Option<usize>| index.and_then(|index| bytes.get(index)).is_some_and(u8::is_ascii_digit);
    for (index, _) in text.match_indices('_') {
        if !is_digit(index.checked_sub(1)) || !is_digit(Some(index + 1)) {
            return None;
        }
    }
    Some(text.replace('_', ""))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn map(object: serde_json::Value) -> Map {
        Value::from(object).as_map().unwrap().clone()
    }

    fn plan_with_input(schema: serde_json::Value) -> Plan {
        Plan {
            inputs: map(json!({"x": schema})),
            data_types: map(json!({"Database": {"properties": {"host": {"type": "string"}}}})),
            ..Plan::default()
        }
    }

    fn resolve(plan: &Plan, inputs: Map) -> Result<Map, BlueprintError> {
        let request = DeploymentRequest {
            inputs,
            ..DeploymentRequest::default()
        };
        resolve_inputs(plan, &request, None)
    }

    #[test]
    fn a_blank_optional_input_is_accepted_again_for_every_type_and_constraint() {
        let types = crate::primitive::primitive_types().chain(["Database"]);
        let mut schemas = Vec::from_iter(types.map(|name| json!({"type": name})));
        schemas.push(json!({"type": "list", "item_type": "integer"}));
        for constraint in [
            json!({"in_range": [1, 2]}),
            json!({"valid_values": ["a"]}),
            json!({"min_length": 1}),
            json!({"pattern": "a"}),
        ] {
            schemas.push(json!({"constraints": [constraint]}));
        }
        for mut schema in schemas {
            schema["required"] = json!(false);
            let plan = plan_with_input(schema.clone());
            let stored = resolve(&plan, Map::new()).unwrap();
            assert_eq!(stored, map(json!({"x": null})), "{schema}");
            assert_eq!(resolve(&plan, kept_inputs(&plan, &stored)).unwrap(), stored, "{schema}");
        }
    }

    #[test]
    fn null_clears_only_an_optional_input() {
        let blank = map(json!({"x": null}));
        let optional = plan_with_input(json!({"type": "integer", "required": false, "default": 1}));
        assert_eq!(resolve(&optional, blank.clone()).unwrap(), blank);
        assert!(resolve(&optional, map(json!({"x": "text"}))).is_err());
        let required = plan_with_input(json!({"type": "integer", "default": 1}));
        assert!(resolve(&required, blank).is_err());
    }

    #[test]
    fn a_blank_input_gets_its_default_if_the_new_blueprint_rejects_null() {
        let stored = map(json!({"x": null, "undeclared": 1}));
        for (schema, expected) in [
            (json!({"type": "integer", "default": 1}), json!(1)),
            (
                json!({"default": "a", "constraints": [{"valid_values": ["a"]}]}),
                json!("a"),
            ),
            (json!({"default": "a"}), json!(null)),
        ] {
            let plan = plan_with_input(schema);
            let resolved = resolve(&plan, kept_inputs(&plan, &stored)).unwrap();
            assert_eq!(resolved, map(json!({"x": expected})));
        }
    }

    #[test]
    fn strings_are_coerced_to_the_input_type() {
        let coerce = |text: &str, type_name: &str| coerce(text.into(), Some(type_name));
        assert_eq!(coerce("12", "integer"), Value::Int(12));
        assert_eq!(coerce(" -1_000 ", "integer"), Value::Int(-1000));
        assert_eq!(coerce("007", "integer"), Value::Int(7));
        assert_eq!(coerce("1_", "integer"), "1_".into());
        assert_eq!(coerce("1.0", "integer"), "1.0".into());
        assert_eq!(
            coerce("99999999999999999999", "integer"),
            Value::BigInt("99999999999999999999".into())
        );
        assert_eq!(coerce("1e3", "float"), Value::Float(1000.0));
        assert_eq!(coerce("-inf", "float"), Value::Float(f64::NEG_INFINITY));
        assert_eq!(coerce("true", "boolean"), Value::Bool(true));
        assert_eq!(coerce("True", "boolean"), "True".into());
        assert_eq!(coerce("1", "string"), "1".into());
    }
}
