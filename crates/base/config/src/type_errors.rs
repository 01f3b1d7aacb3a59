//! Describes deserialization errors in the terms of YAML instead of those of Rust.

/// Replacements for the start of a message.
const PROBLEMS: [(&str, &str); 9] = [
    ("unknown field", "unknown key"),
    ("missing field", "missing key"),
    ("unknown variant", "unknown value"),
    ("invalid type: sequence", "found a list"),
    ("invalid type: map", "found a mapping"),
    ("invalid type: null", "found no value"),
    ("invalid type: floating point", "found the number"),
    ("invalid type:", "found the"),
    ("invalid length", "found a list of length"),
];

/// Formats an error as the key, followed by the problem with its value.
pub(crate) fn describe(error: &serde_path_to_error::Error<serde_json::Error>) -> String {
    let original = error.inner().to_string();
    let message = match original.rsplit_once(", expected ") {
        Some((found, expected)) => format!("{}, expected {}", problem(found), expectation(expected)),
        None => problem(&original),
    };
    // The error for a missing top-level key has no path.
    match error.path().to_string().as_str() {
        "." => message,
        key => format!("{key}: {message}"),
    }
}

fn problem(original: &str) -> String {
    for (start, replacement) in PROBLEMS {
        if let Some(rest) = original.strip_prefix(start) {
            return format!("{replacement}{rest}");
        }
    }
    original.to_owned()
}

fn expectation(original: &str) -> &str {
    match original {
        "u8" => "a number from 0 to 255",
        "u16" => "a number from 0 to 65535",
        "u32" => "a number from 0 to 4294967295",
        "u64" | "usize" => "a whole number of at least 0",
        "i32" | "i64" => "a whole number",
        "f32" | "f64" => "a number",
        "a boolean" => "true or false",
        "a sequence" => "a list",
        "path string" => "a path",
        "string or map" | "map with a single key" | "unit" => "a single word",
        "a map" | "fewer elements in array" => "a mapping",
        _ if original.starts_with("struct ") => "a mapping",
        _ => original,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use schemars::generate::SchemaSettings;
    use serde_json::{Value, json};

    use crate::{NodeConfig, from_text};

    const RUST_TERMS: &str =
        "u8 u16 u32 u64 usize i8 i16 i32 i64 f32 f64 struct enum variant unit sequence tuple nonzero NodeConfig";

    /// Returns a document for each key of the schema and each kind of value.
    fn documents(schema: &Value) -> Vec<Value> {
        let values = json!([null, true, -1, 1.5, u64::MAX, "text", [], [[]], {}, {"other": []}]);
        let mut all = values.as_array().unwrap().clone();
        for (key, field) in schema["properties"].as_object().into_iter().flatten() {
            all.extend(documents(field).into_iter().map(|value| json!({key: value})));
        }
        all
    }

    #[test]
    fn no_error_of_any_key_uses_rust_terms() {
        let settings = SchemaSettings::default().with(|settings| settings.inline_subschemas = true);
        let schema = settings.into_generator().into_root_schema_for::<NodeConfig>();
        for document in documents(schema.as_value()) {
            let error = from_text(&document.to_string(), Path::new("node.yaml"))
                .unwrap_err()
                .to_string();
            for word in error.split([' ', ',']) {
                assert!(RUST_TERMS.split(' ').all(|term| term != word), "{document}: {error}");
            }
        }
    }

    #[test]
    fn a_no_break_space_in_place_of_any_space_is_named() {
        let valid = "node:\n  name: node1\n  address: 127.0.0.11\ndata_dir: /data\nports: {rest: 1, status: 2}\n";
        for (offset, _) in valid.match_indices(' ') {
            let mut text = valid.to_owned();
            text.replace_range(offset..=offset, "\u{a0}");
            let error = from_text(&text, Path::new("node.yaml")).unwrap_err().to_string();
            assert_eq!(error.matches("no-break space").count(), 1, "{text:?}: {error}");
        }
    }
}
