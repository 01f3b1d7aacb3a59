//! Details of the API that Cloudify's clients rely on.

use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{Api, TestCluster, blueprint, call};
use serde_json::{Value, json};

const BLUEPRINT: &str = "
node_templates:
  vm:
    type: cloudify.nodes.Compute
    properties: {ip: 127.0.0.1, agent_config: {install_method: none}}
  app:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {create: {implementation: ok.sh, executor: central_deployment_agent}}}
";

async fn put_archive(api: &Api, path: &str, body: &str) -> (u16, Value) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("blueprint.yaml"), blueprint(body)).unwrap();
    let archive = conclave_archive::pack_tar_gz(dir.path(), "b").unwrap();
    let path = format!("/api/v3.1/blueprints/{path}");
    let response = api
        .0
        .call("PUT", &path, archive.into(), Duration::from_secs(60))
        .await
        .unwrap();
    (response.status, response.body)
}

#[tokio::test(flavor = "multi_thread")]
async fn asynchronous_uploads_report_through_their_execution() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let valid = "node_templates: {a: {type: cloudify.nodes.Root}}";
    let invalid = "node_templates: {a: {type: Unknown}}";

    let (status, rejected) = put_archive(&api, "b?async_upload=true", invalid).await;
    assert_eq!((status, &rejected["state"]), (201, &json!("invalid")), "{rejected}");
    assert_eq!(
        api.finish(&rejected["upload_execution"]["id"]).await["status"],
        "failed"
    );
    assert!(
        api.get("/blueprints/b").await["error"]
            .as_str()
            .unwrap()
            .contains("Unknown")
    );
    api.assert_rejected(
        "PUT /deployments/d",
        json!({"blueprint_id": "b"}),
        &[" 400 ", "invalid"],
    )
    .await;

    // An upload replaces an invalid blueprint.
    let (status, uploaded) = put_archive(&api, "b?async_upload=true", valid).await;
    assert_eq!((status, &uploaded["state"]), (201, &json!("uploaded")), "{uploaded}");
    assert_eq!(
        api.succeed(&uploaded["upload_execution"]["id"]).await["workflow_id"],
        "upload_blueprint"
    );

    for (body, expected) in [(valid, "terminated"), (invalid, "failed")] {
        let (status, validated) = put_archive(&api, "v/validate?async_upload=true", body).await;
        assert_eq!(status, 201, "{validated}");
        assert_eq!(
            api.finish(&validated["upload_execution"]["id"]).await["status"],
            expected
        );
    }
    assert_eq!(put_archive(&api, "v/validate", valid).await.0, 204);
    assert_eq!(
        put_archive(&api, "v", invalid).await.1["error_code"],
        "invalid_blueprint_error"
    );
    assert_eq!(api.column("/blueprints", "id").await, ["b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_have_the_codes_and_shapes_that_clients_expect() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    for (request, body, expected) in [
        (
            "GET /deployments?_include=colour",
            Value::Null,
            "400 no_such_include_field_error",
        ),
        (
            "GET /user?_include=colour",
            Value::Null,
            "400 no_such_include_field_error",
        ),
        (
            "GET /deployments?_all_tenants=maybe",
            Value::Null,
            "400 bad_parameters_error: _all_tenants",
        ),
        (
            "PUT /deployments/d",
            json!({"blueprint_id": 1}),
            "400 bad_parameters_error: blueprint_id",
        ),
        (
            "PUT /deployments/d",
            json!({"blueprint_id": "b", "inputs": []}),
            "400 bad_parameters_error: inputs",
        ),
        (
            "PUT /secrets/s",
            json!({"value": "v", "is_hidden_value": "yes"}),
            "400 bad_parameters_error: is_hidden_value",
        ),
    ] {
        api.assert_rejected(request, body, &[expected]).await;
    }

    assert_eq!(
        api.get("/status?summary=true").await,
        json!({"status": "OK", "services": {}})
    );
    assert!(api.get("/status").await["services"].is_object());
    let old = call(&api.0, "GET", "/api/v3/status", Value::Null).await.unwrap();
    assert!(
        old["status"] == "running" && old["services"][0]["display_name"].is_string(),
        "{old}"
    );

    assert!(
        api.column("/config?scope=rest", "name")
            .await
            .contains(&"default_page_size".into())
    );
    for name in ["a", "b"] {
        api.send(&format!("PUT /sites/{name}"), json!({})).await;
    }
    api.send("PUT /config/rest.default_page_size", json!({"value": 1}))
        .await;
    assert_eq!(api.list("/sites").await.len(), 1);
    api.send("PUT /config/rest.default_page_size", json!({"value": null}))
        .await;
    assert_eq!(api.list("/sites").await.len(), 2);

    for path in ["spec/cloudify/7.0.5/types.yaml", "cloudify/types/types.yaml"] {
        let path = format!("/resources/{path}");
        let response = api
            .0
            .call_raw("GET", &path, Bytes::new(), Duration::from_secs(60))
            .await
            .unwrap();
        assert!(
            String::from_utf8_lossy(&response.body).contains("cloudify.nodes.Root:"),
            "{path}"
        );
    }

    api.deploy("d", BLUEPRINT, &[("ok.sh", "#!/bin/sh\n")]).await;
    let execution = api.run("d", "install", json!({})).await;
    assert!(execution["total_operations"].as_i64() > Some(0), "{execution}");
    assert_eq!(execution["total_operations"], execution["finished_operations"]);

    let line = json!({"level": "info", "logger": "l", "message": {"text": "posted by a client"}, "context": {}});
    let posted = json!({"execution_id": execution["id"], "logs": [line]}).to_string();
    let response = api
        .0
        .call("POST", "/api/v3.1/events", posted.into(), Duration::from_secs(60))
        .await
        .unwrap();
    assert_eq!(response.status, 201, "{}", response.body);
    assert!(api.log(&execution).await.contains("posted by a client"));
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_and_groups_leave_the_records_that_cloudify_leaves() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    assert_eq!(api.get("/tenants/default_tenant").await["users"], 1);

    let uploaded = api
        .upload("shop", "node_templates: {a: {type: cloudify.nodes.Root}}", &[])
        .await;
    assert_eq!(uploaded["plan"]["nodes"][0]["id"], "a");
    assert_eq!(uploaded["upload_execution"]["parameters"]["blueprint_id"], "shop");
    assert_eq!(api.column("/executions", "workflow_id").await, ["upload_blueprint"]);
    api.send("PATCH /blueprints/shop", json!({"description": "a shop"}))
        .await;
    let audit = api.list("/audit?ref_table=blueprints").await;
    assert!(
        audit[0]["ref_id"].is_u64() && audit[0]["ref_id"] == audit[1]["ref_id"],
        "{audit:?}"
    );
    assert!(
        audit
            .iter()
            .any(|entry| entry["execution_id"] == uploaded["upload_execution"]["id"]),
        "{audit:?}"
    );

    api.send(
        "PUT /deployment-groups/shops",
        json!({"blueprint_id": "shop", "new_deployments": [{}, {}]}),
    )
    .await;
    let created = api
        .list("/execution-groups?deployment_group_id=shops&workflow_id=create_deployment_environment")
        .await;
    let group = api
        .get(&format!("/execution-groups/{}", created[0]["id"].as_str().unwrap()))
        .await;
    assert!(
        group["status"] == "terminated" && group["execution_ids"].as_array().unwrap().len() == 2,
        "{group}"
    );

    api.send(
        "POST /user-groups",
        json!({"group_name": "Staff", "ldap_group_dn": "cn=staff"}),
    )
    .await;
    for taken in [
        json!({"group_name": "STAFF"}),
        json!({"group_name": "other", "ldap_group_dn": "CN=Staff"}),
    ] {
        api.assert_rejected("POST /user-groups", taken, &["conflict_error", "Staff"])
            .await;
    }
    assert_eq!(api.column("/user-groups?name=sTAFF", "name").await, ["Staff"]);
    assert_eq!(
        api.send("DELETE /user-groups/staff", Value::Null).await["name"],
        "Staff"
    );
}
