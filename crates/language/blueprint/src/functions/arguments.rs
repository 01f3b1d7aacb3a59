//! Parses the arguments of function calls and validates their structure.
//!
//! The check runs whenever a call is inspected: at parse time, and again after nested calls in the arguments have been
//! evaluated.

use super::call::{Call, FunctionName, is_call};
use super::python;
use crate::{BlueprintError, ErrorClass, Text, Value};

/// The parsed arguments of a call. Any part may itself be a call unless the variant states otherwise.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Arguments<'v> {
    /// An input name, a path into its value, and the required type of the result.
    Input {
        name: &'v Value,
        path: &'v [Value],
        return_type: Option<&'v Value>,
    },
    /// A node and the path of a property or attribute, of one instance or of all instances as a list.
    Entity { node: &'v Value, path: &'v [Value] },
    /// A node and several attribute paths, for all its instances.
    EntityPaths { node: &'v Value, paths: Vec<&'v [Value]> },
    /// A secret name, and a path if the secret is to be parsed as JSON.
    Secret { name: &'v Value, path: Option<&'v [Value]> },
    /// The deployment or group, the capability name, and a path into its value. `get_environment_capability` omits the
    /// first element.
    Capability(&'v [Value]),
    /// A label key, and optionally the index of one of its values.
    Label { key: &'v Value, index: Option<i64> },
    /// The entity and property for `get_sys`.
    Sys { entity: &'v Value, property: &'v Value },
    /// The property to return for the deployments that use this one. It is never a call.
    Consumers(&'v Text),
    /// The items of `concat` and `merge`.
    Items(&'v [Value]),
    /// The arguments of a string function, in order.
    Strings(&'v [Value]),
}

impl<'v> Arguments<'v> {
    /// Parses the argument of a call.
    ///
    /// # Errors
    /// If the argument does not have the structure that the function requires (docs/reference/language.md#functions).
    /// The error has no path.
    pub(crate) fn parse(call: &Call<'v>) -> Result<Self, BlueprintError> {
        let argument = call.argument;
        match call.name {
            FunctionName::GetInput => input(call),
            FunctionName::GetProperty | FunctionName::GetAttribute | FunctionName::GetAttributesList => {
                let items = argument.as_list().filter(|items| is_path(items, 2));
                let items =
                    items.ok_or_else(|| illegal_arguments(call, "a list of a node name and a property path"))?;
                Ok(Self::Entity {
                    node: &items[0],
                    path: &items[1..],
                })
            }
            FunctionName::GetAttributesDict => entity_paths(call),
            FunctionName::GetSecret => secret(call),
            FunctionName::GetCapability => capability(call, 0),
            FunctionName::GetGroupCapability => capability(call, 1),
            FunctionName::GetEnvironmentCapability => environment_capability(call),
            FunctionName::GetLabel => label(call),
            FunctionName::GetSys => {
                let items = argument.as_list().filter(|items| is_path(items, 2));
                let items = items.ok_or_else(|| illegal_arguments(call, "a list of an entity and its property"))?;
                Ok(Self::Sys {
                    entity: &items[0],
                    property: &items[1],
                })
            }
            FunctionName::GetConsumers => match argument {
                Value::String(text) if matches!(&**text, "ids" | "names" | "count") => Ok(Self::Consumers(text)),
                _ => Err(illegal_arguments(call, "one of ids, names, count")),
            },
            FunctionName::Concat | FunctionName::Merge => argument
                .as_list()
                .map(Self::Items)
                .ok_or_else(|| illegal_arguments(call, "a list")),
            FunctionName::StringFind => string_arguments(call, 2, 2),
            FunctionName::StringReplace => string_arguments(call, 3, 4),
            FunctionName::StringSplit => string_arguments(call, 2, 3),
            FunctionName::StringLower | FunctionName::StringUpper => match argument {
                Value::String(_) => Ok(Self::Strings(std::slice::from_ref(argument))),
                Value::Map(map) if map.len() == 1 => Ok(Self::Strings(std::slice::from_ref(argument))),
                _ => Err(validation_error(call, "should be called with exactly one parameter")),
            },
        }
    }
}

fn illegal_arguments(call: &Call<'_>, expected: &str) -> BlueprintError {
    let message = format!(
        "Illegal arguments passed to {} function. Expected {expected}, but got: {}",
        call.name,
        python::literal(call.argument)
    );
    BlueprintError::new(ErrorClass::Value, message, "")
}

fn validation_error(call: &Call<'_>, reason: &str) -> BlueprintError {
    let message = format!("Unable to validate {} function: {reason}", call.name);
    BlueprintError::new(ErrorClass::FunctionValidation, message, "")
}

/// Returns whether the value is a valid path segment: a key, an index, or a call that produces one.
fn is_path_segment(value: &Value) -> bool {
    matches!(
        value,
        Value::String(_) | Value::Int(_) | Value::BigInt(_) | Value::Bool(_)
    ) || is_call(value)
}

fn is_path(items: &[Value], min_length: usize) -> bool {
    items.len() >= min_length && items.iter().all(is_path_segment)
}

fn input<'v>(call: &Call<'v>) -> Result<Arguments<'v>, BlueprintError> {
    let (name, path): (_, &[Value]) = match call.argument {
        Value::List(items) if is_path(items, 1) => (&items[0], &items[1..]),
        single if single.as_str().is_some() || is_call(single) => (single, &[]),
        _ => {
            return Err(illegal_arguments(
                call,
                "a name, a function, or a list of a name and a path into the value",
            ));
        }
    };
    Ok(Arguments::Input {
        name,
        path,
        return_type: call.return_type,
    })
}

fn entity_paths<'v>(call: &Call<'v>) -> Result<Arguments<'v>, BlueprintError> {
    let expected = "a list of a node name and attribute names or paths";
    let items = call
        .argument
        .as_list()
        .ok_or_else(|| illegal_arguments(call, expected))?;
    let (node, rest) = items.split_first().ok_or_else(|| illegal_arguments(call, expected))?;
    let mut paths: Vec<&[Value]> = Vec::with_capacity(rest.len());
    let mut names = rustc_hash::FxHashSet::default();
    for item in rest {
        let path = item.as_list().unwrap_or(std::slice::from_ref(item));
        if path.is_empty() || !is_path_segment(node) || !is_path(path, 1) {
            return Err(illegal_arguments(call, expected));
        }
        let name = attribute_name(path).ok_or_else(|| {
            let message = format!("every part of an attribute path of {} must be a string", call.name);
            BlueprintError::new(ErrorClass::Type, message, "")
        })?;
        if !names.insert(name.clone()) {
            let message = format!("One or more duplicated or ambiguous attribute paths found: {name}");
            return Err(BlueprintError::new(ErrorClass::FunctionEvaluation, message, ""));
        }
        paths.push(path);
    }
    Ok(Arguments::EntityPaths { node, paths })
}

