//! A password or token that cannot be printed by accident.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};

/// A password, passphrase, token or private key. It has no `Display`, and its `Debug` output omits the value.
///
/// It is serialized as a plain string, because requests and files must carry it. `xtask tidy` rejects a field that is
/// named like a credential and is a `String`.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Credential(String);

impl Credential {
    /// Returns the value, for the place that sends or verifies it.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for Credential {
    fn from(value: String) -> Self {
        Self(value)
    }
}

impl From<&str> for Credential {
    fn from(value: &str) -> Self {
        Self(value.to_owned())
    }
}

impl JsonSchema for Credential {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        String::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        String::json_schema(generator)
    }
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credential(********)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_is_serialized_but_not_printed() {
        let credential = Credential::from("hunter2");
        assert!(!format!("{credential:?} {credential:#?}").contains("hunter2"));
        assert_eq!(serde_json::to_string(&credential).unwrap(), r#""hunter2""#);
    }
}
