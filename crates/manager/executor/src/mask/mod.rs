//! Masks the secrets that have reached a deployment in whatever its operations produce
//! (docs/security/secrets.md#masking).
//!
//! A value is recorded before an operation receives it, so a mask that is loaded after the output exists is complete.

mod cache;
mod execution;
mod loader;
mod matcher;
mod properties;
mod recorder;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use conclave_blueprint::functions::MASK;
use conclave_operations::OperationError;
use conclave_secrets::SecretError;
use conclave_store::{Masked, Progress, StoreError};
use conclave_types::{EventKind, EventRecord, InstallToken};
use serde_json::{Map, Value};

pub(crate) use self::execution::ExecutionMask;
pub(crate) use self::loader::MaskLoader;
use self::matcher::Matcher;
pub use self::matcher::SecretValue;
pub use self::properties::{PropertyMask, PropertyMasks};
pub use self::recorder::SecretRecorder;
pub(crate) use self::recorder::remember_deployment;

/// The fields of an error's cause, which clients need even if a secret happens to be one of these words.
const CAUSE_FIELDS: [&str; 3] = ["message", "type", "traceback"];
/// The parts of a stored error that an operation has written.
const ERROR_TEXTS: [&str; 4] = [
    "/message",
    "/traceback",
    "/exception_type",
    "/known_exception_type_kwargs/causes",
];

/// The mask of one deployment. Only this type creates [`Masked`] values from the output of operations.
#[derive(Clone)]
pub(crate) struct DeploymentMask {
    matchers: Vec<Arc<Matcher>>,
}

fn store_error(error: SecretError) -> StoreError {
    match error {
        SecretError::Store(error) => error,
        SecretError::Unavailable(reason) => StoreError::Unavailable(reason),
        other => StoreError::Internal(other.to_string()),
    }
}

/// Returns whether a value is more than null, a boolean or an empty collection.
pub(crate) fn may_contain_secret(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(_) => false,
        Value::Number(_) => true,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => items.iter().any(may_contain_secret),
        Value::Object(fields) => !fields.is_empty(),
    }
}

/// Returns whether a value in these parameters is long enough for a mask to match it.
pub(crate) fn has_confidential_values(parameters: &Value) -> bool {
    let mut has_long_text = false;
    for value in parameters.as_object().into_iter().flat_map(Map::values) {
        for_each_text(value, &mut |text| {
            has_long_text |= text.len() >= matcher::MIN_PATTERN_BYTES
        });
    }
    has_long_text
}

#[expect(clippy::disallowed_methods, reason = "the callers have just applied the mask")]
fn masked<T>(value: T) -> Masked<T> {
    Masked::unchecked(value)
}

impl DeploymentMask {
    const EMPTY: Self = Self { matchers: Vec::new() };

    pub(crate) fn text(&self, mut text: String) -> Masked<String> {
        InstallToken::conceal_in(&mut text);
        self.apply(&mut text);
        masked(text)
    }

    pub(crate) fn event(&self, mut event: EventRecord) -> Masked<EventRecord> {
        self.apply_to_event(&mut event);
        masked(event)
    }

    /// Masks the events and errors of a step. The results stay, because code reads them again: no route shows those of
    /// tasks, and those of checks are masked for each reader as properties.
    pub(crate) fn progress(&self, mut progress: Progress) -> Masked<Progress> {
        for event in &mut progress.events {
            self.apply_to_event(event);
        }
        for error in progress
            .transitions
            .iter_mut()
            .filter_map(|transition| transition.error.as_mut())
        {
            for pointer in ERROR_TEXTS {
                if let Some(text) = error.pointer_mut(pointer) {
                    InstallToken::conceal_all(text);
                    self.apply_to_json(text);
                }
            }
        }
        masked(progress)
    }

    /// Masks an error before a workflow quotes or reformats it.
    pub(crate) fn apply_to_error(&self, error: &mut OperationError) {
        for cause in &mut error.causes {
            self.apply(&mut cause.message);
            self.apply(&mut cause.traceback);
        }
        self.apply(&mut error.message);
        error.traceback.iter_mut().for_each(|text| self.apply(text));
    }

    /// Masks strings, numbers and keys. The entries of an object keep their number and their order.
    pub(crate) fn apply_to_json(&self, value: &mut Value) {
        match value {
            Value::String(text) => self.apply(text),
            // Only tokens can match, so numbers and keys are not copied.
            Value::Number(_) if self.matchers.is_empty() => {}
            Value::Object(fields) if self.matchers.is_empty() => {
                fields.values_mut().for_each(|field| self.apply_to_json(field));
            }
            Value::Number(number) => {
                // A longer number, such as a timestamp, contains the digits of a secret only by chance.
                let mut digits = number.to_string();
                self.apply(&mut digits);
                if !digits.trim_end_matches(".0").contains(|c: char| c.is_ascii_digit()) || digits.contains(' ') {
                    *value = MASK.into();
                }
            }
            Value::Array(items) => items.iter_mut().for_each(|item| self.apply_to_json(item)),
            Value::Object(fields) => *fields = self.masked_fields(std::mem::take(fields)),
            Value::Null | Value::Bool(_) => {}
        }
    }

    fn masked_fields(&self, fields: Map<String, Value>) -> Map<String, Value> {
        let mut result = Map::with_capacity(fields.len());
        for (mut key, mut field) in fields {
            if !CAUSE_FIELDS.contains(&key.as_str()) {
                self.apply(&mut key);
            }
            while result.contains_key(&key) {
                key = format!("{key} ({})", result.len() + 1);
            }
            self.apply_to_json(&mut field);
            result.insert(key, field);
        }
        result
    }

