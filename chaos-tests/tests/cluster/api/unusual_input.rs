//! No request causes an internal error. Each parameter and field in the OpenAPI document gets values that databases,
//! file systems and parsers commonly fail on, in a request that is otherwise the document's example.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster};
use futures::{StreamExt, stream};
use serde_json::{Value, json};

/// Routes that would make the manager reject all other requests, never finish responding, or contact other machines.
const EXCLUDED: [&str; 6] = [
    "/maintenance/activate",
    "/restore",
    "/cluster",
    "/managers/",
    "/stream",
    "/ldap",
];
const PLACEHOLDER: &str = "unusual-value";

const BLUEPRINT: &str = "
inputs: {size: {default: 1}}
node_templates: {web_server: {type: cloudify.nodes.Root}}
";

/// Returns letters that do not compress, and are therefore too long for a database index.
fn long_text() -> String {
    let bytes = conclave_chaos_tests::resources::pseudo_random_bytes(1, 9000);
    bytes.iter().map(|byte| char::from(b'a' + byte % 26)).collect()
}

fn has_type(schema: &Value, name: &str) -> bool {
    let types = &schema["type"];
    types == name || types.as_array().is_some_and(|types| types.contains(&json!(name)))
}

/// Returns JSON texts to use in place of a value with this schema.
fn unusual_json(schema: &Value) -> Vec<String> {
    let schema = schema["anyOf"].get(0).unwrap_or(schema);
    let long = long_text();
    let strings = [
        r"a\u0000b",
        r"\ud800",
        "",
        "..",
        "%\\\\",
        "NaN,NaN",
        "99999999999-01-01 00:00",
        "+9999999999999d",
        &long,
    ];
    if has_type(schema, "string") {
        strings.iter().map(|text| format!("\"{text}\"")).collect()
    } else if has_type(schema, "integer") {
        ["-1", "2147483647", "9223372036854775807", "1e400", "NaN"]
            .map(String::from)
            .into()
    } else if has_type(schema, "boolean") {
        vec!["2".into()]
    } else if has_type(schema, "array") {
        unusual_json(&schema["items"])
            .iter()
            .map(|item| format!("[{item}]"))
            .collect()
    } else if let Some(fields) = schema["properties"].as_object() {
        let field = |(name, schema)| {
            unusual_json(schema)
                .into_iter()
                .map(move |value| format!("{{\"{name}\": {value}}}"))
        };
        fields.iter().flat_map(field).collect()
    } else {
        let values = [
            r#""\u0000""#,
            "123456789012345678901234567890",
            "1e400",
            &format!("\"{long}\""),
        ]
        .map(String::from);
        let objects = values.iter().map(|value| format!("{{\"size\": {value}}}"));
        objects
            .chain([format!("{{\"{long}\": \"a\"}}"), "[[]]".into()])
            .collect()
    }
}

/// Returns percent-encoded values for a path or query parameter.
fn unusual_text(parameter: &Value) -> Vec<String> {
    let long = long_text();
    let values: &[&str] = match parameter["description"].as_str() {
        // All of these filters share one implementation for each column type.
        Some("Selects the items that have this value.") => &["a%00b", "99999999999999999999"],
        _ if has_type(&parameter["schema"], "integer") => &["-1", "9223372036854775807", "NaN"],
        _ if has_type(&parameter["schema"], "boolean") => &["2"],
        _ => &[
            "a%00b",
            "%ED%A0%80",
            "%2E%2E",
            "a%2Fb%25%5C",
            "created_at,9e99,",
            &long[..256],
            &long,
        ],
    };
    values.iter().map(|value| (*value).to_owned()).collect()
}

