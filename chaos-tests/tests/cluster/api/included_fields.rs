//! `_include` reads fewer fields from the database, and must not change the value of any field.

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::json;

use super::every_route::member;

const BLUEPRINT: &str = "
node_templates:
  a: {type: cloudify.nodes.Compute, properties: {ip: {get_secret: address}, agent_config: {install_method: none}}}
";

async fn check_object(api: &Api, path: &str) {
    let whole = api.get(path).await;
    for (name, value) in whole.as_object().unwrap() {
        let selected = api.get(&format!("{path}?_include={name}")).await;
        assert_eq!(selected, json!({name: value}), "{path}");
    }
}

async fn check_list(api: &Api, path: &str) {
    let whole = api.list(path).await;
    for (name, value) in whole[0].as_object().unwrap() {
        let selected = api.list(&format!("{path}&_include={name}")).await;
        assert_eq!(selected[0], json!({name: value}), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_included_field_equals_that_of_the_whole_object() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    admin.send("PUT /secrets/address", json!({"value": "192.0.2.1"})).await;
    admin.deploy("app", BLUEPRINT, &[]).await;
    admin.run("app", "install", json!({})).await;
    let schedule = json!({"workflow_id": "stop", "since": "2090-01-01T00:00:00.000Z", "recurrence": "1d", "count": 2});
    let group = json!({"deployment_ids": ["app"], "workflow_id": "start", "concurrency": 0});
    let modification = json!({"deployment_id": "app", "nodes": {"a": {"instances": 2}}});
    let preview = json!({"blueprint_id": "app", "preview": true});
    for (request, body) in [
        ("POST /deployment-updates/app/update/initiate", preview),
        ("PATCH /deployments/app", json!({"deletion_protection": true})),
        ("PUT /deployment-groups/all", json!({"deployment_ids": ["app"]})),
        ("PUT /execution-schedules/daily?deployment_id=app", schedule),
        ("POST /deployment-modifications", modification),
        ("POST /execution-groups", group),
    ] {
        admin.send(request, body).await;
    }

    let user = member(&test, "default_tenant", "user").await;
    for resource in [
        "blueprints",
        "deployments",
        "deployment-groups",
        "deployment-modifications",
        "deployment-updates",
        "executions",
        "execution-groups",
        "node-instances",
        "operations",
    ] {
        let ids = user.column(&format!("/{resource}"), "id").await;
        check_object(&user, &format!("/{resource}/{}", ids.first().expect(resource))).await;
    }
    let evaluated = "/nodes?_evaluate_functions=true";
    assert_eq!(user.list(evaluated).await[0]["properties"]["ip"], "192.0.2.1");
    check_list(&user, evaluated).await;
    check_list(&user, "/execution-schedules?deployment_id=app").await;
    check_list(&user, "/deployment-modifications?deployment_id=app").await;
}
