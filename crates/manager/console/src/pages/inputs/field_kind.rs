//! Maps declared types to form controls, and formats and parses their values.

use conclave_model::stored::Declaration;
use serde_json::Value;

use crate::value_text::{Syntax, is_call};

/// The control and value format of a form field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FieldKind {
    /// A text area that starts with one row, and keeps the line breaks of pasted text.
    Text(Syntax),
    /// A text area for a longer string.
    Multiline(Syntax),
    /// A single line that is stored as it is.
    Line,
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

/// Pseudo-types for the console's own forms, which blueprints cannot declare.
pub(crate) const PASSWORD: &str = "(password)";
pub(crate) const LINE: &str = "(line)";
pub(crate) const LINES: &str = "(lines)";
pub(crate) const STRUCTURED: &str = "(structured)";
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

/// Describes the constraints for the user.
pub(super) fn describe_constraints(schema: &Declaration, kind: FieldKind) -> String {
    let mut sentences = Vec::new();
    let unit = if kind == FieldKind::Structured {
        " items"
    } else {
        " characters"
    };
    if let [low, high] = schema.constraint("in_range").as_array().map_or(&[][..], Vec::as_slice) {
        sentences.push(format!(
            "Range: {} to {}.",
            Syntax::Literal.print(low),
            Syntax::Literal.print(high)
        ));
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
            sentences.push(format!("{phrase} {}{unit}.", Syntax::Literal.print(argument)));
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
        let kind = Self::of_type(schema);
        // A control must be able to show its default, which may be a function call or have another type.
        let can_show_default = match kind {
            _ if default.is_null() => true,
            Self::Integer => default.is_i64() || default.is_u64(),
            Self::Number => default.is_number(),
            Self::Choice => choices(schema).contains(default),
            Self::ResourceName => default.is_string() && !kind.format_value(default).contains('\n'),
            _ => kind.syntax().parse(&kind.format_value(default)).as_ref() == Ok(default),
        };
        if can_show_default { kind } else { Self::Structured }
    }

    /// Returns the control for an input of an existing deployment, whose current value is the default.
    pub(super) fn for_update(schema: &Declaration, is_clearable: bool) -> Self {
        match Self::of_type(schema) {
            // The user needs the valid values most if the current one is no longer among them.
            Self::Choice if !is_call(schema.default_or_null()) => Self::Choice,
            // A checkbox cannot be blank.
            Self::Checkbox if is_clearable && schema.type_name.is_empty() => Self::Text(Syntax::Untyped),
            Self::Checkbox if is_clearable => Self::Choice,
            _ => Self::from_schema(schema),
        }
    }

    fn of_type(schema: &Declaration) -> Self {
        let default = schema.default_or_null();
        match schema.type_name.as_str() {
            "list" => Self::Structured,
            _ if !schema.constraint("valid_values").is_null() => Self::Choice,
            PASSWORD => Self::Password,
            LINE => Self::Line,
            LINES => Self::Multiline(Syntax::Literal),
            "integer" => Self::Integer,
            "float" => Self::Number,
            "boolean" | "" if default.is_boolean() => Self::Checkbox,
            "boolean" => Self::Choice,
            "textarea" => Self::Multiline(Syntax::Text),
            "string" | "regex" => Self::Text(Syntax::Text),
            "" if default.is_array() || default.is_object() && !is_call(default) => Self::Structured,
            "" => Self::Text(Syntax::Untyped),
            USER | TENANT | GROUP | "deployment_id" | "blueprint_id" | "secret_key" | "capability_value"
            | "scaling_group" | "node_id" | "node_type" | "node_instance" | "operation_name" => Self::ResourceName,
            _ => Self::Structured,
        }
    }

    pub(super) fn syntax(self) -> Syntax {
        match self {
            Self::Text(syntax) | Self::Multiline(syntax) => syntax,
            Self::Line | Self::Password => Syntax::Literal,
            Self::ResourceName => Syntax::Text,
            Self::Choice => Syntax::Untyped,
            Self::Integer | Self::Number | Self::Checkbox | Self::Structured => Syntax::Structured,
        }
    }

    /// Returns whether the user can enter the empty string by clearing the field.
    pub(super) fn is_text(self) -> bool {
        self != Self::Choice && self.syntax().has_bare_strings()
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

    /// Formats a value for the form field. An empty field stands for null.
    pub(super) fn format_value(self, value: &Value) -> String {
        match value {
            Value::Null => String::new(),
            _ if self == Self::Choice => choice_text(value),
            _ => self.syntax().print(value),
        }
    }

    /// Parses the content of a form field.
    pub(super) fn parse(self, schema: &Declaration, input: &str) -> Result<Value, String> {
        // Browsers accept a number without a digit before its point.
        let completed = match input.trim().split_once('.') {
            Some((sign @ ("" | "-"), fraction)) => format!("{sign}0.{fraction}"),
            _ => input.trim().to_owned(),
        };
        let number = || completed.parse::<serde_json::Number>().ok();
        let (value, advice) = match self {
            Self::Integer => {
                let integer = number().filter(|number| !number.is_f64());
                (integer.map(Value::Number), "Enter an integer.")
            }
            Self::Number => (number().map(Value::Number), "Enter a number."),
            Self::Choice => {
                let mut choices = choices(schema).into_iter();
                let found = choices.find(|choice| choice_text(choice) == input);
                (found, "Select one of the options.")
            }
            _ => match (self.syntax().parse(input)?, schema.type_name.as_str()) {
                (value, _) if is_call(&value) => return Ok(value),
                (value, "list") if !value.is_array() => (None, "Enter a list."),
                (value, "dict") if !value.is_object() => (None, "Enter a dictionary of keys and values."),
                (value, _) => return Ok(value),
            },
        };
        value.ok_or_else(|| advice.to_owned())
    }
}

/// Returns the text of an option. An empty one means that nothing is selected, and an option has only one line.
pub(super) fn choice_text(value: &Value) -> String {
    let text = Syntax::Untyped.print(value);
    if text.is_empty() || text.contains('\n') {
        value.to_string()
    } else {
        text
    }
}
