//! Labels of blueprints and deployments. Parses them from requests and blueprints, and converts them to the form that
//! is stored and returned by the API.

use conclave_executor::component::SOURCE_LABEL;
use conclave_model::stored::DeclaredLabels;
use conclave_model::{JsonObject, Label};
use conclave_runtime::clock;
use conclave_store::COMPONENT_LABEL;
use conclave_store::PROTECTION_LABEL;
use conclave_types::{ALLOW_REINSTALL_LABEL, APPROVAL_LABEL, UPDATE_BATCH_LABEL};
use serde_json::Value;
use unicode_normalization::UnicodeNormalization;

use crate::{Error, Result};

/// The label key that names a deployment's parent.
pub(crate) const PARENT_KEY: &str = "csys-obj-parent";
/// The label key that names a consumer of a deployment. These labels are kept when the deployment's labels are
/// replaced.
pub(crate) const CONSUMER_KEY: &str = "csys-consumer-id";
/// The key of a label that is never stored. It accompanies [`PROTECTION_LABEL`] when one deployment is read.
///
/// `cfy deployments labels delete` reads the labels and sends back the remaining ones, so its request does not name the
/// deleted label. A list that has this marker without the protection shows that the client has read the protection and
/// removed exactly that label. A list that was written without knowing of the protection has neither.
const PROTECTION_MARKER_KEY: &str = "csys-protection-marker";
/// Prefix of the keys that are reserved for the manager.
const RESERVED_PREFIX: &str = "csys-";
/// The reserved keys that users may set.
pub const ALLOWED_RESERVED_KEYS: [&str; 15] = [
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
    PROTECTION_LABEL,
    ALLOW_REINSTALL_LABEL,
    APPROVAL_LABEL,
    UPDATE_BATCH_LABEL,
];
/// The keys for geographic coordinates, each with its maximum absolute value in degrees.
const COORDINATE_LIMITS: [(&str, f64); 2] = [("csys-location-lat", 90.0), ("csys-location-long", 180.0)];
const MAX_LENGTH: usize = 256;

/// A list of key-value pairs with lowercase keys. A key may occur several times, but each pair is unique.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Labels(Vec<(String, String)>);

impl Labels {
    /// Parses the labels of a request: `[{"env": "prod"}, {"tier": ["a", "b"]}]` or
    /// `[{"key": "env", "value": "prod"}]`.
    pub(crate) fn from_request(items: &[JsonObject]) -> Result<Self> {
        let mut labels = Self::parse_with_marker(items)?;
        labels.remove_key(PROTECTION_MARKER_KEY);
        Ok(labels)
    }

    /// Returns whether a client has removed the deletion protection by name from the labels that it had read.
    pub(crate) fn request_ends_protection(items: &[JsonObject]) -> Result<bool> {
        let labels = Self::parse_with_marker(items)?;
        let has_key = |key: &str| labels.values(key).next().is_some();
        Ok(has_key(PROTECTION_MARKER_KEY) && !has_key(PROTECTION_LABEL))
    }

    pub(crate) fn set_protection(&mut self, is_protected: bool) {
        if is_protected {
            self.insert(PROTECTION_LABEL.to_owned(), "true".to_owned());
        } else {
            self.remove_key(PROTECTION_LABEL);
        }
    }

    fn remove_key(&mut self, key: &str) {
        self.0.retain(|(existing, _)| existing != key);
    }

    fn parse_with_marker(items: &[JsonObject]) -> Result<Self> {
        let mut labels = Self::default();
        for item in items {
            match (item.get("key"), item.get("value"), item.iter().next()) {
                (Some(Value::String(key)), Some(value), _) if item.len() == 2 => labels.add_all(key, value)?,
                (.., Some((key, value))) if item.len() == 1 => labels.add_all(key, value)?,
                _ => {
                    return Err(Error::bad_request(
                        r#"labels: a list of one-entry objects is expected, as in [{"env": "prod"}]"#,
                    ));
                }
            }
        }
        Ok(labels)
    }

