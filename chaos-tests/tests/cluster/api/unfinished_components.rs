//! Updates of a parent whose component has a child, but is not started (docs/applications/composition.md#updates).

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Value, json};

use super::component_changes::{component, request_update, summary, update};

/// The `create` of `web` fails in the region `broken`. The `update` of `db` fails in the region `refused`.
const CHILD: &str = r##"
inputs: {region: {}}
capabilities: {region: {value: {get_input: region}}}
node_templates:
  db:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: &apply
          executor: central_deployment_agent
          max_retries: 0
          inputs: {region: {get_input: region}}
          implementation: "#!/bin/sh -e\n[ $region != refused ]\nctx instance runtime-properties region $region"
        update: *apply
  web:
    type: cloudify.nodes.Root
    relationships: [{type: cloudify.relationships.connected_to, target: db}]
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          executor: central_deployment_agent
          max_retries: 0
          inputs: {region: {get_input: region}}
          implementation: "#!/bin/sh -e\n[ $region != broken ]\nctx instance runtime-properties region $region"
"##;

async fn fail_install(api: &Api) -> Value {
    let header = "inputs: {region: {default: broken}, name: {default: child}}\nnode_templates:\n";
    let deployment = "id: {get_input: name}, inputs: {region: {get_input: region}}";
    let node = component("part", "id: child, external_resource: true", deployment);
    api.upload("child", CHILD, &[]).await;
    api.deploy("shop", &format!("{header}{node}"), &[]).await;
    api.run_failing("shop", "install", json!({}), "create").await
}

async fn state_and_region(api: &Api, deployment: &str, node: &str) -> Value {
    let instance = api.instances(deployment, node).await.remove(0);
    json!([instance["state"], instance["runtime_properties"]["region"]])
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_corrects_the_child_of_a_failed_install_and_leaves_the_install_to_its_resume() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let failed = fail_install(&api).await;

    let refused = request_update(&api, "shop", json!({"inputs": {"region": "refused"}})).await;
    assert_eq!(api.finish(&refused["execution_id"]).await["status"], "failed");
    assert_eq!(api.get("/deployments/child").await["inputs"]["region"], "broken");

    let preview = request_update(&api, "shop", json!({"inputs": {"region": "west"}, "preview": true})).await;
    assert_eq!(
        summary(&preview["affected_instances"]),
        ["update /part", "update child/db"]
    );
    update(&api, "shop", json!({"inputs": {"region": "west"}})).await;
    assert_eq!(state_and_region(&api, "shop", "part").await, json!(["starting", null]));
    assert_eq!(state_and_region(&api, "child", "db").await, json!(["started", "west"]));
    assert_eq!(state_and_region(&api, "child", "web").await, json!(["creating", null]));

    let control = format!("POST /executions/{}", failed["id"].as_str().unwrap());
    api.send(&control, json!({"action": "resume"})).await;
    api.succeed(&failed["id"]).await;
    assert_eq!(state_and_region(&api, "child", "web").await, json!(["started", "west"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_child_of_a_failed_install_is_replaced_only_with_consent() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    fail_install(&api).await;
    let inputs = json!({"region": "west", "name": "other"});
    let initiate = "POST /deployment-updates/shop/update/initiate";
    api.assert_rejected(initiate, json!({"inputs": inputs}), &["400", "-r part_"])
        .await;

    update(&api, "shop", json!({"inputs": inputs, "reinstall_list": ["part"]})).await;
    assert_eq!(api.column("/deployments?_sort=id", "id").await, ["other", "shop"]);
    assert_eq!(state_and_region(&api, "other", "web").await, json!(["started", "west"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_renews_the_capabilities_that_an_unfinished_component_has_copied() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let deployment = "id: child, inputs: {region: {get_input: region}}";
    let node = component("part", "id: child, external_resource: true", deployment);
    let failing =
        json!({"implementation": "#!/bin/sh\nexit 1", "executor": "central_deployment_agent", "max_retries": 0});
    let interfaces = json!({"cloudify.interfaces.lifecycle": {"poststart": failing}});
    let parent =
        format!("inputs: {{region: {{default: east}}}}\nnode_templates:\n{node}    interfaces: {interfaces}\n");
    api.upload("child", CHILD, &[]).await;
    api.deploy("shop", &parent, &[]).await;
    api.run_failing("shop", "install", json!({}), "poststart").await;

    update(&api, "shop", json!({"inputs": {"region": "west"}})).await;
    let part = api.instances("shop", "part").await.remove(0);
    assert_eq!(part["runtime_properties"]["capabilities"], json!({"region": "west"}));
}
