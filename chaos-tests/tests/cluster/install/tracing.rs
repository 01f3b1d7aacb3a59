//! Log lines can be matched with the requests and executions that caused them.

use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{TestCluster, wait_for};
use serde_json::{Map, Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for a log line that belongs to a span with this field, and returns the span.
async fn span_with(test: &TestCluster, field: &str, value: &str) -> Value {
    wait_for(&format!("a log line with {field}={value}"), TIMEOUT, || async {
        let log = test.log(1);
        let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let mut spans = lines.flat_map(|line| line["spans"].as_array().cloned().unwrap_or_default());
        spans.find(|span| span[field] == value && span["tenant"].is_string())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn json_logs_name_the_request_tenant_and_execution() {
    let config = [
        ("log_format", "json"),
        ("log", "info,conclave_rest=debug,conclave_executor=debug"),
    ];
    let config: Map<_, _> = config
        .into_iter()
        .map(|(key, value)| (key.into(), value.into()))
        .collect();
    let test = TestCluster::one_with(config).await;
    let api = test.api(1);
    let response = api
        .0
        .call_raw("GET", "/api/v3.1/sites/missing", Bytes::new(), TIMEOUT)
        .await
        .unwrap();
    let span = span_with(&test, "request_id", response.headers["x-request-id"].to_str().unwrap()).await;
    assert_eq!(
        json!([span["route"], span["user"], span["tenant"]]),
        json!(["/api/v3.1/sites/{name}", "admin", "default_tenant"])
    );

    let blueprint = "node_templates: {vm: {type: cloudify.nodes.Compute, \
        properties: {ip: 127.0.0.1, agent_config: {install_method: none}}}}";
    api.deploy("shop", blueprint, &[]).await;
    let execution = api.run("shop", "install", json!({})).await;
    let span = span_with(&test, "execution", execution["id"].as_str().unwrap()).await;
    assert_eq!(
        json!([span["tenant"], span["deployment"]]),
        json!(["default_tenant", "shop"])
    );

    // This test has a broker, which the registration of an agent needs.
    let agent = json!({
        "node_instance_id": api.instances("shop", "vm").await[0]["id"],
        "state": "creating",
        "install_method": "provided",
        "create_rabbitmq_user": true,
        "rabbitmq_username": "u",
        "rabbitmq_password": "p",
        "rabbitmq_exchange": "e",
    });
    let agent = api.send("PUT /agents/vm", agent).await;
    assert!(
        agent["rabbitmq_username"].is_string() && agent["rabbitmq_password"].is_string(),
        "{agent}"
    );
}
