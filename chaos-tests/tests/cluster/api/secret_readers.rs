//! Only a user who can upload code sees the value of a secret that was created without options. The module
//! `secret_routes` searches all routes and pages. These tests name the places that show a value on purpose.

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Value, json};

use super::atomic_requests::sql;
use super::every_route::member;
use super::side_effects::file_status;

const TENANT: &str = "default_tenant";
const VALUE: &str = "cloud-key-30af";
pub(super) const UPLOADS_CODE: [&str; 3] = ["blueprint_upload", "plugin_upload", "execution_operation_inputs"];
const BLUEPRINT: &str = "
inputs: {given: {default: ''}}
node_types: {Client: {derived_from: cloudify.nodes.Root, properties: {key: {}, field: {}}}}
node_templates:
  node:
    type: Client
    properties: {key: {get_secret: key}, field: {get_secret: [settings, key]}}
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: create.sh, executor: central_deployment_agent, inputs: {key: {get_secret: key}}}
outputs:
  named: {value: {concat: ['db://', {get_secret: key}]}}
  stored: {value: {get_attribute: [node, stored]}}
capabilities:
  named: {value: {get_secret: key}}
";
const SCRIPT: &str = "#!/bin/sh\necho \"got $key\"\nctx instance runtime-properties stored \"$key\"";
/// The requests whose responses show the value to a user who can upload code.
const READS: [&str; 8] = [
    "GET /secrets/key",
    "GET /secrets/share/export",
    "GET /deployments/app/outputs",
    "GET /deployments/app/capabilities",
    "GET /nodes?deployment_id=app&_evaluate_functions=true",
    "GET /node-instances?deployment_id=app",
    "GET /node-instances?deployment_id=app&_evaluate_functions=true",
    "POST /evaluate/functions",
];

/// Creates the secrets and the deployment `app` as `owner`, and installs it as `operator`.
async fn install(owner: &Api, operator: &Api) {
    owner.send("PUT /secrets/key", json!({"value": VALUE})).await;
    let settings = json!({"key": VALUE}).to_string();
    owner.send("PUT /secrets/settings", json!({"value": settings})).await;
    owner.deploy("app", BLUEPRINT, &[("create.sh", SCRIPT)]).await;
    operator.run("app", "install", json!({})).await;
}

