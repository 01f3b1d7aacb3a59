//! Constraints on inputs and workflow parameters (docs/reference/language.md#inputs): validates their definitions and
//! checks values against them.
//!
//! Constraints that require a search of the manager's data are recognised here, but not evaluated.

use std::cmp::Ordering;
use std::fmt;

use crate::functions::{is_call, python_literal, python_text, python_type};
use crate::{BlueprintError, ErrorClass, Map, Value, pattern};

const INVALID_OPERATOR: i32 = 103;
const UNSUPPORTED_IN_VERSION: i32 = 102;
const BAD_ARGUMENT: i32 = 212;

/// The key next to an operator that holds a custom error message for violations.
const ERROR_MESSAGE: &str = "error_message";

/// A constraint operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operator {
    Equal,
    GreaterThan,
    GreaterOrEqual,
    LessThan,
    LessOrEqual,
    InRange,
    ValidValues,
    Length,
    MinLength,
    MaxLength,
    Pattern,
    FilterId,
    Labels,
    Tenants,
    NamePattern,
    DeploymentId,
}

/// ID types whose values are looked up within a deployment or blueprint.
const DEPLOYMENT_SCOPED_TYPES: [&str; 6] = [
    "capability_value",
    "scaling_group",
    "node_id",
    "node_type",
    "node_instance",
    "operation_name",
];

impl Operator {
    const ALL: [Self; 16] = [
        Self::Equal,
        Self::GreaterThan,
        Self::GreaterOrEqual,
        Self::LessThan,
        Self::LessOrEqual,
        Self::InRange,
        Self::ValidValues,
        Self::Length,
        Self::MinLength,
        Self::MaxLength,
        Self::Pattern,
        Self::FilterId,
        Self::Labels,
        Self::Tenants,
        Self::NamePattern,
        Self::DeploymentId,
    ];

    fn as_str(self) -> &'static str {
        match self {
            Self::Equal => "equal",
            Self::GreaterThan => "greater_than",
            Self::GreaterOrEqual => "greater_or_equal",
            Self::LessThan => "less_than",
            Self::LessOrEqual => "less_or_equal",
            Self::InRange => "in_range",
            Self::ValidValues => "valid_values",
            Self::Length => "length",
            Self::MinLength => "min_length",
            Self::MaxLength => "max_length",
            Self::Pattern => "pattern",
            Self::FilterId => "filter_id",
            Self::Labels => "labels",
            Self::Tenants => "tenants",
            Self::NamePattern => "name_pattern",
            Self::DeploymentId => "deployment_id",
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|operator| operator.as_str() == name)
    }

    fn accepts_argument(self, argument: &Value) -> bool {
        match self {
            Self::InRange => argument
                .as_list()
                .is_some_and(|bounds| bounds.len() == 2 && bounds.iter().all(is_number)),
            Self::ValidValues | Self::Labels | Self::Tenants => argument.as_list().is_some(),
            Self::Pattern => argument.as_str().is_some_and(crate::primitive::is_valid_regex),
            Self::FilterId | Self::DeploymentId => argument.as_str().is_some(),
            Self::NamePattern => argument.as_map().is_some(),
            _ => is_number(argument),
        }
    }
}

fn is_number(value: &Value) -> bool {
    matches!(value, Value::Int(_) | Value::BigInt(_) | Value::Float(_))
}

/// Which extra keys a constraint definition may have next to its operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtraKeys {
    /// `error_message` is allowed.
    ErrorMessage,
    /// No extra key is allowed, because the DSL version is too old (error 102).
    UnsupportedInVersion,
    /// No extra key is allowed (error 103).
    Forbidden,
}

/// Validates one constraint definition of a schema.
///
/// # Errors
/// 103 if the definition is empty or has an unknown operator, 102 or 103 if it has an extra key that is not allowed,
/// and 212 if the argument is invalid for the operator. A function call is accepted as the argument of any operator.
pub fn validate_definition(definition: &Map, extra_keys: ExtraKeys, path: &str) -> Result<(), BlueprintError> {
    let logic_error = |code: i32, message: String| BlueprintError::logic(code, message, path);
    let known = || Operator::ALL.map(Operator::as_str).join(", ");
    match (definition.len(), extra_keys) {
        (0, _) => {
            return Err(logic_error(
                INVALID_OPERATOR,
                format!("Empty constraint operator name given. Allowed operators: {}", known()),
            ));
        }
        (2.., ExtraKeys::UnsupportedInVersion) => {
            return Err(logic_error(
                UNSUPPORTED_IN_VERSION,
                "Constraint's additional attributes are not supported by this version".into(),
            ));
        }
        (2.., ExtraKeys::Forbidden) => {
            return Err(logic_error(
                INVALID_OPERATOR,
                "Each constraint operator dict must be in it's own list item.".into(),
            ));
        }
        _ => {}
    }
    let operator = definition
        .iter()
        .find(|(key, _)| extra_keys == ExtraKeys::Forbidden || &***key != ERROR_MESSAGE);
    let Some((name, argument)) = operator else {
        return Err(BlueprintError::new(
            ErrorClass::Index,
            "the constraint has an error message but no operator",
            path,
        ));
    };
    let Some(operator) = Operator::from_name(name) else {
        let message = format!("No such constraint operator '{name}'. Allowed operators: {}", known());
        return Err(logic_error(INVALID_OPERATOR, message));
    };
    if is_call(argument) || operator.accepts_argument(argument) {
        return Ok(());
    }
    let message = format!(
        "Invalid constraint operator argument \"{}\", for constraint operator \"{name}\"",
        python_text(argument)
    );
    Err(logic_error(BAD_ARGUMENT, message))
}

