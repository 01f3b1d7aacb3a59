//! Executions that begin after the deployment has changed: resumes, and updates of what is not installed.

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Value, json};

/// The `create` of `web` succeeds only after the operation `repair`.
const SHOP: &str = "
node_templates:
  database: {type: cloudify.nodes.Root}
  cache: {type: cloudify.nodes.Root}
  web:
    type: cloudify.nodes.Root
    relationships: [{type: cloudify.relationships.connected_to, target: database}]
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: create.sh, executor: central_deployment_agent, max_retries: 0}
      maintenance:
        repair: {implementation: repair.sh, executor: central_deployment_agent}
";

const FILES: &[(&str, &str)] = &[
    ("create.sh", "#!/bin/sh\nctx instance runtime_properties is_repaired"),
    (
        "repair.sh",
        "#!/bin/sh\nctx instance runtime_properties is_repaired yes",
    ),
];

async fn repair(api: &Api) {
    let parameters = json!({"operation": "maintenance.repair"});
    api.run("shop", "execute_operation", parameters).await;
}

async fn state(api: &Api, node: &str) -> Value {
    api.instances("shop", node).await[0]["state"].clone()
}

/// Updates the deployment with new nodes, each of which is connected to another node.
async fn add_nodes(api: &Api, version: &str, connections: &[(&str, &str)]) -> Value {
    let mut blueprint = SHOP.to_owned();
    for (node, target) in connections {
        let relationship = format!("{{type: cloudify.relationships.connected_to, target: {target}}}");
        blueprint += &format!("  {node}: {{type: cloudify.nodes.Root, relationships: [{relationship}]}}\n");
    }
    api.upload(version, &blueprint, FILES).await;
    let request = "PUT /deployment-updates/shop/update/initiate";
    let update = api.send(request, json!({"blueprint_id": version})).await;
    api.succeed(&update["execution_id"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_work_on_the_same_instances_supersedes_a_failed_execution() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("shop", SHOP, FILES).await;
    let selection = json!({"node_ids": ["database", "web"]});
    let failed = api.run_failing("shop", "install", selection, "create").await;
    let path = format!("/executions/{}", failed["id"].as_str().unwrap());

    repair(&api).await;
    for workflow in ["install", "uninstall"] {
        api.run("shop", workflow, json!({"node_ids": ["cache"]})).await;
    }
    assert_eq!(api.get(&path).await["can_resume"], true);

    let later = api.run("shop", "install", json!({})).await;
    assert_eq!(api.get(&path).await["can_resume"], false);
    let expected = [later["id"].as_str().unwrap(), "Start install again"];
    api.assert_rejected(&format!("POST {path}"), json!({"action": "resume"}), &expected)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_installs_a_new_node_only_if_what_it_needs_is_installed() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("shop", SHOP, FILES).await;
    let mut nodes = vec![("before_install", "database")];
    let update = add_nodes(&api, "v2", &nodes).await;
    assert_eq!(state(&api, "before_install").await, "uninitialized");
    assert!(api.log(&update).await.contains("Run the `install` workflow"));

    api.run_failing("shop", "install", json!({}), "create").await;
    nodes.extend([("on_failed", "web"), ("on_started", "database")]);
    add_nodes(&api, "v3", &nodes).await;
    assert_eq!(state(&api, "on_failed").await, "uninitialized");
    assert_eq!(state(&api, "on_started").await, "started");

    api.run("shop", "uninstall", json!({})).await;
    nodes.push(("after_uninstall", "database"));
    add_nodes(&api, "v4", &nodes).await;
    assert_eq!(state(&api, "after_uninstall").await, "uninitialized");

    repair(&api).await;
    api.run("shop", "install", json!({})).await;
    for (node, _) in nodes {
        assert_eq!(state(&api, node).await, "started", "{node}");
    }
}
