//! Reads, changes and encrypts the settings that the Raft state stores, and writes a node's copy of them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_cluster_state::ClusterState;
use conclave_cluster_state::configuration::{ConfigurationChange, StoredConfiguration};
use conclave_cluster_state::settings::CONFIGURATION;
use conclave_config::{ClusterValues, Key, REMOVED_KEYS, SettingsCopy, file_references};
use conclave_net::ClusterKey;
use conclave_runtime::{clock, durable};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The text that stands for a secret or for the content of a file.
pub const HIDDEN: &str = "(hidden)";
const MAX_FILE_BYTES: usize = 128 << 10;
/// A change is one Raft entry with the old and the new settings, which must stay below 1 MiB.
const MAX_STORED_BYTES: usize = 450 << 10;
/// The leader copies a change into the history within a second, so few need to be kept.
const KEPT_CHANGES: usize = 20;

/// The encrypted part of a [`StoredConfiguration`].
#[derive(Default, Serialize, Deserialize)]
struct SealedSettings {
    values: ClusterValues,
    files: BTreeMap<String, String>,
}

/// The decrypted settings of a cluster.
#[derive(Clone)]
pub struct ClusterSettings {
    pub revision: u64,
    pub values: ClusterValues,
    /// The contents of files as Base64. A name contains a keyed digest, so new content changes the referring value.
    files: BTreeMap<String, String>,
    changes: Vec<ConfigurationChange>,
    cluster_key: ClusterKey,
}

impl ClusterSettings {
    /// Decrypts the settings in a state.
    ///
    /// # Errors
    /// Fails if they are damaged.
    pub fn read(state: &ClusterState, cluster_key: &ClusterKey) -> Result<Self> {
        Self::open(state.setting(&CONFIGURATION)?, cluster_key)
    }

    /// Decrypts stored settings. Without them, the result is empty.
    ///
    /// # Errors
    /// Fails if they are damaged.
    pub fn open(stored: Option<StoredConfiguration>, cluster_key: &ClusterKey) -> Result<Self> {
        let sealed = match &stored {
            Some(stored) => unseal(&stored.sealed, cluster_key).context("failed to decrypt the cluster settings")?,
            None => SealedSettings::default(),
        };
        let mut stored = stored.unwrap_or_default();
        stored.values.extend(sealed.values);
        stored.values.retain(|key, _| !REMOVED_KEYS.contains(&key.as_str()));
        Ok(Self {
            revision: stored.revision,
            values: stored.values,
            files: sealed.files,
            changes: stored.changes,
            cluster_key: cluster_key.clone(),
        })
    }

    /// Sets a key. `read` returns the content of each file that the value names.
    ///
    /// # Errors
    /// Fails if a file is unreadable, empty or too large.
    pub fn set(&mut self, key: &str, mut value: Value, read: &dyn Fn(&str) -> Result<Vec<u8>>) -> Result<()> {
        for (field, file) in file_references(key, &mut value) {
            let is_known = field
                .chars()
                .all(|letter| letter.is_ascii_alphanumeric() || "._".contains(letter));
            ensure!(is_known, "{key}: unknown key {field:?}");
            let content = read(file).with_context(|| key.to_owned())?;
            ensure!(!content.is_empty(), "{key}: the content is empty");
            ensure!(
                content.len() <= MAX_FILE_BYTES,
                "{key}: the content exceeds {} KiB",
                MAX_FILE_BYTES >> 10
            );
            let encoded = STANDARD.encode(content);
            let digest = self.cluster_key.derive(&format!("settings/file/{encoded}"));
            *file = format!("{field}-{digest:.24}");
            self.files.insert(file.clone(), encoded);
        }
        self.values.insert(key.to_owned(), value);
        Ok(())
    }

    /// Returns whether a stored value is a secret or refers to a stored file.
    pub fn is_hidden(key: &str, value: &Value) -> bool {
        let is_secret = Key::find(key).is_none_or(|key| key.is_secret(value));
        is_secret || !file_references(key, &mut value.clone()).is_empty()
    }

    /// Returns the keys whose values differ from those in `before`.
    pub fn changed_keys(&self, before: &Self) -> Vec<String> {
        let keys: BTreeSet<&String> = self.values.keys().chain(before.values.keys()).collect();
        let is_changed = |key: &&String| self.values.get(*key) != before.values.get(*key);
        keys.into_iter().filter(is_changed).cloned().collect()
    }

    /// Describes the changes since `before` to the operator. It omits the values of secrets and files.
    pub fn describe_changes(&self, before: &Self) -> Vec<String> {
        self.describe_values(before, |_, _| true)
    }

    /// Describes the changes for the history, which needs no login. It shows only numbers, flags, schedules and the
    /// virtual IP.
    fn describe_publicly(&self, before: &Self) -> Vec<String> {
        self.describe_values(before, |key, value| {
            value.is_number() || value.is_boolean() || key.ends_with(".schedule") || key.starts_with("virtual_ip.")
        })
    }

    fn describe_values(&self, before: &Self, may_show: fn(&str, &Value) -> bool) -> Vec<String> {
        let describe = |key: String| {
            let is_public = |value: &Value| may_show(&key, value) && !Self::is_hidden(&key, value);
            match (before.values.get(&key), self.values.get(&key)) {
                (_, None) => format!("unset {key}"),
                (Some(old), Some(new)) if is_public(old) && is_public(new) => format!("set {key} from {old} to {new}"),
                (_, Some(new)) if is_public(new) => format!("set {key} to {new}"),
                _ => format!("set {key}"),
            }
        };
        self.changed_keys(before).into_iter().map(describe).collect()
    }

