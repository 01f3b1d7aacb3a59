//! Rejects decimal numbers that a client gives for strings. `cfy` parses an inputs file itself and sends `1.10` as
//! `1.1`, so the manager cannot know the text that the user wrote.

use crate::primitive::is_string_type;
use crate::schema::DataTypes;
use crate::{BlueprintError, ErrorClass, Map, Plan, Value};

/// The constraints that only a number can satisfy.
const COMPARISONS: [&str; 6] = [
    "equal",
    "greater_than",
    "greater_or_equal",
    "less_than",
    "less_or_equal",
    "in_range",
];

/// Checks the inputs of a request. Stored inputs and defaults must not be passed, because they remain valid.
///
/// # Errors
/// If a string, at any depth of an input, is given as a decimal number.
pub fn reject_decimal_inputs(plan: &Plan, given: &Map) -> Result<(), BlueprintError> {
    let types = DataTypes::new(&plan.data_types);
    for (name, value) in given.iter() {
        if let Some(schema) = plan.inputs.get(name).and_then(Value::as_map) {
            reject_decimals(&format!("inputs.{name}"), schema, value, &types)?;
        }
    }
    Ok(())
}

/// Checks the given value of one input or parameter. `path` names it in the error.
///
/// # Errors
/// See [`reject_decimal_inputs`].
pub fn reject_decimals(path: &str, schema: &Map, value: &Value, types: &DataTypes) -> Result<(), BlueprintError> {
    let type_name = schema.get("type").and_then(Value::as_str).unwrap_or_default();
    let item_type = schema.get("item_type").and_then(Value::as_str).unwrap_or_default();
    match value {
        Value::List(items) if is_string_type(item_type) => {
            for (index, item) in items.iter().enumerate() {
                check_string(&format!("{path}[{index}]"), schema, item)?;
            }
        }
        Value::Map(fields) => {
            let Some(properties) = types.get(type_name) else {
                return Ok(());
            };
            for (name, field) in fields.iter() {
                if let Some(property) = properties.get(name) {
                    reject_decimals(&format!("{path}.{name}"), &property.plan_form, field, types)?;
                }
            }
        }
        _ if is_string_type(type_name) => check_string(path, schema, value)?,
        _ => {}
    }
    Ok(())
}

fn check_string(path: &str, schema: &Map, value: &Value) -> Result<(), BlueprintError> {
    if !matches!(value, Value::Float(_)) || requires_number(schema, value) {
        return Ok(());
    }
    let message = format!(
        "{path} is a string, but was given as the number {value}. A number loses its spelling, so that 1.10 becomes \
         1.1: put the value in quotes"
    );
    Err(BlueprintError::new(ErrorClass::Constraint, message, path))
}

/// Returns whether a constraint would reject the quoted value, so that the user has no other way to give it.
fn requires_number(schema: &Map, value: &Value) -> bool {
    let constraints = schema.get("constraints").and_then(Value::as_list).unwrap_or_default();
    constraints.iter().any(|constraint| {
        let valid_values = constraint.get("valid_values").and_then(Value::as_list);
        let is_comparison = COMPARISONS.iter().any(|operator| constraint.get(operator).is_some());
        is_comparison || valid_values.is_some_and(|values| values.contains(value))
    })
}
