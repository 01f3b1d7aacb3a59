//! Paths into values: the location of a call, for messages and identifiers, and the lookup of nested values.

use std::fmt;

use super::compute::position;
use super::python;
use crate::{BlueprintError, ErrorClass, Value};

/// The path of a value within a plan or payload. It is a linked list up to the root, and is formatted only on demand.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ValuePath<'p> {
    /// The root path, whose segments are joined by dots.
    Root(&'p [&'p str]),
    /// An entry of a mapping.
    Key(&'p ValuePath<'p>, &'p str),
    /// An item of a list.
    Item(&'p ValuePath<'p>, usize),
}

impl fmt::Display for ValuePath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root(parts) => {
                for (index, part) in parts.iter().enumerate() {
                    if index > 0 {
                        f.write_str(".")?;
                    }
                    f.write_str(part)?;
                }
                Ok(())
            }
            Self::Key(outer, key) => write!(f, "{outer}.{key}"),
            Self::Item(outer, index) => write!(f, "{outer}[{index}]"),
        }
    }
}

/// The reason why a path segment cannot be resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LookupError {
    /// The mapping has no such key.
    MissingKey,
    /// The index is out of range.
    IndexOutOfRange,
    /// The value is a list, but the segment is not an integer.
    NotAnIndex,
    /// The value is a scalar and has no children.
    Scalar,
}

/// Returns the child of a value at a key or index. Negative indexes count from the end.
pub(crate) fn get_child<'v>(value: &'v Value, key: &Value) -> Result<&'v Value, LookupError> {
    match value {
        Value::Map(map) => match key {
            Value::String(key) => map.get(key),
            other => map.get(python::text(other).as_str()),
        }
        .ok_or(LookupError::MissingKey),
        Value::List(items) => {
            let index = match key {
                Value::Int(index) => *index,
                Value::Bool(index) => i64::from(*index),
                Value::BigInt(_) => return Err(LookupError::IndexOutOfRange),
                _ => return Err(LookupError::NotAnIndex),
            };
            position(index, items.len())
                .and_then(|index| items.get(index))
                .ok_or(LookupError::IndexOutOfRange)
        }
        _ => Err(LookupError::Scalar),
    }
}

/// Formats a path for messages: `a.b[1].c`.
pub(crate) fn format_path(parts: &[Value]) -> String {
    let mut formatted = String::new();
    for (index, part) in parts.iter().enumerate() {
        match part {
            Value::Int(number) if index > 0 => formatted.push_str(&format!("[{number}]")),
            _ => {
                if index > 0 {
                    formatted.push('.');
                }
                formatted.push_str(&python::text(part));
            }
        }
    }
    formatted
}

/// Looks up `path` in the value of an input.
///
/// # Errors
/// If the path does not exist.
pub(crate) fn lookup_in_input(name: &Value, value: &Value, path: &[Value]) -> Result<Value, BlueprintError> {
    let mut current = value;
    for (index, key) in path.iter().enumerate() {
        current = get_child(current, key).map_err(|lookup_error| {
            let mut before = vec![name.clone()];
            before.extend_from_slice(&path[..index]);
            let before = format_path(&before);
            let key = python::text(key);
            let (class, message) = match lookup_error {
                LookupError::MissingKey => (
                    ErrorClass::InputEvaluation,
                    format!("Input attribute '{key}' of '{before}', doesn't exist."),
                ),
                LookupError::IndexOutOfRange => (
                    ErrorClass::InputEvaluation,
                    format!("The list '{before}' has no item {key}."),
                ),
                LookupError::NotAnIndex => (
                    ErrorClass::InputEvaluation,
                    format!(
                        "Item in index {index} in the get_input arguments list is expected to be an int \
                         but got '{key}'."
                    ),
                ),
                LookupError::Scalar => (
                    ErrorClass::FunctionEvaluation,
                    format!("Unable to evaluate get_input function: Object {before} has no attribute {key}"),
                ),
            };
            BlueprintError::new(class, message, "")
        })?;
    }
    Ok(current.clone())
}

