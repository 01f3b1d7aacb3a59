//! Checks values against types and fills in defaults.

use crate::functions::is_call;
use crate::primitive::is_primitive;
use crate::schema::{ANY_PROPERTY, DataTypes, Properties, Property, matches_primitive_type};
use crate::{BlueprintError, Map, Text, Value};

/// Maximum number of errors that are collected.
const MAX_ERRORS: usize = 20;

/// A schema violation and its path.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PropertyError {
    pub(crate) kind: PropertyErrorKind,
    /// The property names, from outermost to innermost.
    pub(crate) path: Vec<Text>,
}

/// The kind of schema violation.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum PropertyErrorKind {
    /// A property that the schema does not define. Holds the names that it does define.
    Undefined(Vec<Text>),
    Missing,
    WrongType {
        type_name: Text,
        value: Value,
    },
    UnknownType {
        type_name: Text,
    },
    /// A function call where only a boolean is allowed.
    Call,
}

impl PropertyError {
    pub(crate) fn code(&self) -> i32 {
        match self.kind {
            PropertyErrorKind::UnknownType { .. } => 103,
            PropertyErrorKind::WrongType { .. } => 105,
            PropertyErrorKind::Undefined(_) => 106,
            PropertyErrorKind::Missing => 107,
            PropertyErrorKind::Call => 219,
        }
    }

    /// Returns the path joined by dots.
    pub(crate) fn dotted_path(&self) -> String {
        self.path.join(".")
    }

    /// Returns the error message. `owner` describes the element that has the property.
    pub(crate) fn message(&self, owner: &str) -> String {
        let path = self.dotted_path();
        match &self.kind {
            PropertyErrorKind::Undefined(_) => format!("{owner}: property '{path}' is not part of the schema"),
            PropertyErrorKind::Missing => format!("{owner} does not provide a value for mandatory property '{path}'"),
            PropertyErrorKind::WrongType { type_name, value } if path.is_empty() => format!(
                "Property type validation failed in '{owner}': the defined type is '{type_name}', \
                 yet it was assigned with the value '{value}'"
            ),
            PropertyErrorKind::WrongType { type_name, value } => format!(
                "Property type validation failed in '{owner}': property '{path}' type is '{type_name}', \
                 yet it was assigned with the value '{value}'"
            ),
            PropertyErrorKind::UnknownType { type_name } => {
                format!("{owner}: property '{path}' is of the unknown type '{type_name}'")
            }
            PropertyErrorKind::Call => {
                format!("{owner}: only boolean values are allowed for `use_external_resource`, no intrinsic functions")
            }
        }
    }
}

/// Fills in defaults and collects schema violations.
pub(crate) struct Completion<'t> {
    types: &'t DataTypes,
    /// Whether required properties may be missing.
    lenient: bool,
    pub(crate) errors: Vec<PropertyError>,
    path: Vec<Text>,
}

impl<'t> Completion<'t> {
    pub(crate) fn new(types: &'t DataTypes, lenient: bool) -> Self {
        Self {
            types,
            lenient,
            errors: Vec::new(),
            path: Vec::new(),
        }
    }

    fn fail(&mut self, kind: PropertyErrorKind) {
        if self.errors.len() < MAX_ERRORS {
            self.errors.push(PropertyError {
                kind,
                path: self.path.clone(),
            });
        }
    }

    /// Completes a value of a type. The value overrides `derived`, which overrides the defaults of the type.
    pub(crate) fn value(&mut self, value: &Value, derived: Option<&Value>, type_name: Option<&str>) -> Value {
        let Some(type_name) = type_name else {
            return value.clone();
        };
        if is_call(value) {
            return value.clone();
        }
        if is_primitive(type_name) {
            if !matches_primitive_type(type_name, value) {
                self.wrong_type(type_name, value);
            }
            return value.clone();
        }
        let types = self.types;
        match (types.get(type_name), value) {
            (Some(properties), Value::Map(map)) => {
                Value::Map(self.properties(map, properties, derived.and_then(Value::as_map)))
            }
            (Some(_), _) => {
                self.wrong_type(type_name, value);
                value.clone()
            }
            (None, _) => {
                self.fail(PropertyErrorKind::UnknownType {
                    type_name: type_name.into(),
                });
                value.clone()
            }
        }
    }

    fn wrong_type(&mut self, type_name: &str, value: &Value) {
        self.fail(PropertyErrorKind::WrongType {
            type_name: type_name.into(),
            value: value.clone(),
        });
    }