/// Returns the key of an attribute in the result of `get_attributes_dict`, or `None` if a segment is not a string.
pub(crate) fn attribute_name(path: &[Value]) -> Option<String> {
    Some(path.iter().map(Value::as_str).collect::<Option<Vec<_>>>()?.join("."))
}

fn secret<'v>(call: &Call<'v>) -> Result<Arguments<'v>, BlueprintError> {
    match call.argument {
        Value::List(items) if items.len() > 1 => Ok(Arguments::Secret {
            name: &items[0],
            path: Some(&items[1..]),
        }),
        single if single.as_str().is_some() || is_call(single) => Ok(Arguments::Secret {
            name: single,
            path: None,
        }),
        _ => Err(validation_error(
            call,
            "the argument should be a list of at least 2 elements, a string, or a function",
        )),
    }
}

/// Parses the arguments of a capability function. `list_at` is the index at which a list of names is allowed: 1 for a
/// group capability, and 0 for none.
fn capability<'v>(call: &Call<'v>, list_at: usize) -> Result<Arguments<'v>, BlueprintError> {
    let expected = "a list of at least 2 elements: the owner, the capability name, and an optional path";
    let items = call.argument.as_list().filter(|items| items.len() >= 2);
    let items = items.ok_or_else(|| illegal_arguments(call, expected))?;
    let is_valid = |(index, item): (usize, &Value)| {
        is_path_segment(item) || (index > 0 && index == list_at && item.as_list().is_some())
    };
    if items.iter().enumerate().all(is_valid) {
        Ok(Arguments::Capability(items))
    } else {
        Err(illegal_arguments(call, expected))
    }
}

fn environment_capability<'v>(call: &Call<'v>) -> Result<Arguments<'v>, BlueprintError> {
    match call.argument {
        single @ Value::String(_) => Ok(Arguments::Capability(std::slice::from_ref(single))),
        Value::List(items) if items.len() >= 2 => {
            if items.iter().all(is_path_segment) {
                Ok(Arguments::Capability(items))
            } else {
                Err(illegal_arguments(
                    call,
                    "a string, or a list of strings, numbers and functions",
                ))
            }
        }
        _ => Err(validation_error(
            call,
            "the argument should be a string or a list with more than one item",
        )),
    }
}