    fn apply_to_event(&self, event: &mut EventRecord) {
        InstallToken::conceal_in(&mut event.message);
        self.apply(&mut event.message);
        if let EventKind::Log { logger, .. } = &mut event.kind {
            self.apply(logger);
        }
        if let Some(causes) = &mut event.error_causes {
            InstallToken::conceal_all(causes);
            self.apply_to_json(causes);
        }
    }

    fn apply(&self, text: &mut String) {
        matcher::replace_all(&self.matchers, text);
    }

    /// Returns the secrets of which any part occurs in these values.
    pub(crate) fn secrets_in(&self, values: &[&Value]) -> Vec<SecretValue> {
        let mut secrets = Vec::new();
        for matcher in &self.matchers {
            let mut found = HashMap::new();
            for value in values {
                for_each_text(value, &mut |text| found.extend(matcher.secrets_in(text)));
            }
            secrets.extend(found.into_values().cloned());
        }
        secrets
    }

    /// Returns whether a value contains a part of a secret that does not also occur in `public`.
    pub(crate) fn would_disclose(&self, value: &Value, public: &Value) -> bool {
        !self.parts_in(value).is_subset(&self.parts_in(public))
    }

    fn parts_in(&self, value: &Value) -> HashSet<&[u8]> {
        let mut parts = HashSet::new();
        for matcher in &self.matchers {
            for_each_text(value, &mut |text| parts.extend(matcher.parts_in(text)));
        }
        parts
    }
}

fn for_each_text(value: &Value, visit: &mut dyn FnMut(&str)) {
    match value {
        Value::String(text) => visit(text),
        Value::Number(number) => visit(&number.to_string()),
        Value::Array(items) => items.iter().for_each(|item| for_each_text(item, visit)),
        Value::Object(fields) => {
            for (key, field) in fields {
                visit(key);
                for_each_text(field, visit);
            }
        }
        Value::Null | Value::Bool(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    pub(super) fn mask_of(values: &[&str]) -> DeploymentMask {
        let secret = |value: &&str| SecretValue {
            text: (*value).into(),
            origin: Default::default(),
        };
        let matcher = Matcher::new(values.iter().map(secret).collect());
        DeploymentMask {
            matchers: vec![Arc::new(matcher)],
        }
    }

    #[test]
    fn values_their_lines_and_their_fields_are_masked_unless_they_are_short() {
        let mask = mask_of(&[
            "sesame",
            "sesame street",
            "first line\nsecond line",
            r#"{"host": "inner", "n": 1}"#,
            "on",
        ]);
        let text = mask.text("on sesame street, second line, localhost inner 1, sesames".into());
        assert_eq!(*text, "on ********, ********, localhost ******** 1, ********s");
    }

    #[test]
    fn overlapping_long_and_truncated_values_are_masked() {
        let long: String = (0..300).map(|number| format!("é€{number}")).collect();
        let mask = mask_of(&["abcdef", "defghi", &long]);
        assert_eq!(*mask.text(format!("abcdefghi <{long}>")), "******** <********>");
        let truncated = mask.text(long.chars().take(700).collect());
        assert!(truncated.starts_with(MASK) && truncated.len() < 140, "{truncated:?}");
    }

    #[test]
    fn numbers_and_keys_are_masked_and_found() {
        let mask = mask_of(&["4711", "first", "second", "unused"]);
        let mut value = json!({"first": [4711, 4711.0, 1_747_110_000, 0.0], "second": 1});
        assert_eq!(mask.secrets_in(&[&value]).len(), 3);
        mask.apply_to_json(&mut value);
        assert_eq!(
            value,
            json!({MASK: [MASK, MASK, 1_747_110_000, 0.0], "******** (2)": 1})
        );
    }

    #[test]
    fn a_word_that_is_public_anyway_discloses_no_secret() {
        let mask = mask_of(&[r#"{"stage": "prod", "password": "sesame"}"#]);
        let public = json!({"id": "shop-prod"});
        assert!(!mask.would_disclose(&json!(["prod-db", "other"]), &public));
        assert!(mask.would_disclose(&json!(["prod-db", "open sesame"]), &public));
        assert!(mask.would_disclose(&json!("prod-db"), &Value::Null));
    }

    #[test]
    fn every_mask_hides_the_tokens_of_executions() {
        let token = conclave_auth::new_execution_token();
        for mask in [DeploymentMask::EMPTY, mask_of(&["other"])] {
            let mut value = json!({"headers": [format!("Token: {token}, Xtk_name")], "cut": token[..24]});
            mask.apply_to_json(&mut value);
            assert_eq!(value, json!({"headers": ["Token: ********, Xtk_name"], "cut": MASK}));
        }
    }

    #[test]
    fn stored_text_has_no_install_link_that_works() {
        let link = format!("https://manager/script?token=setup.agent-7a.{}", "0f".repeat(32));
        assert!(!DeploymentMask::EMPTY.text(link).contains("0f"));
    }

    #[test]
    fn a_mask_beyond_its_limit_withholds_everything() {
        let mask = DeploymentMask {
            matchers: vec![Arc::new(Matcher::too_large())],
        };
        let mut value = json!({"key": ["words", 4711]});
        mask.apply_to_json(&mut value);
        let shown = value.to_string();
        assert!(shown.contains("32 MiB") && ["key", "words", "4711"].iter().all(|text| !shown.contains(text)));
    }
}
