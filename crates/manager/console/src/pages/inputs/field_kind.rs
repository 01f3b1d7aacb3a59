//! Maps declared types to form controls, and formats and parses their values.

use conclave_blueprint::Value as PlanValue;
use conclave_model::stored::Declaration;
use serde_json::Value;

/// The control and value format of a form field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FieldKind {
    Text,
    /// A multi-line string.
    Multiline,
    Integer,
    Number,
    Checkbox,
    /// One of the declared valid values.
    Choice,
    /// A list, dict or custom data type, entered as YAML or JSON.
    Structured,
    /// The name of a resource in the manager.
    ResourceName,
    /// A string that is masked on screen.
    Password,
}

/// Maximum length of JSON that is shown on one line.
const MAX_INLINE_JSON_LEN: usize = 72;

/// Pseudo-types for the console's own forms, which blueprints cannot declare.
pub(crate) const PASSWORD: &str = "(password)";
pub(crate) const USER: &str = "(user)";
pub(crate) const TENANT: &str = "(tenant)";
pub(crate) const GROUP: &str = "(group)";

/// Returns the allowed values.
pub(super) fn choices(schema: &Declaration) -> Vec<Value> {
    if schema.type_name == "boolean" {
        return vec![true.into(), false.into()];
    }
    schema
        .constraint("valid_values")
        .as_array()
        .cloned()
        .unwrap_or_default()
}

