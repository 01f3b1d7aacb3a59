//! `conclave cluster settings show`.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use conclave_config::{ConfigFile, Key, SettingsCopy, ValueSource, nested_value};
use conclave_settings::{ClusterSettings, HIDDEN};
use serde::Serialize;
use serde_json::{Value, json};

use super::rollout;
use crate::cluster::{NodeArgs, fetch_status, identity};

#[derive(Serialize)]
struct ShownSetting {
    value: Value,
    source: ValueSource,
    scope: &'static str,
    /// The other source that also sets the key, without effect.
    ignored: Option<ValueSource>,
}

impl ShownSetting {
    fn new(key: &Key, effective: &Value, file: &ConfigFile, copy: &SettingsCopy) -> Self {
        let name = &key.name;
        let source = file.source(name, &copy.values);
        let value = nested_value(effective, name).cloned().unwrap_or_default();
        let is_hidden = match source {
            ValueSource::Cluster => ClusterSettings::is_hidden(name, &value),
            ValueSource::File | ValueSource::Default => key.is_secret(&value),
        };
        let ignores_file = source != ValueSource::File && file.value(name).is_some();
        let ignores_cluster = source != ValueSource::Cluster && copy.values.contains_key(name);
        let ignored_file = ignores_file.then_some(ValueSource::File);
        Self {
            value: if is_hidden { json!(HIDDEN) } else { value },
            source,
            scope: key.scope.name(),
            ignored: ignored_file.or(ignores_cluster.then_some(ValueSource::Cluster)),
        }
    }

    fn row(&self, name: &str) -> String {
        let value = match &self.value {
            Value::Null => "-".to_owned(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        let row = row(name, self.scope, source_name(self.source), &value);
        match self.ignored {
            Some(ignored) => format!("{row}  (the {}'s value is ignored)", source_name(ignored)),
            None => row,
        }
    }
}

fn row(name: &str, scope: &str, source: &str, value: &str) -> String {
    format!("{name:<34} {scope:<17} {source:<8} {value}")
}

fn source_name(source: ValueSource) -> &'static str {
    match source {
        ValueSource::Cluster => "cluster",
        ValueSource::File => "file",
        ValueSource::Default => "default",
    }
}

pub(super) async fn show(node: &NodeArgs, name: Option<&str>) -> Result<()> {
    let config = node.load()?;
    identity(&config)?;
    let file = ConfigFile::read(node.config_file())?;
    let copy = SettingsCopy::read(&config.data_dir)?;
    let keys: Vec<&Key> = match name {
        Some(name) => Key::within(name).collect(),
        None => Key::all().iter().collect(),
    };
    ensure!(
        !keys.is_empty(),
        "{}: unknown key or section; `conclave cluster settings list` shows PostgreSQL's parameters",
        name.unwrap_or_default()
    );
    let effective = json!(config);
    let mut settings = BTreeMap::new();
    for key in keys {
        settings.insert(key.name.as_str(), ShownSetting::new(key, &effective, &file, &copy));
    }
    let notes = match fetch_status(&config).await {
        Ok(status) => rollout::notes(&status),
        Err(error) => vec![format!("these are the settings that this node last received ({error})")],
    };
    let mut lines = vec![row("KEY", "SCOPE", "SOURCE", "VALUE")];
    lines.extend(settings.iter().map(|(name, setting)| setting.row(name)));
    lines.extend(notes.iter().map(|note| format!("! {note}")));
    let value = json!({"node": config.node.name, "revision": copy.revision, "settings": settings, "notes": notes});
    node.print_result(&value, &lines.join("\n"));
    Ok(())
}