async fn assert_reads(role: &str, reader: &Api, sees_value: bool) {
    for request in READS {
        let mut body = Value::Null;
        if request.starts_with("POST") {
            body = json!({"deployment_id": "app", "payload": {"value": {"get_capability": ["app", "named"]}}});
        }
        let response = reader.send(request, body).await.to_string();
        assert_eq!(response.contains(VALUE), sees_value, "{role}: {request}: {response}");
    }
    let status = file_status(reader, "GET", "app/state", 0).await;
    assert_eq!(
        status,
        if sees_value { 200 } else { 403 },
        "{role}: the deployment's files"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_permission_to_upload_code_decides_who_sees_a_value_in_any_role() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let viewer = member(&test, TENANT, "viewer").await;
    let operator = member(&test, TENANT, "operations").await;
    let owner = member(&test, TENANT, "user").await;
    let manager = member(&test, TENANT, "manager").await;
    install(&owner, &operator).await;
    assert_eq!(file_status(&owner, "PUT", "app/state", 1).await, 200);
    for grant in [
        "viewer/functions_evaluate",
        "viewer/secret_export",
        "viewer/deployment_files_get",
        "operations/secret_export",
        "operations/deployment_files_get",
    ] {
        admin.send(&format!("PUT /permissions/{grant}"), Value::Null).await;
    }
    assert_reads("viewer", &viewer, false).await;
    assert_reads("operations", &operator, false).await;
    assert_reads("user", &owner, true).await;
    let nodes = viewer.list("/nodes?_evaluate_functions=true").await;
    assert_eq!(nodes[0]["properties"]["field"], "********");

    for permission in UPLOADS_CODE {
        let path = format!("/permissions/viewer/{permission}");
        admin.send(&format!("PUT {path}"), Value::Null).await;
        assert_reads(permission, &viewer, true).await;
        admin.send(&format!("DELETE {path}"), Value::Null).await;
    }
    for (role, reader) in [("user", &owner), ("manager", &manager)] {
        for permission in UPLOADS_CODE {
            let revocation = format!("DELETE /permissions/{role}/{permission}");
            admin.send(&revocation, Value::Null).await;
        }
        assert_reads(role, reader, false).await;
    }
    assert_reads("sys_admin", &admin, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn searches_filters_and_functions_confirm_no_guess() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let operator = member(&test, TENANT, "operations").await;
    install(&admin, &operator).await;
    assert_eq!(operator.list("/events?_search=got").await.len(), 1);
    for list in [
        "secrets",
        "deployments",
        "nodes",
        "node-instances",
        "executions",
        "events",
    ] {
        for field in [
            "_search",
            "value",
            "message",
            "error",
            "outputs",
            "properties",
            "runtime_properties",
        ] {
            let mut found = Vec::new();
            for guess in [VALUE, "wrong-key-30af"] {
                let response = operator
                    .try_send(&format!("GET /{list}?{field}={guess}"), Value::Null)
                    .await;
                found.push(
                    response
                        .ok()
                        .map(|page| page["metadata"]["pagination"]["total"].clone()),
                );
            }
            assert_eq!(found[0], found[1], "/{list}?{field}");
        }
    }
    let mut found = Vec::new();
    for guess in [VALUE, "wrong-key-30af"] {
        let search = json!({"constraints": {"deployment_id": "app", "valid_values": [guess]}});
        let capabilities = operator.try_send("POST /searches/capabilities", search).await;
        let payload = json!({"at": {"string_find": [{"get_attribute": ["node", "stored"]}, guess]}});
        let request = json!({"deployment_id": "app", "payload": payload});
        found.push((capabilities, operator.send("POST /evaluate/functions", request).await));
    }
    assert_eq!(found[0], found[1]);

    let probe = json!({"given": {"string_split": [{"get_secret": "key"}, "cloud", 1]}});
    let instance = admin.instances("app", "node").await.remove(0);
    let patch = format!("PATCH /node-instances/{}", instance["id"].as_str().unwrap());
    let start = json!({"deployment_id": "app", "workflow_id": "install", "parameters": probe});
    let inputs = json!({"blueprint_id": "app", "inputs": probe});
    let schedule = json!({"workflow_id": "install", "since": "2099-01-01T00:00:00.000Z", "parameters": probe});
    let new_members = json!({"blueprint_id": "app", "new_deployments": [{"inputs": probe}]});
    let group = json!({"deployment_ids": ["app"], "workflow_id": "install", "default_parameters": probe});
    for (request, body) in [
        ("POST /executions", start.clone()),
        ("POST /execution-previews", start),
        ("POST /execution-groups", group),
        ("PUT /execution-schedules/later?deployment_id=app", schedule),
        ("PUT /deployments/probe", inputs.clone()),
        ("POST /deployment-updates/app/update/initiate", inputs.clone()),
        ("PUT /deployment-groups/probes", json!({"default_inputs": probe})),
        ("PUT /deployment-groups/probes", new_members),
        (
            &patch,
            json!({"version": instance["version"], "runtime_properties": probe}),
        ),
    ] {
        operator.assert_rejected(request, body, &["403", "string_split"]).await;
    }
    admin.send("PUT /deployments/by-uploader", inputs).await;
    let by_reference = json!({"blueprint_id": "app", "inputs": {"given": {"get_secret": "key"}}});
    operator.send("PUT /deployments/by-reference", by_reference).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_of_version_0_6_masks_the_secrets_that_it_has_not_recorded() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let viewer = member(&test, TENANT, "viewer").await;
    install(&admin, &admin).await;
    sql(&test, "DELETE FROM used_secrets; DELETE FROM complete_masks").await;
    let stored = async || viewer.instances("app", "node").await[0]["runtime_properties"]["stored"].clone();
    assert_eq!(stored().await, "********");
    for key in ["key", "settings"] {
        admin.send(&format!("DELETE /secrets/{key}"), Value::Null).await;
    }
    assert_eq!(stored().await, "********");
}

/// Returns a blueprint whose component has these settings. The component reads the secret `word`, which is its name.
fn parent_with(deployment: &Value) -> String {
    let config = json!({"blueprint": {"id": "child", "external_resource": true}, "deployment": deployment});
    let properties = json!({"resource_config": config, "secrets": {"copy": {"get_secret": "word"}}});
    let node = json!({"type": "cloudify.nodes.Component", "properties": properties});
    format!("node_templates: {{ubuntu: {node}}}")
}

#[tokio::test(flavor = "multi_thread")]
async fn no_secret_becomes_a_label_or_a_name_but_a_public_word_may_equal_one() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let viewer = member(&test, TENANT, "viewer").await;
    admin.send("PUT /secrets/key", json!({"value": VALUE})).await;
    admin.send("PUT /secrets/word", json!({"value": "ubuntu"})).await;
    let child = "
inputs: {label: {default: plain}, password: {default: ''}}
labels: {copy: {values: [{get_input: label}]}}
node_templates: {node: {type: cloudify.nodes.Root}}";
    admin.upload("child", child, &[]).await;
    let secret = json!({"get_secret": "key"});
    let direct = json!({"blueprint_id": "child", "inputs": {"label": secret}});
    admin
        .assert_rejected("PUT /deployments/direct", direct, &["cannot contain a secret"])
        .await;

    let allowed = json!({"labels": [{"system": "ubuntu"}], "inputs": {"password": secret}});
    admin.deploy("allowed", &parent_with(&allowed), &[]).await;
    admin.run("allowed", "install", json!({})).await;
    admin.send("PUT /secrets/login", json!({"value": "sysop"})).await;
    let typed = json!({"labels": [{"team": {"get_input": "team"}}], "inputs": {"password": {"get_secret": "login"}}});
    admin
        .upload(
            "typed",
            &format!("inputs: {{team: {{}}}}\n{}", parent_with(&typed)),
            &[],
        )
        .await;
    let request = json!({"blueprint_id": "typed", "inputs": {"team": "sysops"}});
    admin.send("PUT /deployments/typed", request).await;
    admin.send("DELETE /secrets/copy", Value::Null).await;
    admin.run("typed", "install", json!({})).await;
    let labelled = json!({"labels": [{"account": secret}], "inputs": {"password": secret}});
    admin.upload("labelled", &parent_with(&labelled), &[]).await;
    let update = "POST /deployment-updates/allowed/update/initiate";
    let update = admin.send(update, json!({"blueprint_id": "labelled"})).await;
    let error = admin.finish(&update["execution_id"]).await["error"].to_string();
    assert!(error.contains("contains a secret"), "{error}");
    admin.send("DELETE /secrets/copy", Value::Null).await;

    for (id, deployment) in [
        ("in-label", labelled),
        ("in-id", json!({"id": secret})),
        ("in-declared-label", json!({"inputs": {"label": secret}})),
    ] {
        admin.deploy(id, &parent_with(&deployment), &[]).await;
        admin.run_failing(id, "install", json!({}), "contains a secret").await;
        admin.send("DELETE /secrets/copy", Value::Null).await;
    }
    for list in [
        "/deployments",
        "/node-instances",
        "/executions",
        "/events",
        "/deployment-updates",
    ] {
        let shown = viewer.get(list).await.to_string();
        assert!(!shown.contains(VALUE), "{list}: {shown}");
    }
    assert!(admin.get("/deployments").await.to_string().contains(VALUE));
}
