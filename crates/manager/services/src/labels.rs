//! Labels of blueprints and deployments. Parses them from requests and blueprints, and converts them to the JSON that
//! is stored and returned by the API.

use serde_json::{Map, Value, json};
use unicode_normalization::UnicodeNormalization;

use crate::error::ResourceServiceError;

/// The label key that names a deployment's parent.
pub(crate) const PARENT_KEY: &str = "csys-obj-parent";
/// The label key that names a consumer of a deployment. These labels are kept when the deployment's labels are
/// replaced.
const CONSUMER_KEY: &str = "csys-consumer-id";
/// Prefix of the keys that are reserved for the manager.
const RESERVED_PREFIX: &str = "csys-";
/// The reserved keys that users may set.
pub const ALLOWED_RESERVED_KEYS: [&str; 11] = [
    "csys-obj-name",
    "csys-obj-type",
    "csys-env-type",
    "csys-wrcp-services",
    "csys-wrcp-group-id",
    "csys-location-name",
    "csys-location-lat",
    "csys-location-long",
    PARENT_KEY,
    "csys-environment",
    CONSUMER_KEY,
];
/// The keys for geographic coordinates, each with its maximum absolute value in degrees.
const COORDINATE_LIMITS: [(&str, f64); 2] = [("csys-location-lat", 90.0), ("csys-location-long", 180.0)];
const MAX_LENGTH: usize = 256;

/// A list of key-value pairs with lowercase keys. A key may occur several times, but each pair is unique.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Labels(Vec<(String, String)>);

impl Labels {
    /// Parses the labels of a request: `[{"env": "prod"}, {"tier": ["a", "b"]}]` or
    /// `[{"key": "env", "value": "prod"}]`.
    ///
    /// # Errors
    /// [`ResourceServiceError::Malformed`] if the labels have neither form, or if a key or value is not allowed.
    pub fn from_request(input: &Value) -> Result<Self, ResourceServiceError> {
        let malformed = || {
            ResourceServiceError::malformed(
                "labels: a list of one-entry objects is expected, as in [{\"env\": \"prod\"}]",
            )
        };
        let mut labels = Self::default();
        let items = match input {
            Value::Null => return Ok(labels),
            Value::Array(items) => items,
            _ => return Err(malformed()),
        };
        for item in items {
            let item = item.as_object().ok_or_else(malformed)?;
            let (key, value) = match (item.get("key").and_then(Value::as_str), item.get("value")) {
                (Some(key), Some(value)) if item.len() == 2 => (key, value),
                _ if item.len() == 1 => item
                    .iter()
                    .next()
                    .map(|(key, value)| (key.as_str(), value))
                    .ok_or_else(malformed)?,
                _ => return Err(malformed()),
            };
            labels.add_all(key, value)?;
        }
        Ok(labels)
    }

    /// Adds the labels that a blueprint declares: `{"env": {"values": ["prod"]}}`.
    pub(crate) fn with_declared(mut self, declared: &Value) -> Result<Self, ResourceServiceError> {
        for (key, entry) in declared.as_object().unwrap_or(&Map::new()) {
            self.add_all(key, &entry["values"])?;
        }
        Ok(self)
    }

    /// Adds the stored labels of another resource.
    pub(crate) fn with_stored(mut self, stored: &Value) -> Self {
        for label in stored.as_array().into_iter().flatten() {
            if let (Some(key), Some(value)) = (label["key"].as_str(), label["value"].as_str()) {
                self.insert(key.to_owned(), value.to_owned());
            }
        }
        self
    }

    /// Removes the labels that are already in `stored`.
    #[must_use]
    pub fn without(mut self, stored: &Value) -> Self {
        let stored = stored.as_array().map(Vec::as_slice).unwrap_or_default();
        self.0
            .retain(|label| !stored.iter().any(|existing| is_same(label, existing)));
        self
    }

    /// Returns the JSON to store when these labels replace `stored`. Labels that remain keep their creation time and
    /// creator.
    pub fn replace_stored(&self, stored: &Value, creator: &str, now: jiff::Timestamp) -> Value {
        let is_kept =
            |existing: &&Value| existing["key"] == CONSUMER_KEY || self.0.iter().any(|label| is_same(label, existing));
        let kept = stored.as_array().into_iter().flatten().filter(is_kept).cloned();
        kept.chain(self.clone().without(stored).json_entries(creator, now))
            .collect()
    }

    fn add_all(&mut self, key: &str, value: &Value) -> Result<(), ResourceServiceError> {
        match value {
            Value::Array(values) => values.iter().try_for_each(|value| self.add(key, value)),
            single => self.add(key, single),
        }
    }

    fn add(&mut self, key: &str, value: &Value) -> Result<(), ResourceServiceError> {
        let key = parse_key(key)?;
        if key.starts_with(RESERVED_PREFIX) && !ALLOWED_RESERVED_KEYS.contains(&key.as_str()) {
            return Err(ResourceServiceError::malformed(format!(
                "the label key {key} is reserved for internal use: the allowed keys that begin with {RESERVED_PREFIX} are {}",
                ALLOWED_RESERVED_KEYS.join(", ")
            )));
        }
        let value = parse_value(&key, value)?;
        let is_out_of_range = |max: f64| !value.parse().is_ok_and(|degrees: f64| degrees.abs() <= max);
        if let Some((_, max)) = COORDINATE_LIMITS
            .iter()
            .find(|(name, max)| *name == key && is_out_of_range(*max))
        {
            return Err(ResourceServiceError::malformed(format!(
                "the value {value:?} of label {key} must be a number of degrees from -{max} to {max}"
            )));
        }
        self.insert(key, value);
        Ok(())
    }

