//! Path lookups in properties and attributes.

use super::call::{FunctionName, call, is_call};
use super::python;
use super::value_path::{LookupError, ValuePath, get_child};
use crate::schema::ANY_PROPERTY;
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

/// Returns whether a path passes through a value whose type comes from a missing plugin, and may add defaults to it.
pub(crate) fn leads_into_unknown_type(properties: &Map, path: &[Value]) -> bool {
    let mut current = properties;
    for key in path {
        if current.contains_key(ANY_PROPERTY) {
            return true;
        }
        let child = key.as_str().and_then(|key| current.get(key));
        let Some(child) = child.and_then(Value::as_map) else {
            return false;
        };
        current = child;
    }
    false
}

/// Returns a node's property with `owner` in place of `SELF`, so that it keeps its meaning where another node reads it.
/// Returns `None` if no call in it names `SELF`.
pub(crate) fn with_owner(value: &Value, owner: &Value) -> Option<Value> {
    let mut changed = None;
    for (index, item) in value.as_list().into_iter().flatten().enumerate() {
        if let Some(item) = with_owner(item, owner) {
            changed.get_or_insert_with(|| value.clone()).as_list_mut()?[index] = item;
        }
    }
    for (key, entry) in value.as_map().into_iter().flat_map(Map::iter) {
        if let Some(entry) = with_owner(entry, owner) {
            let map = changed.get_or_insert_with(|| value.clone()).as_map_mut()?;
            map.insert(key.clone(), entry);
        }
    }
    if let Some(function) = function_of_self(value) {
        let call = changed.get_or_insert_with(|| value.clone()).as_map_mut()?;
        call.get_mut(function.as_str())?.as_list_mut()?[0] = owner.clone();
    }
    changed
}

/// Returns the function of a call that reads a property or an attribute of `SELF`.
fn function_of_self(value: &Value) -> Option<FunctionName> {
    use FunctionName::{GetAttribute, GetAttributesDict, GetAttributesList, GetProperty};
    let call = call(value)?;
    let takes_node = matches!(
        call.name,
        GetProperty | GetAttribute | GetAttributesList | GetAttributesDict
    );
    let node = call.argument.as_list()?.first()?.as_str()?;
    (takes_node && node == "SELF").then_some(call.name)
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
