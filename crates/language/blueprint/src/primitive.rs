//! Primitive types, which need no definition (docs/reference/language.md#properties-and-data-types).

use crate::{Value, pattern};

/// Types whose values are IDs of entities in the manager. Added in DSL 1_4.
pub const ID_TYPES_1_4: [&str; 8] = [
    "blueprint_id",
    "deployment_id",
    "capability_value",
    "scaling_group",
    "node_id",
    "node_type",
    "node_instance",
    "secret_key",
];

/// The ID type that was added in DSL 1_5.
pub const ID_TYPES_1_5: [&str; 1] = ["operation_name"];

const BASIC_TYPES: [&str; 8] = [
    "string", "integer", "float", "boolean", "list", "dict", "regex", "textarea",
];

/// Returns the names of all primitive types.
pub fn primitive_types() -> impl Iterator<Item = &'static str> {
    BASIC_TYPES.into_iter().chain(ID_TYPES_1_4).chain(ID_TYPES_1_5)
}

pub fn is_primitive(name: &str) -> bool {
    primitive_types().any(|known| known == name)
}

pub fn is_string_type(name: &str) -> bool {
    matches!(name, "string" | "textarea")
}

/// Returns whether values of the type are IDs of entities, which only a search in the manager can validate.
pub fn is_id_type(name: &str) -> bool {
    ID_TYPES_1_4.contains(&name) || ID_TYPES_1_5.contains(&name)
}

/// Returns whether a value matches a primitive type. String and ID types accept any value, because Cloudify never
/// checks them.
pub fn matches_primitive_type(type_name: &str, value: &Value) -> bool {
    match type_name {
        "integer" => matches!(value, Value::Int(_) | Value::BigInt(_)),
        "float" => matches!(value, Value::Int(_) | Value::BigInt(_) | Value::Float(_)),
        "boolean" => matches!(value, Value::Bool(_)),
        "list" => matches!(value, Value::List(_)),
        "dict" => matches!(value, Value::Map(_)),
        "regex" => value.as_str().is_some_and(is_valid_regex),
        "string" | "textarea" => true,
        other => is_id_type(other),
    }
}

/// Returns whether a string is a valid regular expression. Lookaround and backreferences are allowed.
pub fn is_valid_regex(text: &str) -> bool {
    pattern::compile(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_are_not_numbers_and_string_types_accept_anything() {
        assert!(!matches_primitive_type("integer", &Value::Bool(true)));
        assert!(matches_primitive_type("float", &Value::Int(1)));
        assert!(!matches_primitive_type("integer", &Value::Float(1.0)));
        assert!(matches_primitive_type("string", &Value::Int(1)));
        assert!(matches_primitive_type("node_id", &Value::Null));
        assert!(matches_primitive_type("regex", &Value::from("(?<=a)b\\1?(c)")));
        assert!(!matches_primitive_type("regex", &Value::from("(")));
        assert!(!matches_primitive_type("unknown", &Value::Null));
    }
}
