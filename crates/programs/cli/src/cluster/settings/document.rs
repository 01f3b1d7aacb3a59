//! `conclave cluster settings export` and `apply`. Their file has the sections of a node's configuration file, and the
//! section `postgres` for PostgreSQL's parameters.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use conclave_config::{ClusterValues, Key, insert_nested};
use conclave_settings::{ClusterSettings, HIDDEN};
use serde_json::{Value, json};

use super::{Change, ChangeArgs};
use crate::cluster::NodeArgs;

const PARAMETER_PREFIX: &str = "postgres.";

pub(super) async fn export(node: &NodeArgs) -> Result<()> {
    let current = Change::begin(node).await?;
    let mut document = json!({});
    for (key, value) in &current.settings.values {
        let shown = if ClusterSettings::is_hidden(key, value) {
            json!(HIDDEN)
        } else {
            value.clone()
        };
        insert_nested(&mut document, key, shown);
    }
    for (name, value) in current.stored_parameters() {
        insert_nested(&mut document, &format!("{PARAMETER_PREFIX}{name}"), json!(value));
    }
    node.print_result(&document, to_yaml(&document, "").trim_start());
    Ok(())
}

/// Formats sections as blocks, and values as JSON, which is valid YAML.
fn to_yaml(value: &Value, indent: &str) -> String {
    let Some(fields) = value.as_object().filter(|fields| !fields.is_empty()) else {
        return format!(" {value}");
    };
    let deeper = format!("{indent}  ");
    let lines = fields
        .iter()
        .map(|(name, field)| format!("\n{indent}{name}:{}", to_yaml(field, &deeper)));
    lines.collect()
}

pub(super) async fn apply(args: &ChangeArgs, file: &Path, prunes: bool) -> Result<()> {
    let mut change = Change::begin(&args.node).await?;
    let values = read(file).with_context(|| file.display().to_string())?;
    if prunes {
        change.settings.values.retain(|key, _| values.contains_key(key));
        for name in change.stored_parameters().keys() {
            change.set_parameter(name, None)?;
        }
    }
    for (key, value) in values {
        match key.strip_prefix(PARAMETER_PREFIX) {
            Some(name) => change.set_parameter(name, parameter_text(value).as_deref())?,
            None => change.set(&key, value)?,
        }
    }
    change.finish(args).await
}

fn parameter_text(value: Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text),
        Value::Bool(is_on) => Some(if is_on { "on" } else { "off" }.to_owned()),
        other => Some(other.to_string()),
    }
}

fn read(file: &Path) -> Result<ClusterValues> {
    if file == Path::new("-") {
        return parse(&std::io::read_to_string(std::io::stdin())?);
    }
    parse(&conclave_yaml::decode(std::fs::read(file)?)?)
}

fn parse(text: &str) -> Result<ClusterValues> {
    let document = conclave_yaml::to_json(text)?;
    let duplicates = conclave_yaml::duplicate_keys(text, 0, &conclave_yaml::Limits::default());
    if let Some(duplicate) = duplicates.first() {
        bail!("{}: it is given twice", duplicate.key);
    }
    let mut values = ClusterValues::new();
    flatten(document, "", &mut values)?;
    Ok(values)
}

fn flatten(section: Value, prefix: &str, values: &mut ClusterValues) -> Result<()> {
    let Value::Object(fields) = section else {
        bail!("a mapping of keys and sections is expected");
    };
    for (name, value) in fields {
        let key = format!("{prefix}{name}");
        if value.is_object() && Key::find(&key).is_none() {
            flatten(value, &format!("{key}."), values)?;
        } else {
            ensure!(!values.contains_key(&key), "{key}: it is given twice");
            values.insert(key, value);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exported_text_is_read_back_unchanged() {
        let document = json!({"backup": {"schedule": "* * * * *", "s3": {"region": "no"}}, "trusted_proxies": ["::1"]});
        let expected = json!({"backup.schedule": "* * * * *", "backup.s3.region": "no", "trusted_proxies": ["::1"]});
        assert_eq!(json!(parse(&to_yaml(&document, "")).unwrap()), expected);
        assert!(parse(&to_yaml(&json!({}), "")).unwrap().is_empty());
    }

    #[test]
    fn empty_files_and_repeated_keys_are_rejected() {
        for text in [
            "",
            "[]",
            "backup: {keep: 1}\nbackup: {}",
            "backup: {keep: 1}\nbackup.keep: 2",
        ] {
            assert!(parse(text).is_err(), "{text:?}");
        }
    }
}