    /// Adds the labels that a blueprint declares: `{"env": {"values": ["prod"]}}`. A null value, which a blank optional
    /// input gives, declares no label.
    pub(crate) fn with_declared(mut self, declared: &DeclaredLabels) -> Result<Self> {
        for (key, entry) in &declared.0 {
            let single = std::slice::from_ref(&entry.values);
            let values = entry.values.as_array().map_or(single, Vec::as_slice);
            for value in values.iter().filter(|value| !value.is_null()) {
                self.add(key, value)?;
            }
        }
        self.remove_key(PROTECTION_MARKER_KEY);
        Ok(self)
    }

    /// Adds the stored labels of another resource.
    pub(crate) fn with_stored(mut self, stored: &[Label]) -> Self {
        for label in stored {
            self.insert(label.key.clone(), label.value.clone());
        }
        self
    }

    pub(crate) fn with_all(mut self, other: &Self) -> Self {
        for (key, value) in &other.0 {
            self.insert(key.clone(), value.clone());
        }
        self
    }

    pub(crate) fn contains(&self, stored: &Label) -> bool {
        self.0.iter().any(|label| is_same(label, stored))
    }

    /// Returns the values that could hold a secret. A parent's ID is public, and a digest equals one only by chance.
    pub(crate) fn free_values(&self) -> Value {
        let is_free = |(key, _): &&(String, String)| ![PARENT_KEY, SOURCE_LABEL].contains(&key.as_str());
        self.0.iter().filter(is_free).map(|(_, value)| value.as_str()).collect()
    }

    /// Removes the labels that are already in `stored`.
    pub(crate) fn without(mut self, stored: &[Label]) -> Self {
        self.0
            .retain(|label| !stored.iter().any(|existing| is_same(label, existing)));
        self
    }

    /// Returns the labels to store when these replace `stored`. Labels that remain keep their creation time and
    /// creator.
    pub(crate) fn replace_stored(&self, mut stored: Vec<Label>, creator: &str) -> Vec<Label> {
        stored.retain(|existing| existing.key == CONSUMER_KEY || self.contains(existing));
        let added = self.clone().without(&stored).created_by(creator);
        [stored, added].concat()
    }

    fn add_all(&mut self, key: &str, value: &Value) -> Result<()> {
        match value {
            Value::Array(values) => values.iter().try_for_each(|value| self.add(key, value)),
            single => self.add(key, single),
        }
    }

