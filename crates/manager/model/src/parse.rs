//! The one place where request data becomes a typed value. Bodies, query strings and paths all pass through [`parse`].
//!
//! The value is first checked against the JSON Schema of its type, so the OpenAPI document and the parser cannot
//! disagree. That step also applies the conventions of Cloudify's clients: `null` means absent, and booleans and
//! integers may be strings.

use std::any::TypeId;
use std::collections::BTreeMap;

use parking_lot::RwLock;
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::JsonObject;

/// JSON parsers stop at 128 levels, and stored values are later read inside other objects.
const MAX_DEPTH: usize = 100;

/// The reason why a request is malformed. The message names the field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidInput(pub String);

/// How strictly a value is parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strictness {
    /// Unknown fields are rejected, because a client relies on the fields that it sends. NUL is rejected, because
    /// PostgreSQL cannot store it.
    Strict,
    /// Like `Strict`, but strings may contain NUL, because they are stored encrypted or hashed.
    Confidential,
    /// Unknown fields are ignored and NUL is replaced. Cloudify's libraries send every field that their version has,
    /// and nobody could correct a rejected report.
    Lenient,
}

/// Returns the JSON Schema of a type, without references.
pub fn schema_of<T: JsonSchema + 'static>() -> &'static Value {
    static SCHEMAS: RwLock<BTreeMap<TypeId, &'static Value>> = RwLock::new(BTreeMap::new());
    let id = TypeId::of::<T>();
    let cached = SCHEMAS.read().get(&id).copied();
    cached.unwrap_or_else(|| {
        let settings = SchemaSettings::default().with(|settings| settings.inline_subschemas = true);
        let schema = settings.into_generator().into_root_schema_for::<T>().to_value();
        let mut schemas = SCHEMAS.write();
        schemas.entry(id).or_insert_with(|| Box::leak(Box::new(schema)))
    })
}

/// Returns the schemas of a struct's fields, by name.
pub fn fields_of<T: JsonSchema + 'static>() -> Option<&'static JsonObject> {
    schema_of::<T>().get("properties")?.as_object()
}

/// Converts request data to a `T`. `name` is what messages call the whole value; it is empty for a body.
///
/// # Errors
/// Fails if the value does not match the type.
pub fn parse<T>(name: &str, mut value: Value, strictness: Strictness) -> Result<T, InvalidInput>
where
    T: DeserializeOwned + JsonSchema + 'static,
{
    normalize(schema_of::<T>(), &mut value, &mut name.to_owned(), strictness, 0)?;
    serde_path_to_error::deserialize(value).map_err(|error| match error.path().iter().next() {
        Some(_) => InvalidInput(format!("{}: {}", error.path(), error.inner())),
        None => InvalidInput(error.inner().to_string()),
    })
}

/// Parses `true` or `false` in any letter case.
pub fn parse_bool(text: &str) -> Option<bool> {
    text.to_ascii_lowercase().parse().ok()
}

/// Returns the error for fields or parameters that a route does not have.
pub fn unsupported<'a>(names: &str, known: impl Iterator<Item = &'a str>) -> InvalidInput {
    let known = known.collect::<Vec<_>>().join(", ");
    InvalidInput(format!(
        "this manager does not support {names} here; the supported fields are {}",
        if known.is_empty() { "none" } else { &known }
    ))
}

/// Returns the JSON type that a schema requires of values other than `null`.
pub fn json_type(schema: &Value) -> Option<&str> {
    match schema.get("type")? {
        Value::Array(types) => types.iter().filter_map(Value::as_str).find(|kind| *kind != "null"),
        single => single.as_str(),
    }
}

/// Checks and converts `value` in place. Messages never quote a string that may be confidential.
fn normalize(
    schema: &Value,
    value: &mut Value,
    path: &mut String,
    strictness: Strictness,
    depth: usize,
) -> Result<(), InvalidInput> {
    // The level of the body itself does not count, so that each of its fields can have all the levels.
    if depth > MAX_DEPTH + 1 {
        return Err(InvalidInput(format!("{path:.60}: it has more than {MAX_DEPTH} levels")));
    }
    if let Err(expected) = coerce(schema, value) {
        let place = if path.is_empty() { "the request body" } else { path };
        return Err(InvalidInput(format!("{place}: {expected} is expected")));
    }
    let length = path.len();
    match value {
        Value::String(text) => check_string(schema, text, path, strictness)?,
        Value::Array(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                path.extend(["[", &index.to_string(), "]"]);
                normalize(&schema["items"], item, path, strictness, depth + 1)?;
                path.truncate(length);
            }
        }
        Value::Object(fields) => {
            check_field_names(schema, fields, path, strictness)?;
            for (name, field) in fields {
                path.extend([if length == 0 { "" } else { "." }, name]);
                let schema = schema["properties"]
                    .get(name)
                    .unwrap_or(&schema["additionalProperties"]);
                normalize(schema, field, path, strictness, depth + 1)?;
                path.truncate(length);
            }
        }
        _ => {}
    }
    Ok(())
}