/// Looks up `path` in the value of a capability.
///
/// # Errors
/// If the path does not exist.
pub fn lookup_in_capability(
    deployment: &str,
    name: &Value,
    value: &Value,
    path: &[Value],
) -> Result<Value, BlueprintError> {
    let mut current = value;
    for (index, key) in path.iter().enumerate() {
        current = get_child(current, key).map_err(|lookup_error| {
            let mut before = vec![name.clone()];
            before.extend_from_slice(&path[..index]);
            let before = format_path(&before);
            let key = python::text(key);
            let reason = match lookup_error {
                LookupError::MissingKey => {
                    format!("Attribute '{key}' doesn't exist in '{before}' in deployment '{deployment}'.")
                }
                LookupError::IndexOutOfRange => {
                    format!("The list '{before}' in deployment '{deployment}' has no item {key}.")
                }
                LookupError::NotAnIndex => {
                    format!("'{key}' is not a valid index of the list '{before}' in deployment '{deployment}'.")
                }
                LookupError::Scalar => format!("Object '{before}' in deployment '{deployment}' has no attribute {key}"),
            };
            let message = format!("Unable to evaluate get_capability function: {reason}");
            BlueprintError::new(ErrorClass::FunctionEvaluation, message, "")
        })?;
    }
    Ok(current.clone())
}

/// Parses a secret as JSON and looks up `path` in it. An index into a string selects a character.
///
/// # Errors
/// If the secret is not valid JSON or the path does not exist.
pub(crate) fn lookup_in_secret(name: &str, secret: &str, path: &[Value]) -> Result<Value, BlueprintError> {
    let evaluation_error = |message: String| BlueprintError::new(ErrorClass::FunctionEvaluation, message, "");
    let json: serde_json::Value = serde_json::from_str(secret)
        .map_err(|error| evaluation_error(format!("Could not parse secret \"{name}\" as json. Error was: {error}")))?;
    let mut current = Value::from(&json);
    for key in path {
        let next = match (&current, key) {
            (Value::String(text), Value::Int(index)) => {
                let characters: Vec<char> = text.chars().collect();
                position(*index, characters.len()).map(|index| characters[index].to_string().into())
            }
            (current, key) => get_child(current, key).ok().cloned(),
        };
        current = next.ok_or_else(|| {
            let key = python::text(key);
            evaluation_error(format!(
                "Could not find \"{key}\" in nested lookup on secret \"{name}\"."
            ))
        })?;
    }
    Ok(current)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn list(json: serde_json::Value) -> Vec<Value> {
        Value::from(json).as_list().map(<[Value]>::to_vec).unwrap_or_default()
    }

    #[test]
    fn value_path_is_formatted_with_dots_and_indexes() {
        let root = ValuePath::Root(&["nodes", "a", "properties"]);
        let key = ValuePath::Key(&root, "b");
        assert_eq!(ValuePath::Item(&key, 2).to_string(), "nodes.a.properties.b[2]");
    }

    #[test]
    fn paths_resolve_nested_values() {
        let value = Value::from(json!({"a": [1, {"b": "c"}]}));
        let into = |path| lookup_in_input(&"i".into(), &value, &list(path));
        assert_eq!(into(json!(["a", 1, "b"])).unwrap(), "c".into());
        assert_eq!(into(json!(["a", -2])).unwrap(), Value::Int(1));
        for (path, class) in [
            (json!(["x"]), ErrorClass::InputEvaluation),
            (json!(["a", 2]), ErrorClass::InputEvaluation),
            (json!(["a", "b"]), ErrorClass::InputEvaluation),
            (json!(["a", 0, "b"]), ErrorClass::FunctionEvaluation),
        ] {
            assert_eq!(into(path).unwrap_err().class, class);
        }
        assert_eq!(format_path(&list(json!(["a", 1, "b"]))), "a[1].b");
    }

    #[test]
    fn secret_is_parsed_as_json_for_a_path_lookup() {
        let secret = r#"{"a": {"b": [1, "xy"]}}"#;
        assert_eq!(
            lookup_in_secret("s", secret, &list(json!(["a", "b", 1, 0]))).unwrap(),
            "x".into()
        );
        assert!(lookup_in_secret("s", secret, &list(json!(["a", "c"]))).is_err());
        assert!(lookup_in_secret("s", "no json", &list(json!(["a"]))).is_err());
    }
}