/// A well-formed constraint.
#[derive(Debug, Clone, PartialEq)]
pub struct Constraint {
    operator: Operator,
    argument: Value,
    error_message: Option<Value>,
}

/// Parses the constraints of a schema in a plan. They were validated when the plan was built.
///
/// # Errors
/// If a definition is malformed.
pub fn parse_list(definitions: &Value) -> Result<Vec<Constraint>, BlueprintError> {
    definitions
        .as_list()
        .unwrap_or_default()
        .iter()
        .map(Constraint::parse)
        .collect()
}

impl Constraint {
    fn parse(definition: &Value) -> Result<Self, BlueprintError> {
        let unknown = || BlueprintError::logic(INVALID_OPERATOR, format!("{definition} is not a constraint"), "");
        let definition = definition.as_map().ok_or_else(unknown)?;
        let message = definition.get(ERROR_MESSAGE).filter(|message| message.is_truthy());
        let (name, argument) = definition
            .iter()
            .rfind(|(key, _)| &***key != ERROR_MESSAGE)
            .ok_or_else(unknown)?;
        let operator = Operator::from_name(name).ok_or_else(unknown)?;
        Ok(Self {
            operator,
            argument: argument.clone(),
            error_message: message.cloned(),
        })
    }

    /// Returns the name of the operator.
    pub fn name(&self) -> &'static str {
        self.operator.as_str()
    }

    /// Returns the argument that values are compared with.
    pub fn argument(&self) -> &Value {
        &self.argument
    }

    /// Returns the custom error message for violations.
    pub fn error_message(&self) -> Option<String> {
        self.error_message.as_ref().map(python_text)
    }

    /// Returns whether checking a value of this type requires a search of the manager's data.
    pub fn requires_search(&self, type_name: Option<&str>) -> bool {
        match self.operator {
            Operator::ValidValues => type_name.is_some_and(|name| DEPLOYMENT_SCOPED_TYPES.contains(&name)),
            Operator::FilterId
            | Operator::Labels
            | Operator::Tenants
            | Operator::NamePattern
            | Operator::DeploymentId => true,
            _ => false,
        }
    }

    /// Returns whether the search supports this constraint for values of this type.
    pub fn is_defined_for(&self, type_name: &str) -> bool {
        let listed = matches!(type_name, "blueprint_id" | "deployment_id");
        let within = DEPLOYMENT_SCOPED_TYPES.contains(&type_name);
        match self.operator {
            Operator::FilterId | Operator::Labels | Operator::Tenants => listed,
            Operator::NamePattern => listed || within || type_name == "secret_key",
            Operator::DeploymentId | Operator::ValidValues => within,
            _ => false,
        }
    }

    /// Returns whether the value satisfies the constraint.
    ///
    /// # Errors
    /// [`ErrorClass::Constraint`] if the value cannot be compared with the argument. Another class if the argument is
    /// an unevaluated function call that the operator cannot use.
    pub fn accepts(&self, value: &Value) -> Result<bool, BlueprintError> {
        let argument = &self.argument;
        let ordered = |left: &Value, right: &Value| compare(left, right).ok_or_else(|| self.incomparable_error(value));
        match self.operator {
            Operator::Equal => Ok(is_equal(value, argument)),
            Operator::GreaterThan => Ok(ordered(value, argument)? == Some(Ordering::Greater)),
            Operator::GreaterOrEqual => Ok(ordered(value, argument)?.is_some_and(Ordering::is_ge)),
            Operator::LessThan => Ok(ordered(value, argument)? == Some(Ordering::Less)),
            Operator::LessOrEqual => Ok(ordered(value, argument)?.is_some_and(Ordering::is_le)),
            Operator::InRange => match argument.as_list() {
                Some([low, high]) => Ok(ordered(low, value)?.is_some_and(Ordering::is_le)
                    && ordered(value, high)?.is_some_and(Ordering::is_le)),
                _ => Err(unresolved_argument_error(ErrorClass::Key, argument)),
            },
            Operator::ValidValues => match argument {
                Value::List(valid) => Ok(valid.iter().any(|valid| is_equal(value, valid))),
                Value::Map(keys) if !matches!(value, Value::List(_) | Value::Map(_)) => {
                    Ok(value.as_str().is_some_and(|value| keys.contains_key(value)))
                }
                _ => Err(self.incomparable_error(value)),
            },
            Operator::Length => Ok(is_equal(&self.length(value)?, argument)),
            Operator::MinLength => Ok(ordered(&self.length(value)?, argument)?.is_some_and(Ordering::is_ge)),
            Operator::MaxLength => Ok(ordered(&self.length(value)?, argument)?.is_some_and(Ordering::is_le)),
            Operator::Pattern => self.matches(value),
            // The entity search checks these operators.
            Operator::FilterId
            | Operator::Labels
            | Operator::Tenants
            | Operator::NamePattern
            | Operator::DeploymentId => Ok(true),
        }
    }

    fn incomparable_error(&self, value: &Value) -> BlueprintError {
        let message = format!(
            "Value is not comparable, the Constraint argument type is '{}' but value type is '{}'.",
            python_type(&self.argument),
            python_type(value)
        );
        BlueprintError::new(ErrorClass::Constraint, message, "")
    }

    fn length(&self, value: &Value) -> Result<Value, BlueprintError> {
        let length = match value {
            Value::String(text) => text.chars().count(),
            Value::List(items) => items.len(),
            Value::Map(map) => map.len(),
            other => {
                let message = format!(
                    "Value's length could not be computed. Value type is '{}'.",
                    python_type(other)
                );
                return Err(BlueprintError::new(ErrorClass::Constraint, message, ""));
            }
        };
        Ok(Value::Int(i64::try_from(length).unwrap_or(i64::MAX)))
    }

    /// Matches the value against the pattern, which is anchored at the start only.
    fn matches(&self, value: &Value) -> Result<bool, BlueprintError> {
        let constraint_error = |message: String| BlueprintError::new(ErrorClass::Constraint, message, "");
        let Some(text) = value.as_str() else {
            return Err(constraint_error(format!(
                "Value must be of type string, got type '{}'",
                python_type(value)
            )));
        };
        let pattern = self
            .argument
            .as_str()
            .ok_or_else(|| unresolved_argument_error(ErrorClass::Type, &self.argument))?;
        let pattern = pattern::compile(pattern).map_err(|error| constraint_error(error.to_string()))?;
        // If any match begins at offset 0, the leftmost match does.
        let found = pattern
            .find(text)
            .map_err(|error| constraint_error(error.to_string()))?;
        Ok(found.is_some_and(|found| found.start() == 0))
    }
}