/// Returns an operation's example, followed by its variations, each as a URL and a body.
fn requests(path: &str, operation: &Value, ids: &BTreeMap<&str, String>) -> Vec<(String, String)> {
    let parameters = operation["parameters"].as_array().unwrap().iter();
    let parameters: Vec<_> = parameters.filter(|parameter| parameter["in"].is_string()).collect();
    let url = |changed: &Value, value: &str| {
        let mut url = format!("/api/v3.1{path}?");
        for parameter in parameters
            .iter()
            .filter(|parameter| **parameter == changed || parameter["required"] == true)
        {
            let name = parameter["name"].as_str().unwrap();
            let existing = ids
                .get(name)
                .or(ids.get(path.split('/').nth(1).unwrap()))
                .map(String::as_str);
            let value = (*parameter == changed)
                .then_some(value)
                .or(existing)
                .or(parameter["example"].as_str());
            url = match parameter["in"] == "path" {
                true => url.replace(&format!("{{{name}}}"), value.unwrap_or("id")),
                false => format!("{url}{name}={}&", value.unwrap_or("id")),
            };
        }
        url
    };
    let content = &operation["requestBody"]["content"]["application/json"];
    let body = content.get("example").map(Value::to_string).unwrap_or_default();
    let mut requests = vec![(url(&Value::Null, ""), body.clone())];
    for parameter in &parameters {
        requests.extend(
            unusual_text(parameter)
                .iter()
                .map(|value| (url(parameter, value), body.clone())),
        );
    }
    for (name, schema) in content["schema"]["properties"].as_object().into_iter().flatten() {
        let mut body = content["example"].clone();
        body[name] = PLACEHOLDER.into();
        let with = |value: String| body.to_string().replace(&json!(PLACEHOLDER).to_string(), &value);
        requests.extend(
            unusual_json(schema)
                .into_iter()
                .map(|value| (url(&Value::Null, ""), with(value))),
        );
    }
    requests
}

/// Creates the resources that the examples cannot create, and returns the IDs to use in place of the examples'.
async fn create_resources(api: &Api) -> BTreeMap<&'static str, String> {
    api.upload("web-shop", BLUEPRINT, &[]).await;
    api.send("PUT /deployments/shop-berlin", json!({"blueprint_id": "web-shop"}))
        .await;
    let execution = api.run("shop-berlin", "install", json!({})).await;
    let group = json!({"deployment_ids": ["shop-berlin"], "workflow_id": "install"});
    let group = api.send("POST /execution-groups", group).await;
    let instance = api.instances("shop-berlin", "web_server").await.remove(0);
    let ids = [
        ("executions", execution),
        ("execution-groups", group),
        ("node-instances", instance),
    ];
    let ids = ids.map(|(name, object)| (name, object["id"].as_str().unwrap().to_owned()));
    ids.into_iter()
        .chain([("deployment_id", "shop-berlin".into())])
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn unusual_values_never_cause_a_server_error() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let ids = create_resources(&api).await;
    let mut failures = Vec::new();
    let mut sent = 0;
    // The examples that create resources come first, so that later requests get past the lookup.
    for method in ["PUT", "POST", "PATCH", "GET", "DELETE"] {
        for (path, methods) in conclave_rest::openapi()["paths"].as_object().unwrap() {
            let operation = methods.get(method.to_lowercase());
            let Some(operation) = operation.filter(|_| !EXCLUDED.iter().any(|part| path.contains(part))) else {
                continue;
            };
            let mut requests = requests(path, operation, &ids);
            requests.rotate_left(usize::from(method == "DELETE"));
            sent += requests.len();
            let send = async |(url, body): (String, String)| {
                let response = api
                    .0
                    .call(method, &url, body.clone().into(), Duration::from_secs(60))
                    .await;
                let response = response.unwrap_or_else(|error| panic!("{method} {url:.200} {body:.200}: {error}"));
                // This manager runs no InfluxDB.
                let is_failure = response.status >= 500 && !(response.status == 503 && path.starts_with("/metrics"));
                is_failure.then(|| {
                    format!(
                        "{method} {url:.150} {body:.200}: {} {:.200}",
                        response.status,
                        response.body.to_string()
                    )
                })
            };
            let responses: Vec<_> = stream::iter(requests).map(send).buffered(2).collect().await;
            failures.extend(responses.into_iter().flatten());
        }
    }
    assert!(sent > 3000, "only {sent} requests were generated");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
