//! Generates the table of docs/reference/configuration.md from the configuration types. `CONCLAVE_WRITE=1` updates the
//! page.

use std::path::PathBuf;

use schemars::generate::SchemaSettings;
use serde_json::Value;

use crate::keys::is_within;
use crate::{Key, NodeConfig};

const HEADER: &str = "| Key | Scope | Default | Description |\n| --- | --- | --- | --- |\n";
/// Only the upgrade tests use this section. No released version can start a cluster that has finalized it.
const HIDDEN_SECTION: &str = "testing.successor";

/// Appends a row for each key below an object's schema.
fn describe(schema: &Value, prefix: &str, table: &mut String) {
    for (name, field) in schema["properties"].as_object().unwrap() {
        let key = format!("{prefix}{name}");
        if key == HIDDEN_SECTION {
            continue;
        }
        if field["properties"].is_object() {
            describe(field, &format!("{key}."), table);
            continue;
        }
        let required = schema["required"]
            .as_array()
            .is_some_and(|keys| keys.contains(&name.as_str().into()));
        let default = match &field["default"] {
            _ if required => "required".to_owned(),
            Value::String(text) if !text.is_empty() => format!("`{text}`"),
            value @ (Value::Number(_) | Value::Bool(_)) => value.to_string(),
            _ => "–".to_owned(),
        };
        let description = field["description"].as_str().unwrap().replace('\n', " ");
        let declared = Key::all().iter().find(|declared| is_within(&key, &declared.name));
        let scope = declared.unwrap().scope.name();
        *table += &format!("| `{key}` | {scope} | {default} | {description} |\n");
    }
}

#[test]
fn configuration_reference_is_up_to_date() {
    let settings = SchemaSettings::default().with(|settings| settings.inline_subschemas = true);
    let schema = settings.into_generator().into_root_schema_for::<NodeConfig>();
    let mut table = String::new();
    describe(schema.as_value(), "", &mut table);
    let path =
        PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../../../docs/reference/configuration.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (introduction, stored) = page.split_once(HEADER).unwrap();
    if std::env::var_os("CONCLAVE_WRITE").is_some() {
        std::fs::write(&path, format!("{introduction}{HEADER}{table}")).unwrap();
    } else {
        assert_eq!(stored, table, "the page is out of date; rerun with CONCLAVE_WRITE=1");
    }
}