    fn insert(&mut self, key: String, value: String) {
        let pair = (key, value);
        if !self.0.contains(&pair) {
            self.0.push(pair);
        }
    }

    pub(crate) fn into_pairs(self) -> impl Iterator<Item = (String, String)> {
        self.0.into_iter()
    }

    /// Returns the values of a key.
    pub(crate) fn values(&self, key: &str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |(existing, _)| existing == key)
            .map(|(_, value)| value.as_str())
    }

    /// Returns the labels as they are stored and returned by the API.
    pub fn to_json(&self, creator: &str, now: jiff::Timestamp) -> Value {
        self.json_entries(creator, now).collect()
    }

    pub(crate) fn json_entries(&self, creator: &str, now: jiff::Timestamp) -> impl Iterator<Item = Value> {
        let created_at = now.strftime("%Y-%m-%dT%H:%M:%S.%3fZ").to_string();
        let pairs = self.0.iter();
        pairs.map(
            move |(key, value)| json!({"key": key, "value": value, "created_at": created_at, "created_by": creator}),
        )
    }
}

/// Validates a key and converts it to lowercase.
pub(crate) fn parse_key(key: &str) -> Result<String, ResourceServiceError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~".contains(c);
    if key.is_empty() || key.len() > MAX_LENGTH || !key.chars().all(is_allowed) {
        return Err(ResourceServiceError::malformed(format!(
            "the label key `{}` is empty, too long or contains illegal characters: use 1 to {MAX_LENGTH} \
             letters, digits, `-`, `.`, `_` and `~`",
            key.escape_debug()
        )));
    }
    Ok(key.to_lowercase())
}

/// Validates and normalizes a value of the label `key`.
pub(crate) fn parse_value(key: &str, value: &Value) -> Result<String, ResourceServiceError> {
    let text = value
        .as_str()
        .ok_or_else(|| ResourceServiceError::malformed(format!("the value {value} of label {key} is not a string")))?;
    // NFKC normalization makes equivalent Unicode strings compare equal.
    let text: String = text.nfkc().collect();
    let is_forbidden = |c: char| c.is_control() || c == '"';
    if text.is_empty() || text.chars().count() > MAX_LENGTH || text.contains(is_forbidden) {
        return Err(ResourceServiceError::malformed(format!(
            "the value {text:?} of label {key} is empty, too long or contains illegal characters: use 1 to \
             {MAX_LENGTH} characters, without quotation marks or control characters"
        )));
    }
    Ok(text)
}

fn is_same((key, value): &(String, String), stored: &Value) -> bool {
    stored["key"] == **key && stored["value"] == **value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_both_request_formats() {
        let labels =
            Labels::from_request(&json!([{"Team": "roses"}, {"tier": ["a", "b"]}, {"key": "tier", "value": "a"}]))
                .unwrap();
        let labels = labels.with_declared(&json!({"soil": {"values": ["clay"]}})).unwrap();
        let stored = labels.to_json("admin", jiff::Timestamp::UNIX_EPOCH);
        let pairs: Vec<(&str, &str)> = stored
            .as_array()
            .unwrap()
            .iter()
            .map(|label| (label["key"].as_str().unwrap(), label["value"].as_str().unwrap()))
            .collect();
        assert_eq!(
            pairs,
            [("team", "roses"), ("tier", "a"), ("tier", "b"), ("soil", "clay")]
        );
        assert_eq!(stored[0]["created_at"], "1970-01-01T00:00:00.000Z");
        assert_eq!(labels.values("tier").collect::<Vec<_>>(), ["a", "b"]);
    }

    #[test]
    fn kept_labels_retain_creation_time_and_creator() {
        let label = |key: &str, value: &str| json!({"key": key, "value": value, "created_by": "ada"});
        let stored = json!([label("team", "roses"), label("tier", "a"), label(CONSUMER_KEY, "shop")]);
        let requested = Labels::from_request(&json!([{"tier": "b"}, {"team": "\u{ff52}oses"}])).unwrap();
        let replaced = requested.replace_stored(&stored, "ben", jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(replaced[0], stored[0]);
        assert_eq!(replaced[1], stored[2]);
        assert_eq!(
            (replaced[2]["value"].as_str(), replaced[2]["created_by"].as_str()),
            (Some("b"), Some("ben"))
        );
        assert_eq!(replaced.as_array().unwrap().len(), 3);
    }

    #[test]
    fn invalid_labels_are_rejected() {
        assert!(Labels::from_request(&json!([{"csys-location-lat": "-90"}, {"csys-location-long": "179.5"}])).is_ok());
        for invalid in [
            json!({"a": "b"}),
            json!(["a"]),
            json!([{"a": "b", "c": "d"}]),
            json!([{"a b": "c"}]),
            json!([{"a": 1}]),
            json!([{"a": "say \"x\""}]),
            json!([{"csys-own": "x"}]),
            json!([{"csys-location-lat": "90.5"}]),
            json!([{"csys-location-long": "NaN"}]),
        ] {
            assert!(Labels::from_request(&invalid).is_err(), "{invalid}");
        }
    }
}
