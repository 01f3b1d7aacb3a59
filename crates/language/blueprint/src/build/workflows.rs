//! Workflows (docs/reference/language.md#workflows).

use std::collections::HashSet;
use std::sync::Arc;

use conclave_yaml::{Node, SharedStr};

use super::context::Context;
use super::data_types::DataTypes;
use super::properties::{SchemaKind, SchemaReader, to_map};
use super::resolve::{Plugins, Subject, empty_mapping_error, report_resolve_error};
use crate::document::Entry;
use crate::plan::PluginList;
use crate::{BlueprintError, ErrorClass, Map, Value};

const SECTION: &str = "workflows";

/// The workflows of a plan.
pub(super) struct Workflows {
    pub(super) entries: Map,
    /// The plugins that the workflows use, one per name.
    pub(super) plugins: PluginList,
}

/// Reads all workflows.
pub(super) fn build(context: &mut Context<'_>, data_types: &DataTypes, plugins: &Plugins<'_>) -> Workflows {
    let mut entries = Map::new();
    let mut used = Vec::new();
    let mut seen = HashSet::new();
    for (name, entry) in context.valid_entries(SECTION) {
        let Some((plugin, workflow)) = read(context, data_types, plugins, name, entry) else {
            continue;
        };
        entries.insert(name.clone(), workflow);
        if seen.insert(plugin.clone()) {
            used.extend(plugins.get(&plugin).cloned());
        }
    }
    Workflows {
        entries,
        plugins: Arc::new(used),
    }
}

fn read(
    context: &mut Context<'_>,
    data_types: &DataTypes,
    plugins: &Plugins<'_>,
    name: &SharedStr,
    entry: &Entry,
) -> Option<(SharedStr, Map)> {
    let node = &entry.value;
    let path = format!("{SECTION}.{name}");
    if node.is_null() {
        let message = format!("'{name}' key is required but it is currently missing");
        context.fail(
            BlueprintError::with_code(ErrorClass::Format, 1, message, path),
            entry.key.position,
        );
        return None;
    }
    let mapping = node.as_shared_str().or_else(|| node.get("mapping")?.as_shared_str())?;
    let position = node.get("mapping").map_or(node.position, |mapping| mapping.position);
    let mut parameters = parameters(context, data_types, node, name, &path);
    let cascading = node.get("is_cascading").map_or(Value::Bool(false), Value::from);
    let rules = node.get("availability_rules").map_or(Value::Null, Value::from);
    check_rules(context, node, &path);
    if context.report_deferred(SECTION, name) {
        return None;
    }
    if mapping.is_empty() {
        context.fail(empty_mapping_error(name), position);
        return None;
    }
    let subject = Subject {
        kind: "workflow",
        name,
        code: 21,
        path: &path,
    };
    let call = match plugins.resolve_call(mapping, &parameters, subject) {
        Ok(call) => call,
        Err(error) => {
            report_resolve_error(context, error, position);
            return None;
        }
    };
    if let Some(input) = call.script_input {
        let script = Map::from_iter([
            ("default", Value::from(mapping)),
            ("description", "Workflow script executed by the script plugin".into()),
        ]);
        parameters.insert(input, script);
    }
    let workflow = Map::from_iter([
        ("plugin", Value::from(&call.plugin)),
        ("operation", Value::from(&call.function)),
        ("parameters", parameters.into()),
        ("is_cascading", cascading),
        ("availability_rules", rules),
    ]);
    Some((call.plugin, workflow))
}

fn parameters(context: &mut Context<'_>, data_types: &DataTypes, node: &Node, name: &SharedStr, path: &str) -> Map {
    let schemas = SchemaReader {
        types: &data_types.types,
        kind: SchemaKind::Parameter,
    };
    let properties = schemas.read_all(context, node.get("parameters"), name, &format!("{path}.parameters"));
    to_map(&properties)
}

fn check_rules(context: &mut Context<'_>, node: &Node, path: &str) {
    const STATES: [&str; 3] = ["all", "partial", "none"];
    let active = node
        .get("availability_rules")
        .and_then(|rules| rules.get("node_instances_active"))
        .and_then(Node::as_seq)
        .unwrap_or_default();
    for value in active {
        let state = value.as_str().unwrap_or_default();
        if !STATES.contains(&state) {
            let message = format!(
                "Invalid definition of 'node_instances_active' availability rule: '{}'. Allowed values: {}",
                value.to_json(),
                STATES.join(", ")
            );
            let path = format!("{path}.availability_rules.node_instances_active");
            context.fail_unknown_name(BlueprintError::logic(103, message, path), value.position, state, STATES);
        }
    }
}
