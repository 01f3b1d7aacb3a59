//! A node's configuration file, and its combination with the cluster settings.

use std::path::Path;

use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::{ClusterValues, file_references, insert_nested, nested_value};
use crate::keys::is_within;
use crate::load::{deserialize, read_text};
use crate::{ConfigError, Key, NodeConfig, REMOVED_KEYS};

/// These keys of an `s3` section exclude or need each other, so a node takes all of them from one source.
const S3_CREDENTIALS: [&str; 6] = [
    "access_key_id",
    "access_key_id_file",
    "secret_access_key_file",
    "session_token_file",
    "use_role",
    "metadata_endpoint",
];

/// The origin of a key's effective value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ValueSource {
    Cluster,
    File,
    Default,
}

/// A valid configuration file.
#[derive(Clone)]
pub struct ConfigFile {
    document: Value,
    config: NodeConfig,
}

impl From<NodeConfig> for ConfigFile {
    fn from(config: NodeConfig) -> Self {
        let document = json!(config);
        Self { document, config }
    }
}

impl ConfigFile {
    /// Reads and validates a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or if a key or value is invalid.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(&read_text(path)?, path)
    }

    /// Parses and validates `text`. `path` is only used in error messages.
    ///
    /// # Errors
    /// Fails if a key or value is invalid.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let invalid = |mut reason: String| {
            conclave_yaml::explain_unusual_space(&mut reason, text, 0);
            ConfigError::Invalid {
                path: path.to_owned(),
                reason,
            }
        };
        let mut document = conclave_yaml::to_json(text).map_err(|error| invalid(error.to_string()))?;
        for key in REMOVED_KEYS {
            remove_nested(&mut document, key);
        }
        let config = deserialize(&document).map_err(invalid)?;
        let file = Self { document, config };
        file.check_scopes().map_err(invalid)?;
        Ok(file)
    }

    fn check_scopes(&self) -> Result<(), String> {
        for key in Key::all().iter().filter(|key| key.scope.is_cluster_only) {
            let name = &key.name;
            if self.value(name).is_some() || self.overrides(name) {
                return Err(format!(
                    "{name}: a node cannot have its own value; use `conclave cluster settings set {name} VALUE`"
                ));
            }
        }
        for name in &self.config.local_overrides {
            if !Key::within(name).any(|key| key.scope.is_cluster) {
                return Err(format!(
                    "local_overrides: {name:?} is not a cluster setting or a section of them"
                ));
            }
        }
        Ok(())
    }

    /// Returns the configuration without the cluster settings.
    pub fn config(&self) -> &NodeConfig {
        &self.config
    }

    /// Returns the value that the file itself gives a key.
    pub fn value(&self, key: &str) -> Option<&Value> {
        nested_value(&self.document, key)
    }

    /// Returns whether this node ignores the cluster's value of a key.
    pub fn overrides(&self, key: &str) -> bool {
        self.config.local_overrides.iter().any(|name| is_within(key, name))
    }

    pub fn source(&self, key: &str, cluster: &ClusterValues) -> ValueSource {
        let is_from_cluster = |key: &str| cluster.contains_key(key) && !self.overrides(key);
        if is_from_cluster(key) {
            return ValueSource::Cluster;
        }
        let is_replaced = key.split_once(".s3.").is_some_and(|(section, name)| {
            let is_stored = |credential: &&str| is_from_cluster(&format!("{section}.s3.{credential}"));
            S3_CREDENTIALS.contains(&name) && S3_CREDENTIALS.iter().any(is_stored)
        });
        if self.value(key).is_some() && (!is_replaced || self.overrides(key)) {
            return ValueSource::File;
        }
        ValueSource::Default
    }

    /// Returns the effective configuration. `files_dir` contains the files that the cluster stores.
    ///
    /// # Errors
    /// Fails if the combination is invalid. The message starts with the key.
    pub fn combine(&self, cluster: &ClusterValues, files_dir: &Path) -> Result<NodeConfig, String> {
        if cluster.is_empty() {
            return Ok(self.config.clone());
        }
        let mut document = self.document.clone();
        for key in Key::all().iter().filter(|key| key.scope.is_cluster) {
            match self.source(&key.name, cluster) {
                ValueSource::Cluster => {
                    let mut value = cluster[&key.name].clone();
                    for (_, file) in file_references(&key.name, &mut value) {
                        *file = files_dir.join(&*file).to_string_lossy().into_owned();
                    }
                    insert_nested(&mut document, &key.name, value);
                }
                ValueSource::Default if self.value(&key.name).is_some() => remove_nested(&mut document, &key.name),
                ValueSource::Default | ValueSource::File => {}
            }
        }
        // The cluster may store a schedule while only the other nodes' files name the target. The status reports that.
        if document["backup"].get("target").is_none() {
            remove_nested(&mut document, "backup");
        }
        if nested_value(&document, "backup.second.target").is_none() {
            remove_nested(&mut document, "backup.second");
        }
        deserialize(&document)
    }
}

fn remove_nested(document: &mut Value, key: &str) {
    let Some(fields) = document.as_object_mut() else { return };
    match key.split_once('.') {
        Some((section, rest)) => {
            if let Some(section) = fields.get_mut(section) {
                remove_nested(section, rest);
            }
        }
        None => drop(fields.remove(key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(more: &str) -> Result<ConfigFile, ConfigError> {
        let text = format!("node: {{name: node1, address: 192.0.2.1}}\ndata_dir: /data\n{more}");
        ConfigFile::parse(&text, Path::new("node.yaml"))
    }

    fn combine(more: &str, cluster: Value) -> NodeConfig {
        let cluster = serde_json::from_value(cluster).unwrap();
        parse(more).unwrap().combine(&cluster, Path::new("/copy")).unwrap()
    }

    #[test]
    fn cluster_takes_precedence_unless_the_file_overrides_it() {
        let file = "retention: {audit_days: 3, events_days: 9}\n";
        let cluster = json!({"retention.audit_days": 365, "log": "trace"});
        let config = combine(file, cluster.clone());
        assert_eq!((config.retention.audit_days, config.retention.events_days), (365, 9));
        assert_eq!(config.log, "info", "the cluster cannot set a key of the machine");
        let overriding = combine(&format!("{file}local_overrides: [retention]"), cluster);
        assert_eq!(overriding.retention.audit_days, 3);
        assert!(parse("local_overrides: [retent]").is_err());
    }

    #[test]
    fn credentials_of_the_cluster_replace_all_credentials_of_the_file() {
        let file = "backup: {target: 's3://bucket', s3: {use_role: true, region: north}}";
        let cluster = json!({"backup.s3.access_key_id": "id", "backup.s3.secret_access_key_file": "key"});
        let s3 = combine(file, cluster).backup.unwrap().s3;
        assert!(!s3.use_role);
        assert_eq!(s3.region, "north");
        assert_eq!(s3.secret_access_key_file, Path::new("/copy/key"));
    }

    #[test]
    fn backup_settings_without_a_target_do_not_keep_a_node_from_starting() {
        assert_eq!(combine("", json!({"backup.keep": 3})).backup, None);
    }
}
