//! The options with which a secret names its value at a provider.

use serde_json::{Map, Value};

/// The option that selects a [`ValueType`].
pub const VALUE_TYPE_OPTION: &str = "value_type";

/// The form in which a secret returns a number, a boolean, a list or an object from its provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueType {
    /// The value becomes a string that contains its JSON.
    String,
    /// The value keeps its type.
    Json,
}

/// The options of a secret that has an external provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProviderOptions {
    /// The name of the option that holds `location`.
    location_option: &'static str,
    /// The path below a Vault provider's path, or the key at another manager.
    pub(crate) location: Option<String>,
    pub value_type: ValueType,
}

impl ProviderOptions {
    /// Parses the options of a request, for a provider of the type `kind`.
    ///
    /// # Errors
    /// Returns a message that names the invalid option.
    pub fn parse(kind: &str, given: &Map<String, Value>, default_type: ValueType) -> Result<Self, String> {
        let location_option = location_option(kind);
        if let Some(unknown) = given
            .keys()
            .find(|name| *name != location_option && *name != VALUE_TYPE_OPTION)
        {
            return Err(format!(
                "provider option {unknown} is not supported; the options of a {kind} provider are {location_option} \
                 and {VALUE_TYPE_OPTION}"
            ));
        }
        let location = match given.get(location_option) {
            None | Some(Value::Null) => None,
            Some(Value::String(text)) if text.split('/').any(|part| part == "..") => {
                return Err(format!("provider option {location_option} must not contain `..`"));
            }
            Some(Value::String(text)) => Some(text.clone()),
            Some(Value::Number(number)) => Some(number.to_string()),
            Some(_) => return Err(format!("provider option {location_option}: a string is expected")),
        };
        let value_type = match given.get(VALUE_TYPE_OPTION) {
            None => default_type,
            Some(name) if name == "json" => ValueType::Json,
            Some(name) if name == "string" => ValueType::String,
            Some(_) => {
                return Err(format!(
                    "provider option {VALUE_TYPE_OPTION}: json or string is expected"
                ));
            }
        };
        Ok(Self {
            location_option,
            location: location.filter(|text| !text.is_empty()),
            value_type,
        })
    }

    /// Reads stored options. Version 0.4 ignored invalid options and returned only strings, and so do its secrets.
    pub(crate) fn from_stored(kind: &str, stored: &Map<String, Value>) -> Self {
        let location_option = location_option(kind);
        let text = |name: &str| stored.get(name).and_then(Value::as_str).filter(|text| !text.is_empty());
        Self {
            location_option,
            location: text(location_option).map(str::to_owned),
            value_type: match text(VALUE_TYPE_OPTION) {
                Some("json") => ValueType::Json,
                _ => ValueType::String,
            },
        }
    }

    #[must_use]
    pub fn to_stored(&self) -> Map<String, Value> {
        let mut stored = Map::new();
        if let Some(location) = &self.location {
            stored.insert(self.location_option.into(), location.as_str().into());
        }
        if self.value_type == ValueType::Json {
            stored.insert(VALUE_TYPE_OPTION.into(), "json".into());
        }
        stored
    }

    /// Returns the address of the value for the secret `key`. Two secrets of one provider that read the same value
    /// have equal addresses.
    #[must_use]
    pub fn address<'a>(&'a self, key: &'a str) -> Vec<&'a str> {
        let path = self.location.as_deref().unwrap_or_default();
        let mut address: Vec<&str> = path.split('/').filter(|part| !["", "."].contains(part)).collect();
        if self.location_option == "path" || self.location.is_none() {
            address.push(key);
        }
        address
    }
}

fn location_option(kind: &str) -> &'static str {
    if kind == "vault" { "path" } else { "name" }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(kind: &str, options: Value) -> Result<ProviderOptions, String> {
        ProviderOptions::parse(kind, options.as_object().unwrap(), ValueType::Json)
    }

    #[test]
    fn invalid_options_are_rejected_but_stored_ones_keep_their_meaning() {
        for (kind, options, name) in [
            ("vault", json!({"pth": "web"}), "pth"),
            ("vault", json!({"path": ["web"]}), "path"),
            ("vault", json!({"value_type": "number"}), "value_type"),
            ("cloudify", json!({"path": "web"}), "path"),
        ] {
            let stored = ProviderOptions::from_stored(kind, options.as_object().unwrap());
            assert_eq!((stored.location, stored.value_type), (None, ValueType::String));
            assert!(
                parse(kind, options)
                    .unwrap_err()
                    .starts_with(&format!("provider option {name}"))
            );
        }
    }

    #[test]
    fn spellings_of_one_location_have_one_address() {
        let vault = parse("vault", json!({"path": "/a/.//b/"})).unwrap();
        assert_eq!(vault.address("key"), ["a", "b", "key"]);
        assert_eq!(ProviderOptions::from_stored("vault", &vault.to_stored()), vault);
        assert_eq!(
            parse("cloudify", json!({"name": "key/"})).unwrap().address("copy"),
            ["key"]
        );
        assert_eq!(parse("cloudify", json!({})).unwrap().address("key"), ["key"]);
    }
}