fn unresolved_argument_error(class: ErrorClass, argument: &Value) -> BlueprintError {
    BlueprintError::new(
        class,
        format!(
            "the constraint's argument could not be resolved: {}",
            python_literal(argument)
        ),
        "",
    )
}

/// Formats the constraint for error messages: `in_range(1, 2) operator`.
impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let arguments = match &self.argument {
            Value::List(items) => items.iter().map(python_text).collect::<Vec<_>>().join(", "),
            other => python_text(other),
        };
        write!(f, "{}({arguments}) operator", self.name())
    }
}

/// Compares numbers and booleans numerically. Returns `None` if either value has another type, and `Some(None)` if
/// either is NaN.
fn compare(left: &Value, right: &Value) -> Option<Option<Ordering>> {
    if let (Some(left), Some(right)) = (as_integer(left), as_integer(right)) {
        return Some(Some(left.cmp(&right)));
    }
    Some(as_float(left)?.partial_cmp(&as_float(right)?))
}

fn as_integer(value: &Value) -> Option<i128> {
    match value {
        Value::Bool(value) => Some(i128::from(*value)),
        Value::Int(value) => Some(i128::from(*value)),
        Value::BigInt(digits) => digits.parse().ok(),
        _ => None,
    }
}

fn as_float(value: &Value) -> Option<f64> {
    match value {
        Value::Float(value) => Some(*value),
        Value::BigInt(digits) => digits.parse().ok(),
        // Precision beyond 2^53 is lost, but the conversion never reverses the order.
        other => as_integer(other).map(|value| value as f64),
    }
}

