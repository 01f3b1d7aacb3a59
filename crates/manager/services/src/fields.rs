//! Typed access to the fields of a JSON object from a user. Each getter rejects a value of the wrong type with an error
//! that names the field.

#![expect(
    clippy::missing_errors_doc,
    reason = "the module comment describes the errors of all methods"
)]

use serde_json::{Map, Value};

use crate::error::ResourceServiceError;

/// A JSON object. `null` counts as absent.
#[derive(Debug)]
pub struct Fields(Map<String, Value>);

impl From<Map<String, Value>> for Fields {
    fn from(fields: Map<String, Value>) -> Self {
        Self(fields)
    }
}

impl Fields {
    /// Rejects fields that are not in `known`, because a client that sends a field expects it to take effect.
    pub fn allow_only(&self, known: &[&str]) -> Result<(), ResourceServiceError> {
        let names = self.0.iter().filter(|(_, value)| !value.is_null());
        reject_unknown(names.map(|(name, _)| name.as_str()), known)
    }

    /// Returns a field if it is present and not null.
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    /// Returns a string field.
    pub fn string(&self, name: &str) -> Result<Option<&str>, ResourceServiceError> {
        match self.get(name) {
            Some(value) if !value.is_string() => {
                Err(ResourceServiceError::malformed(format!("{name}: a string is expected")))
            }
            value => Ok(value.and_then(Value::as_str)),
        }
    }

    /// Returns an object field. An empty object counts as absent, because clients send it to mean no value.
    pub fn object(&self, name: &str) -> Result<Option<&Map<String, Value>>, ResourceServiceError> {
        match self.get(name) {
            None => Ok(None),
            Some(Value::Object(fields)) => Ok(Some(fields).filter(|fields| !fields.is_empty())),
            Some(_) => Err(ResourceServiceError::malformed(format!(
                "{name}: an object is expected"
            ))),
        }
    }

    /// Returns a non-negative integer field, which may also be sent as a string.
    pub fn number(&self, name: &str) -> Result<Option<i32>, ResourceServiceError> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let number = value.as_i64().or_else(|| value.as_str()?.parse().ok());
        let number = number.and_then(|number| i32::try_from(number).ok());
        match number.filter(|number| *number >= 0) {
            None => Err(ResourceServiceError::malformed(format!(
                "{name}: {value} is not a non-negative integer"
            ))),
            number => Ok(number),
        }
    }

    /// Returns a field that is a list of strings.
    pub fn strings(&self, name: &str) -> Result<Option<Vec<String>>, ResourceServiceError> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let strings = value
            .as_array()
            .map(|items| items.iter().map(|item| item.as_str().map(str::to_owned)));
        match strings.and_then(Iterator::collect) {
            None => Err(ResourceServiceError::malformed(format!(
                "{name}: a list of strings is expected"
            ))),
            strings => Ok(strings),
        }
    }

    /// Returns a boolean field, which may also be sent as a string.
    pub fn flag(&self, name: &str) -> Result<Option<bool>, ResourceServiceError> {
        match self.get(name) {
            None => Ok(None),
            Some(value) => match parse_json_bool(value) {
                Some(flag) => Ok(Some(flag)),
                None => Err(ResourceServiceError::malformed(format!(
                    "{name}: true or false is expected"
                ))),
            },
        }
    }
}

/// Rejects field names that are not in `known`. The error lists the supported names.
pub fn reject_unknown<'a>(names: impl Iterator<Item = &'a str>, known: &[&str]) -> Result<(), ResourceServiceError> {
    let unknown: Vec<&str> = names.filter(|name| !known.contains(name)).collect();
    if unknown.is_empty() {
        return Ok(());
    }
    Err(ResourceServiceError::malformed(format!(
        "this manager does not support {} here; the supported fields are {}",
        unknown.join(", "),
        if known.is_empty() {
            "none".into()
        } else {
            known.join(", ")
        }
    )))
}

/// Parses a JSON boolean, or the string `true` or `false` in any letter case.
pub fn parse_json_bool(value: &Value) -> Option<bool> {
    match value {
        Value::Bool(flag) => Some(*flag),
        Value::String(text) if text.eq_ignore_ascii_case("true") => Some(true),
        Value::String(text) if text.eq_ignore_ascii_case("false") => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn getters_parse_fields_and_reject_wrong_types() {
        let Value::Object(fields) = json!({"a": "x", "b": "True", "c": null, "d": {"e": 1}, "f": 5}) else {
            unreachable!()
        };
        let body = Fields(fields);
        assert_eq!(body.string("a").unwrap(), Some("x"));
        assert_eq!(body.flag("b").unwrap(), Some(true));
        assert_eq!((body.string("c").unwrap(), body.flag("none").unwrap()), (None, None));
        assert_eq!(body.object("d").unwrap().unwrap()["e"], 1);
        assert!(body.string("f").is_err() && body.flag("f").is_err() && body.object("f").is_err());
        assert_eq!((body.number("f").unwrap(), body.number("c").unwrap()), (Some(5), None));
        assert!(body.number("a").is_err() && body.strings("a").is_err());
        assert!(body.allow_only(&["a", "b", "c", "d", "f"]).is_ok());
        assert!(body.allow_only(&["a", "b", "c", "d"]).is_err());
    }
}