    fn add(&mut self, key: &str, value: &Value) -> Result<()> {
        let key = parse_key(key)?;
        let is_internal = key == COMPONENT_LABEL || key == PROTECTION_MARKER_KEY;
        if key.starts_with(RESERVED_PREFIX) && !ALLOWED_RESERVED_KEYS.contains(&key.as_str()) && !is_internal {
            return Err(Error::bad_request(format!(
                "the label key {key} is reserved for internal use: the allowed keys that begin with {RESERVED_PREFIX} \
                 are {}",
                ALLOWED_RESERVED_KEYS.join(", ")
            )));
        }
        let value = parse_value(&key, value)?;
        if key == PROTECTION_LABEL && value != "true" {
            return Err(Error::bad_request(format!(
                "the value {value:?} of label {key} must be \"true\": delete the label to turn the protection off"
            )));
        }
        if key == APPROVAL_LABEL && value != "true" {
            return Err(Error::bad_request(format!(
                "the value {value:?} of label {key} must be \"true\""
            )));
        }
        if key == UPDATE_BATCH_LABEL {
            let batch = value.parse::<conclave_executor::UpdateBatch>();
            batch.map_err(|error| Error::bad_request(error.to_string()))?;
        }
        let is_out_of_range = |max: f64| !value.parse().is_ok_and(|degrees: f64| degrees.abs() <= max);
        if let Some((_, max)) = COORDINATE_LIMITS
            .iter()
            .find(|(name, max)| *name == key && is_out_of_range(*max))
        {
            return Err(Error::bad_request(format!(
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
    pub(crate) fn created_by(self, creator: &str) -> Vec<Label> {
        let created_at = format!("{:.3}", clock::now());
        let label = |(key, value)| Label {
            key,
            value,
            created_at: Some(created_at.clone()),
            created_by: Some(creator.to_owned().into()),
        };
        self.0.into_iter().map(label).collect()
    }
}

/// Adds the label [`PROTECTION_MARKER_KEY`] to the labels of a protected deployment.
pub(crate) fn add_protection_marker(labels: &mut Vec<Label>) {
    if let Some(protection) = labels.iter().find(|label| label.key == PROTECTION_LABEL) {
        let marker = Label {
            key: PROTECTION_MARKER_KEY.to_owned(),
            ..protection.clone()
        };
        labels.push(marker);
    }
}

/// Validates a key and converts it to lowercase.
pub(crate) fn parse_key(key: &str) -> Result<String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~".contains(c);
    if key.is_empty() || key.len() > MAX_LENGTH || !key.chars().all(is_allowed) {
        return Err(Error::bad_request(format!(
            "the label key `{}` is empty, too long or contains illegal characters: use 1 to {MAX_LENGTH} \
             letters, digits, `-`, `.`, `_` and `~`",
            key.escape_debug()
        )));
    }
    Ok(key.to_lowercase())
}

/// Validates and normalizes a value of the label `key`.
pub(crate) fn parse_value(key: &str, value: &Value) -> Result<String> {
    let text = value
        .as_str()
        .ok_or_else(|| Error::bad_request(format!("the value {value} of label {key} is not a string")))?;
    // NFKC normalization makes equivalent Unicode strings compare equal.
    let text: String = text.nfkc().collect();
    let is_forbidden = |c: char| c.is_control() || c == '"';
    if text.chars().count() > MAX_LENGTH || text.contains(is_forbidden) {
        return Err(Error::bad_request(format!(
            "the value {text:?} of label {key} is too long or contains illegal characters: use at most \
             {MAX_LENGTH} characters, without quotation marks or control characters"
        )));
    }
    Ok(text)
}

fn is_same((key, value): &(String, String), stored: &Label) -> bool {
    stored.key == *key && stored.value == *value
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(labels: Value) -> Result<Labels> {
        Labels::from_request(&serde_json::from_value::<Vec<JsonObject>>(labels).unwrap())
    }

    #[test]
    fn parses_both_request_formats() {
        let labels = parse(json!([{"Team": "roses"}, {"tier": ["a", "b"]}, {"key": "tier", "value": "a"}])).unwrap();
        let declared = conclave_model::stored::read(&json!({"soil": {"values": ["clay", null]}}));
        let labels = labels.with_declared(&declared).unwrap();
        assert_eq!(labels.values("tier").collect::<Vec<_>>(), ["a", "b"]);
        let stored = labels.created_by("admin");
        let pairs: Vec<_> = stored.iter().map(|label| (&*label.key, &*label.value)).collect();
        assert_eq!(
            pairs,
            [("team", "roses"), ("tier", "a"), ("tier", "b"), ("soil", "clay")]
        );
    }

    #[test]
    fn kept_labels_retain_creation_time_and_creator() {
        let label = |key: &str, value: &str| json!({"key": key, "value": value, "created_by": "ada"});
        let stored = json!([label("team", "roses"), label("tier", "a"), label(CONSUMER_KEY, "shop")]);
        let stored: Vec<Label> = serde_json::from_value(stored).unwrap();
        let requested = parse(json!([{"tier": "b"}, {"team": "\u{ff52}oses"}])).unwrap();
        let [first, second, added] = &requested.replace_stored(stored.clone(), "ben")[..] else {
            panic!("three labels are expected");
        };
        assert_eq!([first, second], [&stored[0], &stored[2]]);
        assert_eq!((&*added.value, added.created_by.as_deref()), ("b", Some("ben")));
    }

    #[test]
    fn invalid_labels_are_rejected() {
        assert!(parse(json!([{"csys-location-lat": "-90"}, {"csys-location-long": "179.5"}])).is_ok());
        for invalid in [
            json!({"a": "b", "c": "d"}),
            json!({"a b": "c"}),
            json!({"a": 1}),
            json!({"a": "say \"x\""}),
            json!({"csys-own": "x"}),
            json!({"csys-deletion-protection": "false"}),
            json!({"csys-location-lat": "90.5"}),
            json!({"csys-location-long": "NaN"}),
        ] {
            assert!(parse(json!([invalid])).is_err(), "{invalid}");
        }
    }
}