/// Formats a value for display, without quotes around strings.
pub(super) fn display_value(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Describes the constraints for the user.
pub(super) fn describe_constraints(schema: &Declaration, kind: FieldKind) -> String {
    let mut sentences = Vec::new();
    let unit = if kind == FieldKind::Structured {
        " items"
    } else {
        " characters"
    };
    if let [low, high] = schema.constraint("in_range").as_array().map_or(&[][..], Vec::as_slice) {
        sentences.push(format!("Range: {} to {}.", display_value(low), display_value(high)));
    }
    for (name, phrase, unit) in [
        ("greater_than", "Greater than", ""),
        ("greater_or_equal", "At least", ""),
        ("less_than", "Less than", ""),
        ("less_or_equal", "At most", ""),
        ("length", "Exactly", unit),
        ("min_length", "At least", unit),
        ("max_length", "At most", unit),
        ("pattern", "Must match", ""),
    ] {
        let argument = schema.constraint(name);
        if !argument.is_null() {
            sentences.push(format!("{phrase} {}{unit}.", display_value(argument)));
        }
    }
    if kind == FieldKind::Structured {
        sentences.push("Enter YAML or JSON.".to_owned());
    }
    sentences.join(" ")
}

/// Returns the number of rows of a text area: the declared number, or enough for its content.
pub(super) fn rows(schema: &Declaration, value: &str) -> u64 {
    let declared = schema.display.rows;
    declared
        .unwrap_or_else(|| value.lines().count().clamp(1, 12) as u64)
        .clamp(1, 40)
}

impl FieldKind {
    pub(super) fn from_schema(schema: &Declaration) -> Self {
        let default = schema.default_or_null();
        let declared = schema.type_name.as_str();
        if !schema.constraint("valid_values").is_null() {
            return if declared == "list" {
                Self::Structured
            } else {
                Self::Choice
            };
        }
        match declared {
            // The default may be an intrinsic function call, such as `get_secret`.
            _ if default.is_object() => Self::Structured,
            PASSWORD => Self::Password,
            "integer" => Self::Integer,
            "float" => Self::Number,
            // An untyped field takes the type of its default.
            "" if default.is_i64() => Self::Integer,
            "" if default.is_number() => Self::Number,
            "boolean" | "" if default.is_boolean() => Self::Checkbox,
            "boolean" => Self::Choice,
            "textarea" => Self::Multiline,
            "string" | "regex" | "" if default.as_str().is_some_and(|text| text.contains('\n')) => Self::Multiline,
            "string" | "regex" => Self::Text,
            "" if default.is_null() || default.is_string() => Self::Text,
            USER | TENANT | GROUP | "deployment_id" | "blueprint_id" | "secret_key" | "capability_value"
            | "scaling_group" | "node_id" | "node_type" | "node_instance" | "operation_name" => Self::ResourceName,
            _ => Self::Structured,
        }
    }

    pub(super) fn is_text(self) -> bool {
        matches!(self, Self::Text | Self::Multiline)
    }

    pub(super) fn is_name(self) -> bool {
        self == Self::ResourceName
    }

    /// Returns the `type` attribute of the input element.
    pub(super) fn input_type(self) -> &'static str {
        match self {
            Self::Integer | Self::Number => "number",
            Self::Password => "password",
            _ => "text",
        }
    }

    pub(super) fn step(self) -> Option<&'static str> {
        match self {
            Self::Integer => Some("1"),
            Self::Number => Some("any"),
            _ => None,
        }
    }

    /// Formats a value for the form field.
    pub(super) fn format_value(self, value: &Value) -> String {
        match value {
            Value::Object(_) | Value::Array(_) => {
                let line = value.to_string();
                if line.len() <= MAX_INLINE_JSON_LEN {
                    line
                } else {
                    serde_json::to_string_pretty(value).unwrap_or_default()
                }
            }
            Value::String(text) if self == Self::Structured => Value::from(text.as_str()).to_string(),
            other => display_value(other),
        }
    }

    /// Parses the content of a form field.
    pub(super) fn parse(self, schema: &Declaration, input: &str) -> Result<Value, String> {
        match self {
            Self::Text | Self::Multiline | Self::ResourceName | Self::Password => Ok(input.into()),
            Self::Integer => {
                let number = input
                    .trim()
                    .parse::<serde_json::Number>()
                    .ok()
                    .filter(|number| !number.is_f64());
                number.map(Value::Number).ok_or_else(|| "Enter an integer.".to_owned())
            }
            Self::Number => {
                let number = input.trim().parse::<serde_json::Number>();
                number.map(Value::Number).map_err(|_| "Enter a number.".to_owned())
            }
            Self::Checkbox => Ok(Value::Bool(input == "true")),
            Self::Choice => {
                let found = choices(schema)
                    .into_iter()
                    .find(|choice| display_value(choice) == input);
                found.ok_or_else(|| "Select one of the options.".to_owned())
            }
            Self::Structured => {
                let value = parse_structured(input)?;
                match schema.type_name.as_str() {
                    "list" if !value.is_array() => Err("Enter a list.".to_owned()),
                    "dict" if !value.is_object() => Err("Enter a dictionary of keys and values.".to_owned()),
                    _ => Ok(value),
                }
            }
        }
    }
}

const MAX_YAML_GROWTH: usize = 200;

/// Parses JSON or YAML.
pub(crate) fn parse_structured(input: &str) -> Result<Value, String> {
    if let Ok(value) = serde_json::from_str(input) {
        return Ok(value);
    }
    let node = conclave_yaml::parse(input, &conclave_yaml::Limits::default());
    let node = node.map_err(|error| format!("Line {}: {}", error.position.line, error.message))?;
    let value = PlanValue::from(&node);
    // An alias repeats a value. A form can have many fields, so each may grow only in proportion to its text.
    let budget = conclave_blueprint::MemoryBudget::for_plan("The value");
    budget.charge_value(&value).map_err(|error| error.message)?;
    if budget.used() > MAX_YAML_GROWTH * (input.len() + 1) {
        return Err(format!(
            "The aliases exceed the limit of {MAX_YAML_GROWTH} bytes of memory for each character"
        ));
    }
    Ok(value.to_json())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_aliases_have_a_memory_limit() {
        let value = "x".repeat(10_000);
        let with_aliases = |count: usize| format!("[&a {value}{}]", ", *a".repeat(count));
        assert_eq!(parse_structured(&with_aliases(10)).unwrap()[10], value);
        let error = parse_structured(&with_aliases(400)).unwrap_err();
        assert!(error.contains("limit of 200 bytes of memory"), "{error}");
    }
}