    /// Returns the stored form of these settings, as the revision after `before`.
    ///
    /// # Errors
    /// Fails if the settings are too large.
    pub fn seal(&self, before: &Self, actor: &str) -> Result<StoredConfiguration> {
        let revision = before.revision + 1;
        let first_kept = before.changes.len().saturating_sub(KEPT_CHANGES - 1);
        let mut changes = before.changes[first_kept..].to_vec();
        changes.push(ConfigurationChange {
            revision,
            at: clock::now(),
            text: format!("{actor} {}", self.describe_publicly(before).join(", ")),
            origin: conclave_consensus::process_origin(),
        });
        let (hidden, values) = self
            .values
            .clone()
            .into_iter()
            .partition(|(key, value)| Self::is_hidden(key, value));
        let used = file_names(&self.values);
        let mut files = self.files.clone();
        files.retain(|name, _| used.contains(name));
        let plaintext = serde_json::to_vec(&SealedSettings { values: hidden, files })?;
        let stored = StoredConfiguration {
            revision,
            values,
            sealed: STANDARD.encode(self.cluster_key.seal(&plaintext)?),
            changes,
        };
        ensure!(
            json!(stored).to_string().len() <= MAX_STORED_BYTES,
            "the encoded settings and their files exceed {} KiB",
            MAX_STORED_BYTES >> 10
        );
        Ok(stored)
    }

    /// Writes the stored files into a private directory. This function blocks.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write_files(&self, dir: &Path) -> Result<()> {
        for (name, encoded) in &self.files {
            write_private(dir, name, &STANDARD.decode(encoded)?)?;
        }
        Ok(())
    }

    /// Replaces the node's copy of the settings. This function blocks.
    ///
    /// # Errors
    /// Fails if a file cannot be written or removed.
    pub fn write_copy(&self, data_dir: &Path) -> Result<()> {
        let dir = SettingsCopy::dir(data_dir);
        if self.revision == 0 && !dir.exists() {
            return Ok(());
        }
        // A damaged copy is replaced.
        let previous = SettingsCopy::read(data_dir).unwrap_or_default();
        self.write_files(&dir)?;
        let copy = SettingsCopy {
            revision: self.revision,
            values: self.values.clone(),
        };
        write_private(&dir, SettingsCopy::FILE, &serde_json::to_vec(&copy)?)?;
        // Running tasks and commands may still read the files of the previous revision.
        let mut kept = file_names(&previous.values);
        kept.extend(file_names(&self.values));
        kept.insert(SettingsCopy::FILE.to_owned());
        for entry in dir.read_dir()? {
            let entry = entry?;
            if !kept.contains(&*entry.file_name().to_string_lossy()) {
                let path = entry.path();
                std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
            }
        }
        Ok(())
    }
}

/// Reads a file for [`ClusterSettings::set`], but no more than is needed to reject a large one.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read_file(file: impl Read) -> std::io::Result<Vec<u8>> {
    let mut content = Vec::new();
    file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut content)?;
    Ok(content)
}

fn unseal(sealed: &str, cluster_key: &ClusterKey) -> Result<SealedSettings> {
    let plaintext = cluster_key.open(&STANDARD.decode(sealed)?)?;
    // The parser's message could quote a secret.
    serde_json::from_slice(&plaintext)
        .ok()
        .context("they have an unknown format")
}

fn file_names(values: &ClusterValues) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (key, mut value) in values.clone() {
        let references = file_references(&key, &mut value);
        names.extend(references.into_iter().map(|(_, name)| name.clone()));
    }
    names
}

fn write_private(dir: &Path, name: &str, content: &[u8]) -> Result<()> {
    let path = dir.join(name);
    if std::fs::read(&path).is_ok_and(|existing| existing == content) {
        return Ok(());
    }
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.with_context(|| format!("create {}", dir.display()))?;
    durable::write(&path, content, 0o600).with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "a-secret-value";

    fn empty() -> ClusterSettings {
        ClusterSettings::open(None, &ClusterKey::generate().unwrap()).unwrap()
    }

    #[test]
    fn stored_settings_reveal_no_secret_and_no_file() {
        let before = empty();
        let mut settings = before.clone();
        for key in Key::all() {
            let is_sensitive = key.scope.is_secret || key.name.ends_with("_file");
            let value = if is_sensitive {
                SECRET.to_owned()
            } else {
                format!("https://user:{SECRET}@host")
            };
            settings.set(&key.name, json!(value), &|_| Ok(SECRET.into())).unwrap();
        }
        let stored = settings.seal(&before, "root").unwrap();
        let text = json!(stored).to_string();
        assert!(
            !text.contains(SECRET) && !text.contains(&STANDARD.encode(SECRET)),
            "{text}"
        );
        let opened = ClusterSettings::open(Some(stored), &before.cluster_key).unwrap();
        assert_eq!((opened.values, opened.files), (settings.values, settings.files));
    }

    #[test]
    fn copy_keeps_only_the_files_of_two_revisions() {
        let data_dir = tempfile::tempdir().unwrap();
        let mut current = empty();
        for content in ["first", "second", "third"] {
            let mut next = current.clone();
            let webhooks = json!([{"secret_file": "/secret"}]);
            next.set("status_api.webhooks", webhooks, &|_| Ok(content.into()))
                .unwrap();
            current = ClusterSettings::open(Some(next.seal(&current, "root").unwrap()), &next.cluster_key).unwrap();
            current.write_copy(data_dir.path()).unwrap();
        }
        let entries = SettingsCopy::dir(data_dir.path()).read_dir().unwrap();
        let mut contents: Vec<_> = entries
            .map(|entry| std::fs::read_to_string(entry.unwrap().path()).unwrap())
            .collect();
        contents.sort();
        assert_eq!(contents[..2], ["second", "third"]);
        assert_eq!(SettingsCopy::read(data_dir.path()).unwrap().revision, 3);
    }
}
