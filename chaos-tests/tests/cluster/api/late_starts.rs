//! Executions that begin after the deployment has changed: resumes, and updates of what is not installed.

use conclave_chaos_tests::{Api, TestCluster, wait_for};
use serde_json::{Value, json};

use super::composition::TIMEOUT;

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

    api.send("DELETE /executions?status=terminated", json!({})).await;
    assert_eq!(api.list("/executions?workflow_id=install").await.len(), 1);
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

    let failed = api.run_failing("shop", "install", json!({}), "create").await;
    nodes.extend([("on_failed", "web"), ("on_started", "database")]);
    add_nodes(&api, "v3", &nodes).await;
    let control = format!("POST /executions/{}", failed["id"].as_str().unwrap());
    api.assert_rejected(&control, json!({"action": "resume"}), &["has added instances"])
        .await;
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

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_update_installs_nothing_after_an_uninstall() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("shop", SHOP, FILES).await;
    repair(&api).await;
    api.run("shop", "install", json!({})).await;
    let start = json!({"implementation": "#!/bin/sh\nsleep 600", "executor": "central_deployment_agent"});
    let slow =
        json!({"type": "cloudify.nodes.Root", "interfaces": {"cloudify.interfaces.lifecycle": {"start": start}}});
    api.upload("v2", &format!("{SHOP}  slow: {slow}\n"), FILES).await;
    let request = "PUT /deployment-updates/shop/update/initiate";
    let update = api.send(request, json!({"blueprint_id": "v2"})).await["execution_id"].clone();
    wait_for("the start of the new node", TIMEOUT, || async {
        let instance = api.instances("shop", "slow").await.pop()?;
        (instance["state"] == "starting").then_some(())
    })
    .await;
    let control = format!("POST /executions/{}", update.as_str().unwrap());
    api.send(&control, json!({"action": "kill"})).await;
    api.finish(&update).await;
    api.run("shop", "uninstall", json!({})).await;

    api.send(&control, json!({"action": "force-resume"})).await;
    api.succeed(&update).await;
    for node in ["database", "web", "slow"] {
        assert_eq!(state(&api, node).await, "deleted", "{node}");
    }
    assert_eq!(api.get("/deployments/shop").await["blueprint_id"], "v2");
    api.run("shop", "install", json!({"node_ids": ["database"]})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resume_finishes_a_scaling_that_an_install_has_completed() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("shop", SHOP, FILES).await;
    repair(&api).await;
    api.run("shop", "install", json!({})).await;
    let scaling = json!({"scalable_entity_name": "web", "delta": 1, "rollback_if_failed": false});
    let failed = api.run_failing("shop", "scale", scaling, "create").await;
    repair(&api).await;
    api.run("shop", "install", json!({})).await;

    let control = format!("POST /executions/{}", failed["id"].as_str().unwrap());
    api.send(&control, json!({"action": "resume"})).await;
    api.succeed(&failed["id"]).await;
    add_nodes(&api, "v2", &[]).await;
    let states = api.column("/node-instances?node_id=web", "state").await;
    assert_eq!(states, ["started", "started"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_uninstall_cannot_resume_under_an_instance_that_was_installed_later() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let stop = json!({"implementation": "#!/bin/sh\nexit 1", "executor": "central_deployment_agent", "max_retries": 0});
    let mut nodes = json!({
        "database": {"type": "cloudify.nodes.Root"},
        "early": {"type": "cloudify.nodes.Root", "interfaces": {"cloudify.interfaces.lifecycle": {"stop": stop}}},
        "late": {"type": "cloudify.nodes.Root"},
    });
    for node in ["early", "late"] {
        nodes[node]["relationships"] = json!([{"type": "cloudify.relationships.connected_to", "target": "database"}]);
    }
    api.deploy("shop", &format!("node_templates: {nodes}"), &[]).await;
    let selection = json!({"node_ids": ["database", "early"]});
    api.run("shop", "install", selection.clone()).await;
    let failed = api.run_failing("shop", "uninstall", selection, "stop").await;
    let path = format!("/executions/{}", failed["id"].as_str().unwrap());
    assert_eq!(api.get(&path).await["can_resume"], true);

    api.run("shop", "install", json!({"node_ids": ["late"]})).await;
    assert_eq!(api.get(&path).await["can_resume"], false);
}
