//! The named tokens of the Consul API (docs/reference/consul.md#access).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ClusterState;
use crate::settings::{CONSUL_TOKEN, SettingError};

/// The service name that stands for all services.
pub const ALL_SERVICES: &str = "*";

/// The data that a named token can use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenScope {
    pub key_prefixes: Vec<String>,
    pub services: Vec<String>,
    pub read_only: bool,
}

impl TokenScope {
    /// Returns whether the scope includes this key, and so every key that begins with it.
    pub fn has_key(&self, key: &str) -> bool {
        self.key_prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    pub fn has_service(&self, name: &str) -> bool {
        let is_match = |service: &String| service == ALL_SERVICES || service.eq_ignore_ascii_case(name);
        self.services.iter().any(is_match)
    }
}

/// A named token. It does not depend on the member keys, so a rotation leaves it valid.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedToken {
    /// The SHA-256 hash of the token, in hexadecimal.
    pub hash: String,
    pub created_at: jiff::Timestamp,
    #[serde(flatten)]
    pub scope: TokenScope,
}

impl ClusterState {
    /// Returns the named tokens of the Consul API, by name.
    pub fn consul_tokens(&self) -> BTreeMap<String, Result<NamedToken, SettingError>> {
        let prefix = CONSUL_TOKEN.prefix();
        let settings = self.settings().range(prefix.to_owned()..);
        let names = settings.map_while(|(key, _)| key.strip_prefix(prefix));
        let decode = |name: &str| Some((name.to_owned(), self.setting(&CONSUL_TOKEN.of(name)).transpose()?));
        names.filter_map(decode).collect()
    }
}
