//! How a declared type is typed, written and read.

use conclave_blueprint::Value as PlanValue;
use serde_json::Value;

use crate::api::text;

/// What a field looks like and takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Text,
    /// A text of several lines.
    Lines,
    Whole,
    Number,
    Switch,
    /// One of the values that are declared.
    Choice,
    /// Lists, mappings and types of the blueprint's own, as YAML.
    Data,
    /// The name of something in the manager.
    Name,
    /// A text that nobody is to read on the screen.
    Password,
}

/// What is no longer stands in one line.
const LINE: usize = 72;

/// Types that blueprints have not.
pub(crate) const PASSWORD: &str = "(password)";
pub(crate) const USER: &str = "(user)";
pub(crate) const TENANT: &str = "(tenant)";
pub(crate) const GROUP: &str = "(group)";

/// The argument of a constraint.
fn rule<'s>(schema: &'s Value, name: &str) -> &'s Value {
    let rules = schema["constraints"].as_array().into_iter().flatten();
    let found = rules.map(|rule| &rule[name]).find(|argument| !argument.is_null());
    found.unwrap_or(&Value::Null)
}

/// The values that are allowed.
pub(super) fn choices(schema: &Value) -> Vec<Value> {
    if text(schema, "type") == "boolean" {
        return vec![true.into(), false.into()];
    }
    rule(schema, "valid_values").as_array().cloned().unwrap_or_default()
}

/// A value as people write it.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// What the constraints ask for, in words.
pub(super) fn rules(schema: &Value, kind: Kind) -> String {
    let mut said = Vec::new();
    let unit = if kind == Kind::Data { " items" } else { " characters" };
    if let [low, high] = rule(schema, "in_range").as_array().map_or(&[][..], Vec::as_slice) {
        said.push(format!("{} to {}.", plain(low), plain(high)));
    }
    for (name, words, unit) in [
        ("greater_than", "More than", ""),
        ("greater_or_equal", "At least", ""),
        ("less_than", "Less than", ""),
        ("less_or_equal", "At most", ""),
        ("length", "Exactly", unit),
        ("min_length", "At least", unit),
        ("max_length", "At most", unit),
        ("pattern", "Has to match", ""),
    ] {
        let argument = rule(schema, name);
        if !argument.is_null() {
            said.push(format!("{words} {}{unit}.", plain(argument)));
        }
    }
    if kind == Kind::Data {
        said.push("As YAML or JSON.".to_owned());
    }
    said.join(" ")
}

/// Lines of a text area: as declared, else as many as it holds.
pub(super) fn rows(schema: &Value, value: &str) -> u64 {
    let declared = schema["display"]["rows"].as_u64();
    declared
        .unwrap_or_else(|| value.lines().count().clamp(1, 12) as u64)
        .clamp(1, 40)
}

impl Kind {
    pub(super) fn of(schema: &Value) -> Self {
        let default = &schema["default"];
        let declared = text(schema, "type");
        if !rule(schema, "valid_values").is_null() {
            return if declared == "list" { Self::Data } else { Self::Choice };
        }
        match declared {
            // A call, such as one for a secret.
            _ if default.is_object() => Self::Data,
            PASSWORD => Self::Password,
            "integer" => Self::Whole,
            "float" => Self::Number,
            // What has no type takes after its default.
            "" if default.is_i64() => Self::Whole,
            "" if default.is_number() => Self::Number,
            "boolean" | "" if default.is_boolean() => Self::Switch,
            "boolean" => Self::Choice,
            "textarea" => Self::Lines,
            "string" | "regex" | "" if text(schema, "default").contains('\n') => Self::Lines,
            "string" | "regex" => Self::Text,
            "" if default.is_null() || default.is_string() => Self::Text,
            USER | TENANT | GROUP | "deployment_id" | "blueprint_id" | "secret_key" | "capability_value"
            | "scaling_group" | "node_id" | "node_type" | "node_instance" | "operation_name" => Self::Name,
            _ => Self::Data,
        }
    }

    pub(super) fn is_text(self) -> bool {
        matches!(self, Self::Text | Self::Lines)
    }

    pub(super) fn is_name(self) -> bool {
        self == Self::Name
    }

    /// The type of the control.
    pub(super) fn control(self) -> &'static str {
        match self {
            Self::Whole | Self::Number => "number",
            Self::Password => "password",
            _ => "text",
        }
    }

    pub(super) fn step(self) -> Option<&'static str> {
        match self {
            Self::Whole => Some("1"),
            Self::Number => Some("any"),
            _ => None,
        }
    }

    /// A value as it stands in the field.
    pub(super) fn written(self, value: &Value) -> String {
        match value {
            Value::Object(_) | Value::Array(_) => {
                let line = value.to_string();
                if line.len() <= LINE {
                    line
                } else {
                    serde_json::to_string_pretty(value).unwrap_or_default()
                }
            }
            Value::String(text) if self == Self::Data => Value::from(text.as_str()).to_string(),
            other => plain(other),
        }
    }

    /// The value that a text stands for.
    pub(super) fn read(self, schema: &Value, given: &str) -> Result<Value, String> {
        match self {
            Self::Text | Self::Lines | Self::Name | Self::Password => Ok(given.into()),
            Self::Whole => {
                let number = given
                    .trim()
                    .parse::<serde_json::Number>()
                    .ok()
                    .filter(|number| !number.is_f64());
                number
                    .map(Value::Number)
                    .ok_or_else(|| "A whole number is expected.".to_owned())
            }
            Self::Number => {
                let number = given.trim().parse::<serde_json::Number>();
                number
                    .map(Value::Number)
                    .map_err(|_| "A number is expected.".to_owned())
            }
            Self::Switch => Ok(Value::Bool(given == "true")),
            Self::Choice => {
                let found = choices(schema).into_iter().find(|choice| plain(choice) == given);
                found.ok_or_else(|| "Choose one of them.".to_owned())
            }
            Self::Data => {
                let value = data(given)?;
                match text(schema, "type") {
                    "list" if !value.is_array() => Err("A list is expected.".to_owned()),
                    "dict" if !value.is_object() => Err("Names with values are expected.".to_owned()),
                    _ => Ok(value),
                }
            }
        }
    }
}

/// A value as JSON or YAML.
fn data(given: &str) -> Result<Value, String> {
    if let Ok(value) = serde_json::from_str(given) {
        return Ok(value);
    }
    let node = conclave_yaml::parse(given, &conclave_yaml::Limits::default());
    let node = node.map_err(|error| format!("Line {}: {}", error.place.line, error.message))?;
    Ok(PlanValue::from(&node).to_json())
}
