//! Invalid input is rejected with the status and error code that Cloudify's clients expect and a message that locates
//! the error. It changes nothing.

use std::collections::BTreeMap;

use conclave_chaos_tests::{TestCluster, call, upload};
use conclave_localcluster::{Admin, RestClient};
use serde_json::{Value, json};

/// Asserts that a request failed with this status and error code, and that the message contains `text`.
fn assert_rejected(status: u16, code: &str, text: &str, outcome: Result<Value, String>) {
    let error = outcome.unwrap_err();
    assert!(
        error.contains(&format!(" {status} {code}: ")) && error.contains(text),
        "expected {status} {code} with {text:?}, got {error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_changes_nothing() {
    let test = TestCluster::standalone().await;
    let client = test.client(1);
    let files = |text: &str| BTreeMap::from([("blueprint.yaml", text.to_owned())]);
    let header = "tosca_definitions_version: cloudify_dsl_1_3\n";

    let malformed = files(&format!("{header}nodes: [\n"));
    assert_rejected(
        400,
        "invalid_blueprint_error",
        "in line: ",
        upload(&client, "b", &malformed).await,
    );
    let import = files(&format!("{header}imports: [missing.yaml]\n"));
    assert_rejected(
        400,
        "invalid_blueprint_error",
        "missing.yaml",
        upload(&client, "b", &import).await,
    );
    let blueprint = call(&client, "GET", "/api/v3.1/blueprints/b", Value::Null).await;
    assert_rejected(404, "not_found_error", "`b`", blueprint);
    for tree in ["blueprints", "uploaded-blueprints"] {
        let path = format!("/resources/{tree}/default_tenant/b/blueprint.yaml");
        assert_eq!(
            client.get(&path).await.unwrap().status,
            404,
            "a rejected upload must leave no files"
        );
    }

    let body = json!({"blueprint_id": "nothing"});
    let created = call(&client, "PUT", "/api/v3.1/deployments/nothing", body).await;
    assert_rejected(404, "not_found_error", "`nothing`", created);
    let deployment = call(&client, "GET", "/api/v3.1/deployments/nothing", Value::Null).await;
    assert_rejected(404, "not_found_error", "`nothing`", deployment);
    let body = json!({"deployment_id": "nothing", "workflow_id": "install"});
    let execution = call(&client, "POST", "/api/v3.1/executions", body).await;
    assert_rejected(404, "not_found_error", "`nothing`", execution);

    let node_info = test.cluster.node(1);
    let wrong_credentials = Admin {
        username: "admin".into(),
        password: "wrong".into(),
    };
    let unauthorized = RestClient::new(
        &node_info.rest,
        &node_info.status,
        &test.cluster.ca_file(),
        &wrong_credentials,
    )
    .unwrap();
    let listed = call(&unauthorized, "GET", "/api/v3.1/blueprints", Value::Null).await;
    assert_rejected(401, "unauthorized_error", "", listed);
    let unknown_tenant_client = test.client(1).in_tenant("nowhere");
    let listed = call(&unknown_tenant_client, "GET", "/api/v3.1/blueprints", Value::Null).await;
    assert_rejected(403, "forbidden_error", "nowhere", listed);
}
