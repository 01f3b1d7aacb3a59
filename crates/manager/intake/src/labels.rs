//! Labels of blueprints and deployments: from requests and blueprints to what is stored and shown.

use serde_json::{Map, Value, json};
use unicode_normalization::UnicodeNormalization;

use crate::error::IntakeError;

/// Names the deployment that another one belongs to.
pub(crate) const PARENT: &str = "csys-obj-parent";
/// Names who uses a deployment. Whoever replaces its labels leaves these.
const CONSUMER: &str = "csys-consumer-id";
/// Keys with this prefix belong to the manager.
const RESERVED: &str = "csys-";
/// The keys with that prefix that users may set.
pub const ALLOWED: [&str; 11] = [
    "csys-obj-name",
    "csys-obj-type",
    "csys-env-type",
    "csys-wrcp-services",
    "csys-wrcp-group-id",
    "csys-location-name",
    "csys-location-lat",
    "csys-location-long",
    PARENT,
    "csys-environment",
    CONSUMER,
];
/// Keys that say where something is, and how far their values go.
const DEGREES: [(&str, f64); 2] = [("csys-location-lat", 90.0), ("csys-location-long", 180.0)];
const CHARACTERS_MAX: usize = 256;

/// Keys in small letters, each with one value; a key may come several times, a pair only once.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Labels(Vec<(String, String)>);

impl Labels {
    /// Reads the labels of a request: `[{"env": "prod"}, {"tier": ["a", "b"]}]`, or `[{"key": "env", "value": "prod"}]`.
    ///
    /// # Errors
    /// [`IntakeError::Malformed`] when it is neither, or a key or value is not allowed.
    pub fn of_request(given: &Value) -> Result<Self, IntakeError> {
        let malformed =
            || IntakeError::malformed("labels: a list of one-entry objects is expected, as in [{\"env\": \"prod\"}]");
        let mut labels = Self::default();
        let items = match given {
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
    pub(crate) fn with_declared(mut self, declared: &Value) -> Result<Self, IntakeError> {
        for (key, entry) in declared.as_object().unwrap_or(&Map::new()) {
            self.add_all(key, &entry["values"])?;
        }
        Ok(self)
    }

    /// Adds labels that are stored with something else.
    pub(crate) fn with_stored(mut self, stored: &Value) -> Self {
        for label in stored.as_array().into_iter().flatten() {
            if let (Some(key), Some(value)) = (label["key"].as_str(), label["value"].as_str()) {
                self.put(key.to_owned(), value.to_owned());
            }
        }
        self
    }

    /// Those that are not among `stored` ones.
    #[must_use]
    pub fn without(mut self, stored: &Value) -> Self {
        let stored = stored.as_array().map(Vec::as_slice).unwrap_or_default();
        self.0.retain(|label| !stored.iter().any(|known| is_same(label, known)));
        self
    }

    /// What is stored when these replace `stored` ones: what stays keeps its date and its creator.
    pub fn in_place_of(&self, stored: &Value, creator: &str, now: jiff::Timestamp) -> Value {
        let stays = |known: &&Value| known["key"] == CONSUMER || self.0.iter().any(|label| is_same(label, known));
        let staying = stored.as_array().into_iter().flatten().filter(stays).cloned();
        staying
            .chain(self.clone().without(stored).shown(creator, now))
            .collect()
    }

    fn add_all(&mut self, key: &str, value: &Value) -> Result<(), IntakeError> {
        match value {
            Value::Array(values) => values.iter().try_for_each(|value| self.add(key, value)),
            single => self.add(key, single),
        }
    }

    fn add(&mut self, key: &str, value: &Value) -> Result<(), IntakeError> {
        let key = read_key(key)?;
        if key.starts_with(RESERVED) && !ALLOWED.contains(&key.as_str()) {
            return Err(IntakeError::malformed(format!(
                "the label key {key} is reserved for internal use: the allowed keys that begin with {RESERVED} are {}",
                ALLOWED.join(", ")
            )));
        }
        let value = read_value(&key, value)?;
        let is_beyond = |most: f64| !value.parse().is_ok_and(|degrees: f64| degrees.abs() <= most);
        if let Some((_, most)) = DEGREES.iter().find(|(name, most)| *name == key && is_beyond(*most)) {
            return Err(IntakeError::malformed(format!(
                "the value {value:?} of label {key} must be a number of degrees from -{most} to {most}"
            )));
        }
        self.put(key, value);
        Ok(())
    }

    fn put(&mut self, key: String, value: String) {
        let pair = (key, value);
        if !self.0.contains(&pair) {
            self.0.push(pair);
        }
    }

    pub(crate) fn into_pairs(self) -> impl Iterator<Item = (String, String)> {
        self.0.into_iter()
    }

    /// The values of a key.
    pub(crate) fn values(&self, key: &str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |(known, _)| known == key)
            .map(|(_, value)| value.as_str())
    }

    /// As they are stored and shown.
    pub fn to_json(&self, creator: &str, now: jiff::Timestamp) -> Value {
        self.shown(creator, now).collect()
    }

    pub(crate) fn shown(&self, creator: &str, now: jiff::Timestamp) -> impl Iterator<Item = Value> {
        let at = now.strftime("%Y-%m-%dT%H:%M:%S.%3fZ").to_string();
        let pairs = self.0.iter();
        pairs.map(move |(key, value)| json!({"key": key, "value": value, "created_at": at, "created_by": creator}))
    }
}

/// A key as it is stored.
pub(crate) fn read_key(key: &str) -> Result<String, IntakeError> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "-._~".contains(c);
    if key.is_empty() || key.len() > CHARACTERS_MAX || !key.chars().all(fits) {
        return Err(IntakeError::malformed(format!(
            "the label key `{}` is empty, too long or contains illegal characters: use 1 to {CHARACTERS_MAX} \
             letters, digits, `-`, `.`, `_` and `~`",
            key.escape_debug()
        )));
    }
    Ok(key.to_lowercase())
}

