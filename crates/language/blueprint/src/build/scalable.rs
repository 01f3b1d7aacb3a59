//! Instance counts and limits of nodes and groups (docs/reference/language.md#groups-and-scaling).

use conclave_yaml::{Kind, Node, SourcePosition};

use super::context::{Context, suggest_function};
use crate::functions::{check_call_arguments, is_call};
use crate::{BlueprintError, Map, Value};

/// The value of `max_instances` that means no limit.
const UNBOUNDED: i64 = -1;
const UNBOUNDED_TEXT: &str = "UNBOUNDED";

/// Returns the properties of a group or node that specifies none.
pub(super) fn defaults() -> Map {
    properties(1i64.into(), 0i64.into(), UNBOUNDED.into())
}

/// Returns the properties of a node that specifies `instances: {deploy: …}`.
pub(super) fn from_deploy_count(count: Value) -> Map {
    properties(count, 0i64.into(), UNBOUNDED.into())
}

fn properties(default: Value, min: Value, max: Value) -> Map {
    Map::from_iter([
        ("min_instances", min),
        ("max_instances", max),
        ("default_instances", default.clone()),
        ("current_instances", default.clone()),
        ("planned_instances", default),
    ])
}

/// Reads the properties. Their structure has already been validated.
pub(super) fn read(context: &mut Context<'_>, node: Option<&Node>, path: &str, position: SourcePosition) -> Map {
    let errors_before = context.report.error_count();
    let mut number = |key: &str, minimum: i64, fallback: i64| {
        let value = node.and_then(|node| node.get(key)).filter(|value| !value.is_null());
        value.map_or(fallback.into(), |value| count(context, key, value, minimum, path))
    };
    let default = number("default_instances", 0, 1);
    let min = number("min_instances", 0, 0);
    let max = number("max_instances", 1, UNBOUNDED);
    if context.report.error_count() == errors_before {
        let position = node.map_or(position, |node| node.position);
        check_order(context, &default, &min, &max, path, position);
    }
    properties(default, min, max)
}

fn count(context: &mut Context<'_>, key: &str, node: &Node, minimum: i64, path: &str) -> Value {
    let path = format!("{path}.{key}");
    let value = Value::from(node);
    match &node.kind {
        Kind::Map(_) if is_call(&value) => {
            if let Err(error) = check_call_arguments(&value, &path) {
                context.fail(error, node.position);
            }
        }
        Kind::Map(_) => {
            let message = format!("{key} should be a valid intrinsic function or a value.");
            let suggestion = suggest_function(&value);
            context
                .report
                .add_with_suggestion(BlueprintError::logic(210, message, path), node.position, suggestion);
        }
        Kind::Str(text) if &**text == UNBOUNDED_TEXT => return UNBOUNDED.into(),
        Kind::Str(_) => {
            let message = format!("The only valid string for {key} is {UNBOUNDED_TEXT}.");
            context.fail(BlueprintError::logic(208, message, path), node.position);
        }
        _ => {
            let number = number(&value);
            let is_unbounded = key == "max_instances" && number == Some(UNBOUNDED);
            if !is_unbounded && number.is_some_and(|number| number < minimum) {
                let requirement = if minimum == 0 { "non negative" } else { "positive" };
                context.fail(
                    BlueprintError::logic(207, format!("{key} should be a {requirement} value."), path),
                    node.position,
                );
            }
        }
    }
    value
}

/// Returns the value as an integer. Booleans count as integers; function calls do not.
fn number(value: &Value) -> Option<i64> {
    match value {
        Value::Int(number) => Some(*number),
        Value::Bool(value) => Some(i64::from(*value)),
        Value::BigInt(digits) => Some(if digits.starts_with('-') { i64::MIN } else { i64::MAX }),
        _ => None,
    }
}

fn check_order(
    context: &mut Context<'_>,
    default: &Value,
    min: &Value,
    max: &Value,
    path: &str,
    position: SourcePosition,
) {
    let default = number(default);
    let min = number(min);
    let max = number(max).filter(|max| *max != UNBOUNDED);
    let is_below =
        |small: Option<i64>, large: Option<i64>| small.zip(large).is_some_and(|(small, large)| small < large);
    let message = if is_below(default, min) {
        "default_instances cannot be smaller than min_instances"
    } else if is_below(max, min) {
        "min_instances cannot be greater than max_instances"
    } else if is_below(max, default) {
        "default_instances cannot be greater than max_instances"
    } else {
        return;
    };
    context.fail(BlueprintError::logic(207, message, path), position);
}
