//! JSON objects that users give, read field by field. Each method refuses a field of another type, by its name.

#![expect(clippy::missing_errors_doc, reason = "it is the same for all")]

use serde_json::{Map, Value};

use crate::error::IntakeError;

/// A JSON object. `null` counts as absent.
#[derive(Debug)]
pub struct Fields(Map<String, Value>);

impl From<Map<String, Value>> for Fields {
    fn from(fields: Map<String, Value>) -> Self {
        Self(fields)
    }
}

impl Fields {
    /// Refuses other fields: whoever sends one counts on it.
    pub fn only(&self, known: &[&str]) -> Result<(), IntakeError> {
        let given = self.0.iter().filter(|(_, value)| !value.is_null());
        refuse_unknown(given.map(|(name, _)| name.as_str()), known)
    }

    /// A field, if it is there and not null.
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    /// A text.
    pub fn text(&self, name: &str) -> Result<Option<&str>, IntakeError> {
        match self.get(name) {
            Some(value) if !value.is_string() => Err(IntakeError::malformed(format!("{name}: a string is expected"))),
            value => Ok(value.and_then(Value::as_str)),
        }
    }

    /// An object. Clients send an empty one for none.
    pub fn object(&self, name: &str) -> Result<Option<&Map<String, Value>>, IntakeError> {
        match self.get(name) {
            None => Ok(None),
            Some(Value::Object(fields)) => Ok(Some(fields).filter(|fields| !fields.is_empty())),
            Some(_) => Err(IntakeError::malformed(format!("{name}: an object is expected"))),
        }
    }

    /// A number from 0 on, which may also arrive as a text.
    pub fn number(&self, name: &str) -> Result<Option<i32>, IntakeError> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let number = value.as_i64().or_else(|| value.as_str()?.parse().ok());
        let number = number.and_then(|number| i32::try_from(number).ok());
        match number.filter(|number| *number >= 0) {
            None => Err(IntakeError::malformed(format!(
                "{name}: {value} is not a non-negative integer"
            ))),
            number => Ok(number),
        }
    }

    /// A list of texts.
    pub fn texts(&self, name: &str) -> Result<Option<Vec<String>>, IntakeError> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let texts = value
            .as_array()
            .map(|items| items.iter().map(|item| item.as_str().map(str::to_owned)));
        match texts.and_then(Iterator::collect) {
            None => Err(IntakeError::malformed(format!("{name}: a list of strings is expected"))),
            texts => Ok(texts),
        }
    }

    /// A boolean, which may also arrive as a text.
    pub fn flag(&self, name: &str) -> Result<Option<bool>, IntakeError> {
        match self.get(name) {
            None => Ok(None),
            Some(value) => match boolean(value) {
                Some(flag) => Ok(Some(flag)),
                None => Err(IntakeError::malformed(format!("{name}: true or false is expected"))),
            },
        }
    }
}

/// Refuses the names that are not known, and says which are.
pub fn refuse_unknown<'a>(given: impl Iterator<Item = &'a str>, known: &[&str]) -> Result<(), IntakeError> {
    let unknown: Vec<&str> = given.filter(|name| !known.contains(name)).collect();
    if unknown.is_empty() {
        return Ok(());
    }
    Err(IntakeError::malformed(format!(
        "this manager does not support {} here; the supported fields are {}",
        unknown.join(", "),
        if known.is_empty() {
            "none".into()
        } else {
            known.join(", ")
        }
    )))
}

/// What clients write for a boolean.
pub fn boolean(value: &Value) -> Option<bool> {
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
    fn fields_are_read_or_refused_by_name() {
        let Value::Object(fields) = json!({"a": "x", "b": "True", "c": null, "d": {"e": 1}, "f": 5}) else {
            unreachable!()
        };
        let body = Fields(fields);
        assert_eq!(body.text("a").unwrap(), Some("x"));
        assert_eq!(body.flag("b").unwrap(), Some(true));
        assert_eq!((body.text("c").unwrap(), body.flag("none").unwrap()), (None, None));
        assert_eq!(body.object("d").unwrap().unwrap()["e"], 1);
        assert!(body.text("f").is_err() && body.flag("f").is_err() && body.object("f").is_err());
        assert_eq!((body.number("f").unwrap(), body.number("c").unwrap()), (Some(5), None));
        assert!(body.number("a").is_err() && body.texts("a").is_err());
        assert!(body.only(&["a", "b", "c", "d", "f"]).is_ok());
        assert!(body.only(&["a", "b", "c", "d"]).is_err());
    }
}