/// Converts a string to the boolean or integer that the schema requires. The error describes the required type.
fn coerce(schema: &Value, value: &mut Value) -> Result<(), &'static str> {
    match json_type(schema) {
        Some("boolean") => {
            let flag = value.as_bool().or_else(|| parse_bool(value.as_str()?));
            *value = flag.ok_or("true or false")?.into();
        }
        Some("integer") => {
            let is_unsigned = schema["minimum"] == 0;
            let number = value.as_i64().or_else(|| value.as_str()?.parse().ok());
            let number = number.filter(|number| !is_unsigned || *number >= 0);
            *value = number
                .ok_or(if is_unsigned {
                    "a non-negative integer"
                } else {
                    "an integer"
                })?
                .into();
        }
        Some("string") if !value.is_string() => return Err("a string"),
        Some("array") if !value.is_array() => return Err("a list"),
        Some("object") if !value.is_object() => return Err("a JSON object"),
        _ => {}
    }
    Ok(())
}

fn check_string(schema: &Value, text: &mut String, path: &str, strictness: Strictness) -> Result<(), InvalidInput> {
    if text.contains('\0') {
        match strictness {
            Strictness::Strict => return Err(InvalidInput(format!("{path}: it contains a NUL character"))),
            Strictness::Confidential => {}
            Strictness::Lenient => *text = text.replace('\0', "<NUL>"),
        }
    }
    match schema["enum"].as_array() {
        Some(values) if !values.iter().any(|value| value == text) => {
            let values: Vec<_> = values.iter().filter_map(Value::as_str).collect();
            let values = values.join(", ");
            Err(InvalidInput(format!(
                "Invalid {path}: `{text}`. Valid values are: {values}"
            )))
        }
        _ => Ok(()),
    }
}

fn check_field_names(
    schema: &Value,
    fields: &mut JsonObject,
    path: &str,
    strictness: Strictness,
) -> Result<(), InvalidInput> {
    if fields.keys().any(|name| name.contains('\0')) {
        return Err(InvalidInput(format!("{path}: a key contains a NUL character")));
    }
    // The keys and nulls of a map are users' data.
    let is_map = !matches!(schema.get("additionalProperties"), None | Some(Value::Bool(false)));
    if json_type(schema) != Some("object") || is_map {
        return Ok(());
    }
    let known = &schema["properties"];
    let dot = if path.is_empty() { "" } else { "." };
    fields.retain(|name, value| !value.is_null() && (strictness != Strictness::Lenient || known.get(name).is_some()));
    let unknown = fields.keys().filter(|name| known.get(name).is_none());
    let unknown: Vec<_> = unknown.map(|name| format!("{path}{dot}{name}")).collect();
    if !unknown.is_empty() {
        let known = known.as_object().into_iter().flat_map(JsonObject::keys);
        return Err(unsupported(&unknown.join(", "), known.map(String::as_str)));
    }
    let mut required = schema["required"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    match required.find(|name| !fields.contains_key(*name)) {
        Some(name) => Err(InvalidInput(format!("{path}{dot}{name} is missing"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{PutDeploymentGroup, StartExecution};

    fn start(extra: Value, strictness: Strictness) -> Result<StartExecution, String> {
        let mut body = json!({"deployment_id": "d", "workflow_id": "w"});
        body.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        parse("", body, strictness).map_err(|error| error.0)
    }

    #[test]
    fn conventions_of_clients_are_accepted() {
        let extra =
            json!({"force": "True", "queue": null, "wait_after_fail": "5", "other": null, "parameters": {"a": null}});
        let request = start(extra, Strictness::Strict).unwrap();
        assert!(request.force && !request.queue && request.wait_after_fail == Some(5));
        assert_eq!(json!(request.parameters), json!({"a": null}));
    }

    #[test]
    fn null_counts_as_absent_in_a_type_that_denies_unknown_fields() {
        let body = json!({"issuer": "i", "client_id": "c", "public_url": "u", "ca_cert": null, "scopes": null});
        let settings: crate::OidcSettings = parse("", body, Strictness::Strict).unwrap();
        assert_eq!(settings.ca_cert, None);
        assert_eq!(settings.scopes, ["profile", "email"]);
    }

    #[test]
    fn errors_name_the_field() {
        let deep = (0..MAX_DEPTH).fold(json!(1), |inner, _| json!([inner]));
        for (extra, expected) in [
            (json!({"force": "yes"}), "force: true or false is expected"),
            (json!({"workflow_id": 1}), "workflow_id: a string is expected"),
            (json!({"workflow_id": null}), "workflow_id is missing"),
            (json!({"wait_after_fail": 1e30}), "wait_after_fail: an integer"),
            (
                json!({"wait_after_fail": 1_i64 << 40}),
                "wait_after_fail: invalid value",
            ),
            (json!({"parameters": []}), "parameters: a JSON object"),
            (
                json!({"parameters": {"a": ["\0"]}}),
                "parameters.a[0]: it contains a NUL",
            ),
            (json!({"parameters": {"\0": 1}}), "parameters: a key contains a NUL"),
            (json!({"parameters": {"a": deep}}), "more than 100 levels"),
            (json!({"colour": 1}), "does not support colour here"),
        ] {
            let error = start(extra, Strictness::Strict).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        let nested = json!({"new_deployments": [{}, {"size": 1}]});
        let error = parse::<PutDeploymentGroup>("", nested, Strictness::Strict).unwrap_err();
        assert!(error.0.contains("support new_deployments[1].size here"), "{error}");
    }

    #[test]
    fn lenient_parsing_ignores_unknown_fields_and_replaces_nul() {
        let request = start(json!({"colour": 1, "workflow_id": "a\0"}), Strictness::Lenient);
        assert_eq!(request.unwrap().workflow_id, "a<NUL>");
    }
}
