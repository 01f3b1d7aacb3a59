//! Checks the OpenAPI document, and that `docs/reference/openapi.json` is a current copy of it.

#![allow(clippy::unwrap_used, reason = "this is a test")]

use std::path::PathBuf;

use conclave_rest::{Access, Audit, AuditOwner, Disclosure, openapi};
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

/// A new field of a body fails this test until its route says how the audit log records it.
#[test]
fn every_writing_route_declares_its_audit_fields() {
    const CONFIDENTIAL: [&str; 7] = [
        "password",
        "passphrase",
        "secret",
        "authorization",
        "archive_url",
        "_properties",
        "connection_parameters",
    ];
    const EXEMPT: [&str; 5] = [
        "/execution-previews",
        "/searches/",
        "/metrics/",
        "/evaluate/",
        "/cluster/drill-probes/",
    ];
    let mut faults = Vec::new();
    for route in conclave_rest::routes().iter().filter(|route| !route.method.is_safe()) {
        let mut report = |fault: String| faults.push(format!("{} {}: {fault}", route.method, route.path));
        match route.audit {
            Audit::Exempt if EXEMPT.iter().any(|prefix| route.path.starts_with(prefix)) => continue,
            Audit::Exempt => report("it needs `.audited(..)`".into()),
            Audit::Fields(_) | Audit::FieldsOfUsers(_) => {}
        }
        let operation = &openapi()["paths"][route.path][route.method.as_str().to_lowercase()];
        let mut schema = &operation["requestBody"]["content"]["application/json"]["schema"];
        if let Some(reference) = schema["$ref"].as_str() {
            schema = openapi().pointer(&reference[1..]).unwrap();
        }
        let in_body = schema["properties"].as_object().cloned().unwrap_or_default();
        let parameters = operation["parameters"].as_array().unwrap();
        let mut declared = Vec::new();
        for field in route.audit.fields() {
            let name = field.name.split('.').next().unwrap();
            if !in_body.contains_key(name) && parameters.iter().all(|parameter| parameter["name"] != name) {
                report(format!("the request has no field {name}"));
            }
            let is_confidential =
                CONFIDENTIAL.iter().any(|word| name.contains(word)) || ["url", "inputs", "parameters"].contains(&name);
            if is_confidential && field.disclosure == Disclosure::Value {
                report(format!("the value of {name} would be recorded"));
            }
            declared.push(name);
        }
        for name in in_body.keys().filter(|name| !declared.contains(&name.as_str())) {
            report(format!("the field {name} is not declared"));
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
fn every_audited_route_has_its_own_audit_action_and_an_owner() {
    // These routes are other spellings of an earlier one.
    const ALIASES: [&str; 3] = [
        "PUT /deployment-updates/{id}/update/initiate",
        "POST /tasks_graphs/tasks_graphs",
        "/filters/deployments/{id}",
    ];
    let mut seen = std::collections::BTreeSet::new();
    let routes = conclave_rest::routes().iter();
    for route in routes.filter(|route| route.audit != Audit::Exempt) {
        let name = format!("{} {}", route.method, route.path);
        assert!(
            AuditOwner::of(route.path).is_some(),
            "{name} is not in `AuditOwner::of`"
        );
        let collection = route.path.split('/').nth(1).unwrap();
        let is_alias = ALIASES.iter().any(|alias| name.ends_with(alias));
        let variants = route.action_variants.iter().map(|(_, _, action)| *action);
        for action in variants.chain([route.action.unwrap()]) {
            let (verb, _object) = action.split_once(' ').expect("an action is a verb and its object");
            // Clients see only the verb of these actions, so it must be unique too.
            let is_plain = ["create", "update", "delete", "export"].contains(&verb);
            let shown = if is_plain { verb } else { action };
            assert!(
                is_alias || seen.insert((collection, shown)),
                "{name} repeats `{action}`"
            );
        }
        for (field, ..) in route.action_variants {
            let mut recorded = route.audit.fields().filter_map(|field| field.name.split('.').next());
            assert!(recorded.any(|name| name == *field), "{name} does not record {field}");
        }
    }
    assert!(seen.len() > 100);
}

#[test]
fn executions_can_write_only_to_the_resources_of_applications() {
    let mut resources = std::collections::BTreeSet::new();
    for route in conclave_rest::routes()
        .iter()
        .filter(|route| route.audit != Audit::Exempt)
    {
        let (Access::Permission(permission) | Access::Handler(permission, _)) = route.access else {
            panic!("{} {} writes without a permission", route.method, route.path);
        };
        if permission.is_for_executions() {
            resources.insert(route.path.split('/').nth(1).unwrap());
        }
    }
    let expected = "agents blueprints deployment-groups deployment-modifications deployment-updates deployments events \
        execution-groups executions filters node-instances operations plugins plugins-updates secrets sites \
        tasks_graphs";
    assert_eq!(Vec::from_iter(resources).join(" "), expected);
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

#[test]
fn no_schema_is_a_boolean_that_client_generators_reject() {
    let mut pending = vec![openapi()];
    while let Some(value) = pending.pop() {
        let properties = value["properties"]
            .as_object()
            .into_iter()
            .flat_map(|fields| fields.values());
        let mut schemas = properties.chain([&value["items"], &value["schema"]]);
        assert!(!schemas.any(Value::is_boolean), "{value}");
        let fields = value.as_object().into_iter().flatten();
        pending.extend(fields.filter(|(name, _)| *name != "example").map(|(_, field)| field));
        pending.extend(value.as_array().into_iter().flatten());
    }
}