/// A value of this key as it is stored.
pub(crate) fn read_value(key: &str, value: &Value) -> Result<String, IntakeError> {
    let text = value
        .as_str()
        .ok_or_else(|| IntakeError::malformed(format!("the value {value} of label {key} is not a string")))?;
    // What looks the same is the same.
    let text: String = text.nfkc().collect();
    let refused = |c: char| c.is_control() || c == '"';
    if text.is_empty() || text.chars().count() > CHARACTERS_MAX || text.contains(refused) {
        return Err(IntakeError::malformed(format!(
            "the value {text:?} of label {key} is empty, too long or contains illegal characters: use 1 to \
             {CHARACTERS_MAX} characters, without quotation marks or control characters"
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
    fn both_forms_of_requests_are_read() {
        let labels =
            Labels::of_request(&json!([{"Team": "roses"}, {"tier": ["a", "b"]}, {"key": "tier", "value": "a"}]))
                .unwrap();
        let labels = labels.with_declared(&json!({"soil": {"values": ["clay"]}})).unwrap();
        let shown = labels.to_json("admin", jiff::Timestamp::UNIX_EPOCH);
        let pairs: Vec<(&str, &str)> = shown
            .as_array()
            .unwrap()
            .iter()
            .map(|label| (label["key"].as_str().unwrap(), label["value"].as_str().unwrap()))
            .collect();
        assert_eq!(
            pairs,
            [("team", "roses"), ("tier", "a"), ("tier", "b"), ("soil", "clay")]
        );
        assert_eq!(shown[0]["created_at"], "1970-01-01T00:00:00.000Z");
        assert_eq!(labels.values("tier").collect::<Vec<_>>(), ["a", "b"]);
    }

    #[test]
    fn what_stays_keeps_its_date_and_its_creator() {
        let label = |key: &str, value: &str| json!({"key": key, "value": value, "created_by": "ada"});
        let stored = json!([label("team", "roses"), label("tier", "a"), label(CONSUMER, "shop")]);
        let given = Labels::of_request(&json!([{"tier": "b"}, {"team": "\u{ff52}oses"}])).unwrap();
        let now = given.in_place_of(&stored, "ben", jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(now[0], stored[0]);
        assert_eq!(now[1], stored[2]);
        assert_eq!(
            (now[2]["value"].as_str(), now[2]["created_by"].as_str()),
            (Some("b"), Some("ben"))
        );
        assert_eq!(now.as_array().unwrap().len(), 3);
    }

    #[test]
    fn what_is_no_label_is_refused() {
        assert!(Labels::of_request(&json!([{"csys-location-lat": "-90"}, {"csys-location-long": "179.5"}])).is_ok());
        for wrong in [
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
            assert!(Labels::of_request(&wrong).is_err(), "{wrong}");
        }
    }
}
