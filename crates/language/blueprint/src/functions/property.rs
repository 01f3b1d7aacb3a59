//! Path lookups in properties and attributes.

use super::call::is_call;
use super::python;
use super::value_path::{LookupError, ValuePath, get_child};
use crate::{BlueprintError, ErrorClass, Map, Value};

/// Looks up `path` in `properties`. Each value along the path is passed to `evaluate`, which returns a replacement if
/// it changes the value.
///
/// As in Cloudify, indexing into a call that cannot be evaluated yet produces a list of the call and the path segment.
pub(crate) fn lookup(
    properties: &Map,
    path: &[Value],
    evaluate: &mut dyn FnMut(&Value) -> Result<Option<Value>, BlueprintError>,
) -> Result<Result<Value, (LookupError, Value)>, BlueprintError> {
    let mut current = Value::Map(properties.clone());
    for key in path {
        if is_call(&current) {
            current = Value::from(vec![current, key.clone()]);
            continue;
        }
        let next = match get_child(&current, key) {
            Ok(next) => next.clone(),
            Err(lookup_error) => return Ok(Err((lookup_error, key.clone()))),
        };
        current = evaluate(&next)?.unwrap_or(next);
    }
    Ok(Ok(current))
}

/// Returns the error for a property path that cannot be resolved.
pub(crate) fn lookup_failure(
    function: &str,
    node: &str,
    path: &[Value],
    (lookup_error, key): &(LookupError, Value),
    location: &ValuePath<'_>,
) -> BlueprintError {
    let segments: Vec<String> = path.iter().map(python::text).collect();
    let property = format!(
        "Node template property '{node}.properties.{}' referenced from '{location}'",
        segments.join(".")
    );
    let key = python::text(key);
    let reason = match lookup_error {
        LookupError::MissingKey | LookupError::Scalar => "doesn't exist.".to_owned(),
        LookupError::IndexOutOfRange => format!("index is out of range. Got {key}."),
        LookupError::NotAnIndex => format!("is expected {key} to be an int."),
    };
    BlueprintError::new(
        ErrorClass::FunctionEvaluation,
        format!("Unable to evaluate {function} function: {property} {reason}"),
        "",
    )
}
