//! Checks the OpenAPI document, and that `docs/reference/openapi.json` is a current copy of it.

#![allow(clippy::unwrap_used, reason = "this is a test")]

use std::path::PathBuf;

use conclave_rest::openapi;
use serde_json::{Value, json};

fn operations() -> impl Iterator<Item = (&'static String, &'static Value)> {
    let paths = openapi()["paths"].as_object().unwrap().iter();
    paths.flat_map(|(path, methods)| {
        methods
            .as_object()
            .unwrap()
            .values()
            .map(move |operation| (path, operation))
    })
}

/// Formats the first levels of a value with one entry per line, so that a diff shows which operation or schema changed.
fn format(value: &Value, levels: usize, indent: &str) -> String {
    let inner = format!("{indent} ");
    match value.as_object().filter(|fields| levels > 0 && !fields.is_empty()) {
        Some(fields) => {
            let line = |(name, field)| format!("{inner}{}: {}", json!(name), format(field, levels - 1, &inner));
            format!(
                "{{\n{}\n{indent}}}",
                fields.iter().map(line).collect::<Vec<_>>().join(",\n")
            )
        }
        None => value.to_string(),
    }
}

#[test]
fn checked_in_openapi_document_is_current() {
    let file =
        PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../../../docs/reference/openapi.json");
    let expected = format(openapi(), 4, "") + "\n";
    if std::env::var_os("CONCLAVE_WRITE").is_some() {
        std::fs::write(&file, &expected).unwrap();
    }
    assert!(
        std::fs::read_to_string(file).unwrap() == expected,
        "run `CONCLAVE_WRITE=1 deploy/test --only checked_in_openapi`, and review the difference"
    );
}

#[test]
fn every_operation_has_a_description_parameters_and_responses() {
    assert_eq!(operations().count(), conclave_rest::routes().len());
    for (path, operation) in operations() {
        let id = &operation["operationId"];
        assert!(operation["summary"].as_str().unwrap().contains(' '), "{id}");
        let in_path = operation["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|parameter| parameter["in"] == "path");
        assert_eq!(in_path.count(), path.matches('{').count(), "{id}");
        let statuses = || operation["responses"].as_object().unwrap().keys();
        assert!(
            statuses().any(|status| status.starts_with('2')) && statuses().any(|status| status == "400"),
            "{id}"
        );
    }
}

#[test]
fn every_json_body_has_an_example_that_matches_its_schema() {
    // One validator for all bodies is much faster than one for each.
    let mut schemas = json!({});
    let mut examples = json!({});
    for (_, operation) in operations() {
        let successes = operation["responses"]
            .as_object()
            .unwrap()
            .iter()
            .filter(|(status, _)| status.starts_with('2'));
        for (place, body) in successes.chain([(&"request".to_owned(), &operation["requestBody"])]) {
            if let Some(content) = body["content"].get("application/json") {
                let name = format!("{} {place}", operation["operationId"]);
                (schemas[&name], examples[&name]) =
                    (content["schema"].clone(), content.get("example").unwrap().clone());
            }
        }
    }
    let validator =
        jsonschema::validator_for(&json!({"properties": schemas, "components": openapi()["components"]})).unwrap();
    let errors: Vec<_> = validator
        .iter_errors(&examples)
        .map(|error| format!("{}: {error}", error.instance_path()))
        .collect();
    assert!(errors.is_empty(), "{errors:#?}");
}
