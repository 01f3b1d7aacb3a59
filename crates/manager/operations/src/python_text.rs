//! Formats values as Python does, because scripts expect that output.

use std::io;

use serde::Serialize;
use serde_json::Value;
use serde_json::ser::{Formatter, Serializer};

use crate::bigint::{self, WithBigInts};

/// JSON formatter that writes a space after each comma and colon. Scripts compare against this format.
struct SpacedFormatter;

impl Formatter for SpacedFormatter {
    fn begin_array_value<W: io::Write + ?Sized>(&mut self, writer: &mut W, first: bool) -> io::Result<()> {
        if first { Ok(()) } else { writer.write_all(b", ") }
    }

    fn begin_object_key<W: io::Write + ?Sized>(&mut self, writer: &mut W, first: bool) -> io::Result<()> {
        if first { Ok(()) } else { writer.write_all(b", ") }
    }

    fn begin_object_value<W: io::Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        writer.write_all(b": ")
    }
}

/// Formats like `json.dumps(value)`, except that non-ASCII characters are not escaped.
pub(crate) fn json(value: &Value) -> String {
    let mut out = Vec::new();
    let mut serializer = Serializer::with_formatter(&mut out, SpacedFormatter);
    WithBigInts(value)
        .serialize(&mut serializer)
        .expect("serializing a JSON value to memory cannot fail");
    String::from_utf8(out).expect("JSON is UTF-8")
}

/// Formats like `str(value)`.
pub(crate) fn display(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => repr(other),
    }
}

/// Formats like `repr(value)`.
fn repr(value: &Value) -> String {
    match value {
        Value::Null => "None".into(),
        Value::Bool(true) => "True".into(),
        Value::Bool(false) => "False".into(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => quoted(text),
        Value::Array(items) => format!("[{}]", items.iter().map(repr).collect::<Vec<_>>().join(", ")),
        Value::Object(entries) => {
            if let Some(digits) = bigint::digits(value) {
                return digits.to_owned();
            }
            let entries: Vec<_> = entries
                .iter()
                .map(|(key, value)| format!("{}: {}", quoted(key), repr(value)))
                .collect();
            format!("{{{}}}", entries.join(", "))
        }
    }
}

/// Returns a Python string literal. It uses single quotes, unless the string contains single quotes and no double
/// quotes.
fn quoted(text: &str) -> String {
    let quote = if text.contains('\'') && !text.contains('"') {
        '"'
    } else {
        '\''
    };
    let mut out = String::from(quote);
    for c in text.chars() {
        match c {
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if c == quote => out.extend(['\\', c]),
            c if c.is_control() => out.push_str(&format!("\\x{:02x}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push(quote);
    out
}

/// Formats an input as an environment variable. Strings are unchanged; lists, mappings and booleans become JSON; other
/// values use `str`.
pub(crate) fn environment_value(value: &Value) -> String {
    match value {
        Value::Bool(_) | Value::Array(_) | Value::Object(_) => json(value),
        other => display(other),
    }
}

/// Returns whether the value is falsy in Python.
pub(crate) fn is_falsy(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(entries) => entries.is_empty(),
    }
}

/// Parses a number of seconds from a number or a string. Shell scripts pass strings.
pub(crate) fn seconds(value: &Value) -> Option<f64> {
    let seconds = match value {
        Value::Number(number) => number.as_f64()?,
        Value::String(text) => text.trim().parse().ok()?,
        _ => return None,
    };
    seconds.is_finite().then_some(seconds)
}

/// Formats like `template % arguments`. Supports `%s`, `%d` and `%r`, and leaves other directives unchanged.
pub(crate) fn interpolate(template: &str, arguments: &[Value]) -> String {
    let mut out = String::new();
    let mut rest = template;
    let mut arguments = arguments.iter();
    while let Some(at) = rest.find('%') {
        let (before, directive) = rest.split_at(at);
        out.push_str(before);
        let replacement = match directive.as_bytes().get(1) {
            Some(b's' | b'd') => arguments.next().map(display),
            Some(b'r') => arguments.next().map(repr),
            Some(b'%') => Some("%".to_owned()),
            _ => None,
        };
        match replacement {
            Some(text) => {
                out.push_str(&text);
                rest = &directive[2..];
            }
            None => {
                out.push('%');
                rest = &directive[1..];
            }
        }
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn formatting_matches_python() {
        assert_eq!(
            json(&json!({"a": [1, true], "b": null})),
            r#"{"a": [1, true], "b": null}"#
        );
        assert_eq!(
            display(&json!({"a": [1.0, true, null], "b": "it's"})),
            r#"{'a': [1.0, True, None], 'b': "it's"}"#
        );
        assert_eq!(display(&json!("plain 'text'")), "plain 'text'");
        assert_eq!(environment_value(&json!(null)), "None");
        assert_eq!(environment_value(&json!(true)), "true");
        assert_eq!(environment_value(&json!(5)), "5");
    }

    #[test]
    fn seconds_are_parsed_from_strings() {
        assert_eq!(seconds(&json!("9")), Some(9.0));
        assert_eq!(seconds(&json!(0.5)), Some(0.5));
        assert_eq!(seconds(&json!("soon")), None);
        assert_eq!(seconds(&json!("inf")), None);
    }

    #[test]
    fn interpolate_substitutes_arguments() {
        assert_eq!(
            interpolate("%s is %d%%, %s", &[json!("disk"), json!(90)]),
            "disk is 90%, %s"
        );
        assert_eq!(interpolate("100% ünicode %", &[]), "100% ünicode %");
    }
}
