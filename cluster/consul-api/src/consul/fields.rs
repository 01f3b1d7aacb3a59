//! Parses request bodies as Consul does: field names are case-insensitive and unknown fields are ignored
//! (docs/reference/consul.md#conventions). Keys that the client defines, such as those of metadata, are left unchanged.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};

use super::duration;
use super::error::ApiError;

/// A JSON object with case-insensitive field lookup.
pub(super) struct Fields<'a>(&'a Map<String, Value>);

/// Parses a body as a JSON object. An empty body is an empty object.
pub(super) fn object(body: &[u8]) -> Result<Map<String, Value>, ApiError> {
    if body.iter().all(u8::is_ascii_whitespace) {
        return Ok(Map::new());
    }
    match serde_json::from_slice(body) {
        Ok(Value::Object(object)) => Ok(object),
        Ok(_) => Err(ApiError::BadRequest(
            "Request decode failed: an object is expected".into(),
        )),
        Err(error) => Err(ApiError::BadRequest(format!("Request decode failed: {error}"))),
    }
}

/// Compares field names, ignoring case and underscores: `ServiceID`, `serviceid` and `service_id` are equal.
fn names_match(left: &str, right: &str) -> bool {
    let letters = |text: &str| -> Vec<u8> {
        let letters = text.bytes().filter(|byte| *byte != b'_');
        letters.map(|byte| byte.to_ascii_lowercase()).collect()
    };
    letters(left) == letters(right)
}

impl<'a> Fields<'a> {
    pub(super) fn new(object: &'a Map<String, Value>) -> Self {
        Self(object)
    }

    /// Returns the fields of `value`, which must be an object.
    pub(super) fn from_value(value: &'a Value) -> Result<Self, ApiError> {
        let malformed = || ApiError::BadRequest("Request decode failed: an object is expected".into());
        value.as_object().map(Self).ok_or_else(malformed)
    }

    /// Returns a field. A null field counts as absent.
    pub(super) fn get(&self, name: &str) -> Option<&'a Value> {
        let found = self.0.iter().find(|(key, _)| names_match(key, name));
        found.map(|(_, value)| value).filter(|value| !value.is_null())
    }

    fn type_error(name: &str, expected: &str) -> ApiError {
        ApiError::BadRequest(format!("Request decode failed: {name}: {expected} is expected"))
    }

    pub(super) fn string(&self, name: &str) -> Result<Option<String>, ApiError> {
        let string = |value: &Value| {
            value
                .as_str()
                .map(str::to_owned)
                .ok_or_else(|| Self::type_error(name, "text"))
        };
        self.get(name).map(string).transpose()
    }

    pub(super) fn string_or_empty(&self, name: &str) -> Result<String, ApiError> {
        Ok(self.string(name)?.unwrap_or_default())
    }

    pub(super) fn flag(&self, name: &str) -> Result<bool, ApiError> {
        match self.get(name) {
            None => Ok(false),
            Some(value) => value.as_bool().ok_or_else(|| Self::type_error(name, "true or false")),
        }
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let number = |value: &Value| value.as_u64().ok_or_else(|| Self::type_error(name, "a number"));
        self.get(name).map(number).transpose()
    }

    /// Parses a duration string. A plain number means nanoseconds, as in Go's JSON encoding.
    pub(super) fn duration(&self, name: &str) -> Result<Option<Duration>, ApiError> {
        let read = |value: &Value| match value {
            Value::String(string) if string.is_empty() => Ok(None),
            Value::String(string) => duration::parse(string)
                .map(Some)
                .ok_or_else(|| Self::type_error(name, "a duration such as 10s")),
            Value::Number(number) => number
                .as_u64()
                .map(|nanos| Some(Duration::from_nanos(nanos)))
                .ok_or_else(|| Self::type_error(name, "a duration such as 10s")),
            _ => Err(Self::type_error(name, "a duration such as 10s")),
        };
        Ok(self.get(name).map(read).transpose()?.flatten())
    }

    pub(super) fn list(&self, name: &str) -> Result<Option<&'a Vec<Value>>, ApiError> {
        let list = |value: &'a Value| value.as_array().ok_or_else(|| Self::type_error(name, "a list"));
        self.get(name).map(list).transpose()
    }

    pub(super) fn strings(&self, name: &str) -> Result<Option<Vec<String>>, ApiError> {
        let string = |value: &Value| {
            value
                .as_str()
                .map(str::to_owned)
                .ok_or_else(|| Self::type_error(name, "a list of strings"))
        };
        let strings = |list: &Vec<Value>| list.iter().map(string).collect();
        self.list(name)?.map(strings).transpose()
    }

    /// Parses an object whose keys the client defines.
    pub(super) fn map<T>(
        &self,
        name: &str,
        read: impl Fn(&'a Value) -> Result<T, ApiError>,
    ) -> Result<BTreeMap<String, T>, ApiError> {
        let Some(value) = self.get(name) else {
            return Ok(BTreeMap::new());
        };
        let object = value.as_object().ok_or_else(|| Self::type_error(name, "an object"))?;
        let pair = |(key, value): (&String, &'a Value)| Ok((key.clone(), read(value)?));
        object.iter().map(pair).collect()
    }

    pub(super) fn string_map(&self, name: &str) -> Result<BTreeMap<String, String>, ApiError> {
        self.map(name, |value| {
            let string = value.as_str().map(str::to_owned);
            string.ok_or_else(|| Self::type_error(name, "an object with string values"))
        })
    }
}