fn label<'v>(call: &Call<'v>) -> Result<Arguments<'v>, BlueprintError> {
    match call.argument {
        Value::List(items) if items.len() == 2 => {
            let key = &items[0];
            if key.as_str().is_none() && !is_call(key) {
                return Err(validation_error(
                    call,
                    "the <label-key> should be a string or a function",
                ));
            }
            let index = match &items[1] {
                Value::Int(index) => Some(*index),
                Value::Bool(index) => Some(i64::from(*index)),
                Value::String(text) if text.bytes().all(|byte| byte.is_ascii_digit()) => text.parse().ok(),
                _ => None,
            };
            let index =
                index.ok_or_else(|| validation_error(call, "the <label-values list index> should be a number"))?;
            Ok(Arguments::Label {
                key,
                index: Some(index),
            })
        }
        single if single.as_str().is_some() || is_call(single) => Ok(Arguments::Label {
            key: single,
            index: None,
        }),
        _ => Err(validation_error(
            call,
            "the argument should be a list of 2 elements, a string, or a function",
        )),
    }
}

fn string_arguments<'v>(
    call: &Call<'v>,
    min_length: usize,
    max_length: usize,
) -> Result<Arguments<'v>, BlueprintError> {
    let items = call
        .argument
        .as_list()
        .filter(|items| (min_length..=max_length).contains(&items.len()));
    items.map(Arguments::Strings).ok_or_else(|| {
        let count = if min_length == max_length {
            format!("exactly {min_length}")
        } else {
            format!("{min_length} or {max_length}")
        };
        validation_error(call, &format!("should be called with {count} parameters"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::call::call;
    use super::*;

    fn class(json: serde_json::Value) -> Option<ErrorClass> {
        let value = Value::from(&json);
        let call = call(&value).unwrap_or_else(|| panic!("{json} is not a function call"));
        Arguments::parse(&call).err().map(|error| error.class)
    }

    #[test]
    fn valid_arguments_are_accepted() {
        for good in [
            json!({"get_input": "a"}),
            json!({"get_input": ["a"]}),
            json!({"get_input": ["a", 1, {"get_input": "b"}]}),
            json!({"get_input": {"get_input": "b"}}),
            json!({"get_property": ["a", "b"]}),
            json!({"get_attributes_dict": ["a", "b", ["c", "d"]]}),
            json!({"get_attributes_dict": ["a"]}),
            json!({"get_secret": "a"}),
            json!({"get_secret": ["a", [1]]}),
            json!({"get_capability": ["a", "b", 1]}),
            json!({"get_group_capability": ["a", ["b", "c"]]}),
            json!({"get_environment_capability": "a"}),
            json!({"get_environment_capability": ["a", 1]}),
            json!({"get_label": ["a", "1"]}),
            json!({"get_label": {"get_input": "a"}}),
            json!({"get_sys": ["tenant", "name"]}),
            json!({"get_consumers": "count"}),
            json!({"concat": []}),
            json!({"string_replace": ["a", "b", "c", 1]}),
            json!({"string_lower": {"any": 1}}),
        ] {
            assert_eq!(class(good.clone()), None, "{good}");
        }
    }

    #[test]
    fn invalid_arguments_are_rejected_with_the_expected_class() {
        for (bad, kind) in [
            (json!({"get_input": []}), ErrorClass::Value),
            (json!({"get_input": 1}), ErrorClass::Value),
            (json!({"get_input": [1.5]}), ErrorClass::Value),
            (json!({"get_property": ["a"]}), ErrorClass::Value),
            (json!({"get_property": "a"}), ErrorClass::Value),
            (json!({"get_attribute": ["a", ["b"]]}), ErrorClass::Value),
            (
                json!({"get_attributes_dict": ["a", "b", ["b"]]}),
                ErrorClass::FunctionEvaluation,
            ),
            (json!({"get_attributes_dict": ["a", 1]}), ErrorClass::Type),
            (json!({"get_secret": ["a"]}), ErrorClass::FunctionValidation),
            (json!({"get_secret": 1}), ErrorClass::FunctionValidation),
            (json!({"get_capability": ["a"]}), ErrorClass::Value),
            (json!({"get_capability": ["a", ["b"]]}), ErrorClass::Value),
            (json!({"get_group_capability": [["a"], "b"]}), ErrorClass::Value),
            (
                json!({"get_environment_capability": ["a"]}),
                ErrorClass::FunctionValidation,
            ),
            (json!({"get_environment_capability": ["a", []]}), ErrorClass::Value),
            (json!({"get_label": ["a", "x"]}), ErrorClass::FunctionValidation),
            (json!({"get_label": 1}), ErrorClass::FunctionValidation),
            (json!({"get_sys": "tenant"}), ErrorClass::Value),
            (json!({"get_consumers": "all"}), ErrorClass::Value),
            (json!({"concat": "a"}), ErrorClass::Value),
            (json!({"merge": {}}), ErrorClass::Value),
            (json!({"string_find": ["a"]}), ErrorClass::FunctionValidation),
            (json!({"string_upper": ["a"]}), ErrorClass::FunctionValidation),
        ] {
            assert_eq!(class(bad.clone()), Some(kind), "{bad}");
        }
    }
}
