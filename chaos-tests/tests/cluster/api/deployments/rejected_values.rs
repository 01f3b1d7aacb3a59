//! The field of an error response that names an invalid input or parameter.

use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Value, json};

const BLUEPRINT: &str = "
data_types:
  limits: {properties: {cpu: {type: integer, default: 1}}}
inputs:
  port: {type: integer, default: 80}
  mode: {default: fast, constraints: [{valid_values: [fast, slow]}]}
  limits: {type: limits}
node_templates: {a: {type: cloudify.nodes.Root}}
";

async fn rejected_field(api: &Api, method: &str, path: &str, body: Value) -> Value {
    let path = format!("/api/v3.1{path}");
    let request = api
        .0
        .call_raw(method, &path, body.to_string().into(), Duration::from_secs(120));
    let response = request.await.unwrap();
    let error: Value = serde_json::from_slice(&response.body).unwrap();
    assert_eq!(response.status, 400, "{body}: {error}");
    error["field"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_names_the_invalid_input_or_parameter_in_a_field() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    api.deploy("d", BLUEPRINT, &[]).await;
    for (inputs, expected) in [
        (json!({"port": "mode"}), json!("inputs.port")),
        (json!({"mode": "'port'"}), json!("inputs.mode")),
        (json!({"limits": {"cpu": "port"}}), json!("inputs.limits.cpu")),
        (json!({"undeclared": 1}), Value::Null),
    ] {
        let body = json!({"blueprint_id": "d", "inputs": inputs});
        for (method, path) in [
            ("PUT", "/deployments/other"),
            ("POST", "/deployment-updates/d/update/initiate"),
        ] {
            let field = rejected_field(&api, method, path, body.clone()).await;
            assert_eq!(field, expected, "{path}: {body}");
        }
    }
    for (parameters, expected) in [
        (json!({"operation_parms": "text"}), json!("parameters.operation_parms")),
        (json!({"node_ids": {"get_input": "none"}}), json!("parameters.node_ids")),
        (json!({"undeclared": 1}), Value::Null),
    ] {
        let body = json!({"deployment_id": "d", "workflow_id": "start", "parameters": parameters});
        let field = rejected_field(&api, "POST", "/executions", body.clone()).await;
        assert_eq!(field, expected, "{body}");
    }
}
