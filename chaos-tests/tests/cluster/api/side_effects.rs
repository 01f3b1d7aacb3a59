//! A request has the caller's rights also in what it changes indirectly, and shared resources stay with their owners.

use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Map, Value, json};

use super::every_route::member;

const EMPTY: &str = "node_templates: {node: {type: cloudify.nodes.Root}}";
const UPPER: &str = "capabilities: {position: {value: {string_find: [{string_upper: {get_input: url}}, UE]}}}";
const TENANT: &str = "default_tenant";

async fn file_status(api: &Api, method: &str, name: &str, bytes: usize) -> u16 {
    let path = format!("/resources/deployments/default_tenant/app/{name}");
    let body = vec![b'x'; bytes];
    let response = api.0.call(method, &path, body.into(), Duration::from_secs(60)).await;
    response.unwrap().status
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_changes_or_names_a_private_deployment_indirectly() {
    let test = TestCluster::standalone().await;
    let owner = member(&test, TENANT, "user").await;
    let operator = member(&test, TENANT, "operations").await;
    owner.deploy("parent", EMPTY, &[]).await;
    let labels = json!([{"csys-obj-parent": "parent"}]);
    let child = json!({"blueprint_id": "parent", "visibility": "private", "labels": labels});
    owner.send("PUT /deployments/unlisted", child).await;
    let start = json!({"deployment_ids": ["parent", "unlisted"], "workflow_id": "install", "concurrency": 0});
    let group = owner.send("POST /execution-groups", start).await;
    let group = format!("/execution-groups/{}", group["id"].as_str().unwrap());
    let recursive = json!({"recursive": true});
    let uninstall = json!({"deployment_id": "parent", "workflow_id": "uninstall", "parameters": recursive});
    let check = async |request: &str, body: Value, expected: &str| {
        let error = operator.try_send(request, body).await.unwrap_err();
        assert!(
            error.contains(expected) && !error.contains("unlisted"),
            "{request}: {error}"
        );
    };
    check(
        &format!("POST {group}"),
        json!({"action": "cancel"}),
        "private deployment",
    )
    .await;
    owner.send(&format!("POST {group}"), json!({"action": "cancel"})).await;
    check("POST /executions", uninstall, "private deployment").await;
    check(
        "DELETE /deployments/parent?recursive=true",
        Value::Null,
        "private deployment",
    )
    .await;
    check("DELETE /deployments/parent", Value::Null, "(hidden)").await;
    let consumers = json!({"deployment_id": "parent", "payload": {"ids": {"get_consumers": "ids"}}});
    for (api, ids) in [(&operator, json!([])), (&owner, json!(["unlisted"]))] {
        assert_eq!(
            api.send("POST /evaluate/functions", consumers.clone()).await["payload"]["ids"],
            ids
        );
    }

    // A group starts the uninstall without the check of a single request.
    let start = json!({"deployment_ids": ["parent"], "workflow_id": "uninstall", "default_parameters": recursive});
    let group = operator.send("POST /execution-groups", start).await;
    let execution = operator.finish(&group["execution_ids"][0]).await;
    assert!(
        execution["error"].to_string().contains("private deployment"),
        "{execution}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_component_passes_references_to_secrets_and_its_visibility_to_its_child() {
    let test = TestCluster::standalone().await;
    let owner = member(&test, TENANT, "user").await;
    owner
        .send("PUT /secrets/key", json!({"value": "a-value", "is_hidden_value": true}))
        .await;
    owner
        .upload(
            "child",
            &format!("inputs: {{url: {{constraints: [{{min_length: 9}}]}}, name: {{}}}}\n{UPPER}\n{EMPTY}"),
            &[],
        )
        .await;
    let url = json!({"concat": [{"get_input": "user"}, {"get_secret": "key"}]});
    let deployment = json!({"id": "child", "inputs": {"url": url, "name": {"get_sys": ["deployment", "id"]}}});
    let config = json!({"blueprint": {"id": "child", "external_resource": true}, "deployment": deployment});
    let node = json!({"type": "cloudify.nodes.Component", "properties": {"resource_config": config}});
    let parent = format!("inputs: {{user: {{default: ann}}}}\nnode_templates: {{part: {node}}}");
    owner.upload("parent", &parent, &[]).await;
    owner
        .send(
            "PUT /deployments/parent",
            json!({"blueprint_id": "parent", "visibility": "private"}),
        )
        .await;
    test.api(1).run("parent", "install", json!({})).await;
    let child = owner.get("/deployments/child").await;
    let url = json!({"concat": ["ann", {"get_secret": "key"}]});
    assert_eq!(child["inputs"], json!({"url": url, "name": "parent"}));
    assert_eq!(child["visibility"], "private");
    assert_eq!(
        owner.get("/deployments/child/capabilities").await["capabilities"]["position"],
        8
    );
    owner
        .send(
            "PATCH /deployments/parent/set-visibility",
            json!({"visibility": "tenant"}),
        )
        .await;
    assert_eq!(owner.get("/deployments/child").await["visibility"], "tenant");
    let request = json!({"blueprint_id": "parent", "inputs": {"user": ""}});
    owner.run("parent", "uninstall", json!({})).await;
    owner.send("PUT /deployments/short", request).await;
    owner
        .run_failing("short", "install", json!({}), "does not meet its constraints")
        .await;

    let named = "inputs: {name: {}}\ndeployment_settings: {display_name: {get_input: name}}";
    owner.upload("named", &format!("{named}\n{EMPTY}"), &[]).await;
    let request = json!({"blueprint_id": "named", "inputs": {"name": {"get_secret": "key"}}});
    owner
        .assert_rejected("PUT /deployments/named", request, &["hidden secret"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_follow_the_rules_for_roles_names_and_quotas() {
    let config = Map::from_iter([
        ("operations".to_owned(), json!({"workdir_size": 1})),
        ("uploads".to_owned(), json!({"tenant_quota": 1})),
    ]);
    let test = TestCluster::standalone_with(config).await;
    let user = member(&test, TENANT, "user").await;
    user.deploy("app", EMPTY, &[]).await;
    for (name, bytes, status) in [("state", 600_000, 200), ("more", 600_000, 400), ("caf%E9", 1, 400)] {
        assert_eq!(file_status(&user, "PUT", name, bytes).await, status, "{name}");
    }
    assert_eq!(file_status(&user, "GET", "state", 0).await, 200);
    for role in ["viewer", "operations"] {
        let api = member(&test, TENANT, role).await;
        for method in ["GET", "PUT", "DELETE"] {
            assert_eq!(file_status(&api, method, "state", 0).await, 403, "{role} {method}");
        }
    }

    let large = "x".repeat(600_000);
    user.upload("first", EMPTY, &[("large", &large)]).await;
    let rejected = user
        .try_upload("second", EMPTY, &[("large", &large)])
        .await
        .unwrap_err();
    assert!(rejected.contains("uploads.tenant_quota"), "{rejected}");
    let uploads = test.cluster.node(1).data_dir.join("uploads").metadata().unwrap();
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&uploads) & 0o777, 0o700);
}
