//! Derives the YAML file for DSL 1.3 blueprints from that of a plugin which uses later features. Does no I/O.

use serde_json::{Map, Value};

pub(crate) const FILE_NAME: &str = "plugin_1_3.yaml";

/// The types that DSL 1.3 lacks. Their values are strings.
const LATER_TYPES: [&str; 10] = [
    "blueprint_id",
    "capability_value",
    "deployment_id",
    "node_id",
    "node_instance",
    "node_type",
    "operation_name",
    "scaling_group",
    "secret_key",
    "textarea",
];

/// Returns the converted document, unless the plugin has its own for DSL 1.3 or needs none.
pub(crate) fn convert(documents: &[(String, Value)]) -> Option<Value> {
    if documents.iter().any(|(name, _)| name.contains("1_3.yaml")) {
        return None;
    }
    let (_, original) = documents.iter().find(|(name, _)| !name.contains("_1_"))?;
    let mut converted = original.clone();
    for (section, body) in converted.as_object_mut()? {
        for entry in mappings(Some(body)) {
            match section.as_str() {
                "inputs" => convert_schema(entry),
                "plugins" => entry.retain(|key, _| !["properties", "properties_description"].contains(&key.as_str())),
                "workflows" => {
                    entry.shift_remove("availability_rules");
                    mappings(entry.get_mut("parameters")).for_each(convert_schema);
                }
                "data_types" | "node_types" | "relationships" => convert_type(entry),
                _ => {}
            }
        }
    }
    (converted != *original).then_some(converted)
}

/// Returns the values of a mapping that are mappings themselves.
fn mappings(mapping: Option<&mut Value>) -> impl Iterator<Item = &mut Map<String, Value>> {
    let values = mapping
        .and_then(Value::as_object_mut)
        .into_iter()
        .flat_map(Map::values_mut);
    values.filter_map(Value::as_object_mut)
}

fn convert_type(definition: &mut Map<String, Value>) {
    mappings(definition.get_mut("properties")).for_each(convert_schema);
    for key in ["interfaces", "source_interfaces", "target_interfaces"] {
        let operations = mappings(definition.get_mut(key)).flat_map(Map::values_mut);
        operations
            .flat_map(|operation| mappings(operation.get_mut("inputs")))
            .for_each(convert_schema);
    }
}

fn convert_schema(schema: &mut Map<String, Value>) {
    let is_later = |key: &str| {
        schema
            .get(key)
            .and_then(Value::as_str)
            .is_some_and(|name| LATER_TYPES.contains(&name))
    };
    let has_later_type = is_later("type");
    let has_later_items = is_later("item_type");
    schema.shift_remove("item_type");
    if has_later_type {
        schema.insert("type".into(), "string".into());
    }
    if has_later_type || has_later_items {
        schema.retain(|key, _| !["constraints", "display"].contains(&key.as_str()));
    }
}
