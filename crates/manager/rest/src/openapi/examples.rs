//! Builds an example from a schema. IDs and states bring their own examples; other values are chosen by field name.

use conclave_model::{JsonObject, json_type};
use serde_json::{Value, json};

const STRINGS: &[(&[&str], &str)] = &[
    (&["workflow_id", "latest_execution_workflow_id"], "install"),
    (
        &["display_name", "deployment_display_name", "deployment_name"],
        "Shop Berlin",
    ),
    (&["description"], "The web shop"),
    (&["type", "type_hierarchy"], "cloudify.nodes.WebServer"),
    (&["state"], "started"),
    (&["status"], "ok"),
    (&["status_display"], "completed"),
    (&["role"], "user"),
    (&["permission"], "deployment_list"),
    (&["password"], "correct horse battery"),
    (&["key"], "env"),
    (&["value"], "production"),
    (&["message"], "Starting node instance"),
    (&["main_file_name"], "blueprint.yaml"),
    (&["location"], "52.52, 13.405"),
    (&["since", "created_at"], "2030-01-15 09:30"),
    (
        &[
            "host",
            "host_ip",
            "ip",
            "private_ip",
            "public_ip",
            "management_host",
            "source",
        ],
        "192.0.2.11",
    ),
    (
        &["hostname", "node", "node_name", "former", "master", "manager"],
        "node1",
    ),
    (&["version", "package_version"], "7.0.5"),
    (&["title", "package_name"], "cloudify-aws-plugin"),
    (&["dependency_creator"], "component.database"),
];

/// Returns a value that matches `schema`. A request has only its required fields, or else its first one.
pub(super) fn example(schema: &Value, name: &str, definitions: &JsonObject, is_request: bool) -> Value {
    let nested = |schema: &Value, name: &str| example(schema, name, definitions, is_request);
    let referenced = schema["$ref"]
        .as_str()
        .and_then(|path| definitions.get(path.rsplit('/').next()?));
    if let Some(schema) = referenced.or(schema["anyOf"].get(0)).or(schema["oneOf"].get(0)) {
        return nested(schema, name);
    }
    if let Some(value) = schema["examples"]
        .get(0)
        .or(schema["enum"].get(0))
        .or(schema.get("const"))
    {
        return value.clone();
    }
    let is_nullable = schema["type"].is_array() && !is_request;
    match (json_type(schema), schema["format"].as_str()) {
        (_, Some("uuid")) => "0b7d6e1a-52c4-4f0e-9d43-8a1f6c2e7b90".into(),
        (_, Some("date-time")) => "2030-01-15T09:30:00.000Z".into(),
        (Some("string"), _) => match STRINGS.iter().find(|(names, _)| names.contains(&name)) {
            Some((_, text)) => (*text).into(),
            None if is_nullable => Value::Null,
            None if name == "error" => "".into(),
            None => "example".into(),
        },
        (Some("boolean"), _) => is_request.into(),
        (Some("integer" | "number"), _) => 1.into(),
        (Some("array"), _) => json!([nested(&schema["items"], name)]),
        (Some("object"), _) => {
            let required = schema["required"].as_array().cloned().unwrap_or_default();
            let fields = schema["properties"].as_object().into_iter().flatten().enumerate();
            let is_shown = |position, name: &str| {
                required.iter().any(|required| required == name) || required.is_empty() && position == 0
            };
            let shown = fields.filter(|(position, (name, _))| is_shown(*position, name));
            shown.map(|(_, (name, field))| (name, nested(field, name))).collect()
        }
        _ if name == "value" => "production".into(),
        _ => json!({}),
    }
}