/// Compares for equality across numeric types: 1, 1.0 and true are equal.
fn is_equal(left: &Value, right: &Value) -> bool {
    if let Some(order) = compare(left, right) {
        return order == Some(Ordering::Equal);
    }
    match (left, right) {
        (Value::List(left), Value::List(right)) => {
            left.len() == right.len() && left.iter().zip(right.iter()).all(|(left, right)| is_equal(left, right))
        }
        (Value::Map(left), Value::Map(right)) => {
            left.len() == right.len()
                && left
                    .iter()
                    .all(|(key, value)| right.get(key).is_some_and(|other| is_equal(value, other)))
        }
        (left, right) => left == right,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn definition_error(json: serde_json::Value, extra_keys: ExtraKeys) -> Option<(ErrorClass, Option<i32>)> {
        let definition = Value::from(json).as_map().cloned().unwrap();
        validate_definition(&definition, extra_keys, "")
            .err()
            .map(|error| (error.class, error.code))
    }

    #[test]
    fn malformed_definitions_are_rejected() {
        let logic = |code| Some((ErrorClass::Logic, Some(code)));
        assert_eq!(
            definition_error(json!({"equal": 1}), ExtraKeys::UnsupportedInVersion),
            None
        );
        assert_eq!(
            definition_error(json!({"equal": {"get_input": "a"}}), ExtraKeys::UnsupportedInVersion),
            None
        );
        assert_eq!(definition_error(json!({}), ExtraKeys::UnsupportedInVersion), logic(103));
        assert_eq!(
            definition_error(json!({"unknown": 1}), ExtraKeys::UnsupportedInVersion),
            logic(103)
        );
        assert_eq!(
            definition_error(json!({"equal": "1"}), ExtraKeys::UnsupportedInVersion),
            logic(212)
        );
        assert_eq!(
            definition_error(json!({"equal": true}), ExtraKeys::UnsupportedInVersion),
            logic(212)
        );
        assert_eq!(
            definition_error(json!({"in_range": [1]}), ExtraKeys::UnsupportedInVersion),
            logic(212)
        );
        assert_eq!(
            definition_error(json!({"pattern": "("}), ExtraKeys::UnsupportedInVersion),
            logic(212)
        );
        assert_eq!(
            definition_error(
                json!({"equal": 1, "error_message": "x"}),
                ExtraKeys::UnsupportedInVersion
            ),
            logic(102)
        );
        assert_eq!(
            definition_error(json!({"equal": 1, "error_message": "x"}), ExtraKeys::Forbidden),
            logic(103)
        );
        assert_eq!(
            definition_error(json!({"error_message": "x", "equal": 1}), ExtraKeys::ErrorMessage),
            None
        );
        assert_eq!(
            definition_error(json!({"error_message": "x"}), ExtraKeys::ErrorMessage),
            Some((ErrorClass::Index, None))
        );
    }

    fn accepts(constraint: serde_json::Value, value: serde_json::Value) -> Result<bool, ErrorClass> {
        let constraints = parse_list(&Value::from(json!([constraint]))).unwrap();
        constraints[0].accepts(&Value::from(value)).map_err(|error| error.class)
    }

    #[test]
    fn values_are_compared_as_in_cloudify() {
        for (constraint, value, expected) in [
            (json!({"equal": 1}), json!(1.0), Ok(true)),
            (json!({"equal": 1}), json!("1"), Ok(false)),
            (json!({"greater_than": 1}), json!(true), Ok(false)),
            (json!({"greater_than": 1}), json!("2"), Err(ErrorClass::Constraint)),
            (json!({"less_or_equal": 1.5}), json!(1), Ok(true)),
            (json!({"in_range": [1, 2]}), json!(2), Ok(true)),
            (json!({"in_range": [1, 2]}), json!(2.1), Ok(false)),
            (json!({"in_range": {"get_input": "a"}}), json!(2), Err(ErrorClass::Key)),
            (json!({"valid_values": [1, "a", [1]]}), json!([1.0]), Ok(true)),
            (json!({"valid_values": ["a"]}), json!("b"), Ok(false)),
            (json!({"length": 2}), json!("äö"), Ok(true)),
            (json!({"length": 2}), json!(2), Err(ErrorClass::Constraint)),
            (json!({"min_length": 1}), json!([]), Ok(false)),
            (json!({"max_length": 1}), json!({"a": 1}), Ok(true)),
            (json!({"pattern": "ab"}), json!("abc"), Ok(true)),
            (json!({"pattern": "bc"}), json!("abc"), Ok(false)),
            (json!({"pattern": "a|bc$"}), json!("xbc"), Ok(false)),
            (json!({"pattern": "a"}), json!(1), Err(ErrorClass::Constraint)),
        ] {
            assert_eq!(
                accepts(constraint.clone(), value.clone()),
                expected,
                "{constraint} {value}"
            );
        }
    }

    #[test]
    fn constraints_are_formatted_like_calls() {
        let constraints = parse_list(&Value::from(
            json!([{"in_range": [1, 2]}, {"equal": 3, "error_message": "no"}]),
        ));
        let constraints = constraints.unwrap();
        assert_eq!(constraints[0].to_string(), "in_range(1, 2) operator");
        assert_eq!(constraints[1].error_message().as_deref(), Some("no"));
    }
}
