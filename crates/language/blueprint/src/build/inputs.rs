//! Inputs of a blueprint (docs/reference/language.md#inputs).

use super::context::Context;
use super::data_types::DataTypes;
use super::interfaces::{check_display, check_hidden};
use super::properties::{SchemaKind, SchemaReader};
use crate::deployment::check_value;
use crate::document::locate;
use crate::{Map, Value};

const SECTION: &str = "inputs";

/// Reads the inputs.
pub(super) fn build(context: &mut Context<'_>, data_types: &DataTypes) -> Map {
    let mut inputs = Map::new();
    let schemas = SchemaReader {
        types: &data_types.types,
        kind: SchemaKind::Input,
    };
    for (name, entry) in context.valid_entries(SECTION) {
        let path = format!("{SECTION}.{name}");
        check_display(context, &entry.key, &entry.value, &path);
        let schema = schemas.read(context, name, &entry.value, entry.key.position, name, &path);
        let has_unknown_keys = context.report_deferred(SECTION, name);
        check_hidden(context, &entry.key, &entry.value, &path);
        match schema.filter(|_| !has_unknown_keys) {
            Some(schema) => {
                inputs.insert(name.clone(), schema.plan_form);
            }
            None => context.mark_invalid(SECTION, name.clone()),
        }
    }
    inputs
}

/// Checks input defaults against their constraints, and then removes `error_message` from the checked constraints, so
/// that it does not appear in the plan.
pub(super) fn check_defaults(context: &mut Context<'_>, inputs: &mut Map) {
    let mut checked = Vec::new();
    for (name, schema) in inputs.iter() {
        let Some((schema, default)) = schema.as_map().zip(schema.get("default")) else {
            continue;
        };
        if let Err(mut error) = check_value(name, schema, default, None) {
            if error.path.is_empty() {
                error.path = format!("{SECTION}.{name}.default");
            }
            let position = locate(context.document, &format!("{SECTION}.{name}.default"));
            context.fail(error, position);
        }
        if schema.contains_key("constraints") {
            checked.push(name.clone());
        }
    }
    for name in checked {
        let schema = inputs.get_mut(&*name).and_then(Value::as_map_mut);
        let constraints = schema.and_then(|schema| schema.get_mut("constraints"));
        for constraint in constraints.and_then(Value::as_list_mut).into_iter().flatten() {
            if let Some(constraint) = constraint.as_map_mut() {
                constraint.remove("error_message");
            }
        }
    }
}