    /// Completes property values with their defaults.
    pub(crate) fn properties(&mut self, provided: &Map, schema: &Properties, derived: Option<&Map>) -> Map {
        let mut result = Map::with_capacity(schema.len());
        for (name, value) in provided.iter().filter(|(name, _)| !schema.contains_key(&***name)) {
            if schema.contains_key(ANY_PROPERTY) {
                result.insert(name.clone(), value.clone());
                continue;
            }
            self.path.push(name.clone());
            self.fail(PropertyErrorKind::Undefined(schema.keys().cloned().collect()));
            self.path.pop();
        }
        let derived_value = |name: &str| derived.and_then(|derived| derived.get(name));
        let is_external = self.is_external(provided, schema, derived);
        for (name, property) in schema {
            let own = provided.get(&**name);
            let inherited = derived_value(name);
            let default = inherited.or(property.default.as_ref());
            let Some(value) = own.or(default) else {
                if property.required && !is_external && !self.lenient {
                    self.path.push(name.clone());
                    self.fail(PropertyErrorKind::Missing);
                    self.path.pop();
                }
                continue;
            };
            if own.is_none() && inherited.is_none() && self.has_valid_default(property) {
                result.insert(name.clone(), value.clone());
                continue;
            }
            self.path.push(name.clone());
            let completed = self.value(value, default, property.type_name.as_deref());
            self.path.pop();
            result.insert(name.clone(), completed);
        }
        result
    }

    fn has_valid_default(&self, property: &Property) -> bool {
        if self.lenient {
            property.default_validity.lenient
        } else {
            property.default_validity.strict
        }
    }

    /// Returns whether the properties describe an external resource. It already exists, so none of its properties is
    /// required.
    fn is_external(&mut self, provided: &Map, schema: &Properties, derived: Option<&Map>) -> bool {
        const EXTERNAL: &str = "use_external_resource";
        let value = provided
            .get(EXTERNAL)
            .or_else(|| derived.and_then(|derived| derived.get(EXTERNAL)))
            .or_else(|| schema.get(EXTERNAL).and_then(|property| property.default.as_ref()));
        let Some(value) = value.filter(|value| value.is_truthy()) else {
            return false;
        };
        if is_call(value) {
            self.path.push(EXTERNAL.into());
            self.fail(PropertyErrorKind::Call);
            self.path.pop();
        }
        true
    }
}

/// Checks a value against a type and completes it with the defaults of data types.
///
/// # Errors
/// The first violation, at or below `path`: 103, 105, 106, 107 or 219.
pub fn complete(
    value: &Value,
    type_name: Option<&str>,
    types: &DataTypes,
    path: &str,
) -> Result<Value, BlueprintError> {
    let mut completion = Completion::new(types, false);
    let completed = completion.value(value, None, type_name);
    match completion.errors.first() {
        None => Ok(completed),
        Some(error) => {
            let owner = path.rsplit('.').next().unwrap_or(path);
            let property_path = error.dotted_path();
            let path = if property_path.is_empty() {
                path.to_owned()
            } else {
                format!("{path}.{property_path}")
            };
            Err(BlueprintError::logic(error.code(), error.message(owner), path))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn types() -> DataTypes {
        let section = json!({
            "inner": {"properties": {"a": {"type": "integer", "default": 1}, "b": {"type": "string"}}},
            "outer": {"properties": {
                "i": {"type": "inner", "default": {"a": 2}},
                "o": {"required": false},
                "use_external_resource": {"type": "boolean", "default": false},
            }},
        });
        DataTypes::new(Value::from(section).as_map().unwrap())
    }

    fn run(value: serde_json::Value) -> Result<serde_json::Value, i32> {
        complete(&Value::from(value), Some("outer"), &types(), "inputs.x")
            .map(|value| value.to_json())
            .map_err(|error| error.code.unwrap())
    }

    #[test]
    fn defaults_are_filled_per_field() {
        assert_eq!(
            run(json!({"i": {"b": "x"}})),
            Ok(json!({"i": {"a": 2, "b": "x"}, "use_external_resource": false}))
        );
        assert_eq!(run(json!({"get_input": "x"})), Ok(json!({"get_input": "x"})));
    }

    #[test]
    fn schema_violations_report_their_error_codes() {
        assert_eq!(run(json!({})), Err(107));
        assert_eq!(run(json!({"i": {"b": 1, "c": 2}})), Err(106));
        assert_eq!(run(json!({"i": {"b": 1, "a": "x"}})), Err(105));
        assert_eq!(run(json!(3)), Err(105));
        assert_eq!(
            run(json!({"use_external_resource": {"get_input": "x"}, "i": {"b": 1}})),
            Err(219)
        );
        let external = json!({"use_external_resource": true, "i": {"b": 1}});
        assert_eq!(
            run(external),
            Ok(json!({"i": {"a": 2, "b": 1}, "use_external_resource": true}))
        );
    }
}
