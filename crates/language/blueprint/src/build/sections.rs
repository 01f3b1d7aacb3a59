//! Outputs, capabilities and labels (docs/reference/language.md#outputs-labels-and-settings).

use conclave_yaml::{Kind, Node};

use super::context::Context;
use crate::{BlueprintError, ErrorClass, Map, Value};

/// Returns the outputs or capabilities as written.
pub(super) fn outputs(context: &Context<'_>, section: &'static str) -> Map {
    context
        .valid_entries(section)
        .into_iter()
        .map(|(name, entry)| {
            let value = match Value::from(&entry.value) {
                Value::Map(map) => map,
                _ => context.empty.clone(),
            };
            (name.clone(), value)
        })
        .collect()
}

/// Reads deployment labels or blueprint labels.
pub(super) fn labels(context: &mut Context<'_>, section: &'static str) -> Map {
    let mut labels = Map::new();
    for (name, entry) in context.valid_entries(section) {
        let path = format!("{section}.{name}");
        let Some(values) = entry.value.get("values").and_then(Node::as_seq) else {
            let message = format!("the label '{name}' has no values");
            context.fail(BlueprintError::new(ErrorClass::Type, message, path), entry.key.position);
            continue;
        };
        for value in values {
            if let Some(message) = label_value_error(value, section == "blueprint_labels") {
                let message = format!("{message} Please modify the values of {name}");
                context.fail(
                    BlueprintError::with_code(ErrorClass::Parsing, 1, message, path.clone()),
                    value.position,
                );
            }
        }
        labels.insert(name.clone(), Value::from(&entry.value));
    }
    labels
}

/// Returns the reason why a value is not a valid label value.
fn label_value_error(value: &Node, is_blueprint_label: bool) -> Option<&'static str> {
    match &value.kind {
        Kind::Str(_) => None,
        _ if is_blueprint_label => Some("The blueprint label's value must be a string."),
        Kind::Map(_) if value.get("get_attribute").is_some() => Some("The label's value cannot be a runtime property."),
        Kind::Map(_) => None,
        _ => Some("The label's value must be a string or an intrinsic function."),
    }
}
