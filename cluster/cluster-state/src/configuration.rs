//! The configuration keys that an operator has set for the whole cluster
//! (docs/operations/maintenance.md#cluster-settings).

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::settings::{CONFIGURATION, SettingError};
use crate::{ClusterState, Origin};

/// All configuration keys of the cluster. They are one setting, so that a change of several keys is atomic.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StoredConfiguration {
    /// Increases by one with each change.
    pub revision: u64,
    /// The values that are not secret, by key.
    pub values: BTreeMap<String, Value>,
    /// The secret values and the contents of files, encrypted with the cluster key and encoded as Base64.
    pub sealed: String,
    /// The latest changes, oldest first. The leader copies them into the event history.
    pub changes: Vec<ConfigurationChange>,
}

/// The public description of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigurationChange {
    pub revision: u64,
    pub at: jiff::Timestamp,
    pub text: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
}

/// The retention settings in one node's configuration file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeRetention {
    /// The file's value or the default, by key.
    pub values: BTreeMap<String, Value>,
    /// The keys for which the node ignores the cluster's value.
    pub overridden: BTreeSet<String>,
}

impl ClusterState {
    /// Returns the revision of the stored configuration without copying its files, or 0 if there is none.
    pub fn configuration_revision(&self) -> u64 {
        let stored = self.settings().get(CONFIGURATION.key());
        stored.and_then(|stored| stored["revision"].as_u64()).unwrap_or(0)
    }

    /// Returns the cluster's value of a configuration key that is not secret. It ignores the nodes' files, so it suits
    /// only keys that a file cannot set.
    ///
    /// # Errors
    /// Fails if the stored value has another type.
    pub fn configured<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, SettingError> {
        let stored = self.settings().get(CONFIGURATION.key());
        let value = stored.and_then(|stored| stored["values"].get(key));
        CONFIGURATION.decode_part(value)
    }
}
