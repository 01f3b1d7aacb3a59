//! A parent deletes in its children only what the user has asked for (docs/applications/composition.md).

use conclave_chaos_tests::{Api, TestCluster, blueprint};
use serde_json::{Value, json};

use super::component_changes::{FAILING_NODE, component, fail_update, request_update, summary, update};
use super::composition::deployments;

/// A child whose `db` is never healthy, and gets new data whenever it is created. Only a reinstall applies a `size`.
const DATABASE: &str = r##"
inputs: {size: {default: 1}}
node_types:
  Sized: {derived_from: cloudify.nodes.Root, properties: {size: {}}}
node_templates:
  db:
    type: Sized
    properties: {size: {get_input: size}}
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          executor: central_deployment_agent
          implementation: |
            #!/bin/sh -e
            ctx instance runtime-properties data "$(cat /proc/sys/kernel/random/uuid)"
        delete: {executor: central_deployment_agent, implementation: "#!/bin/sh\ntrue"}
      cloudify.interfaces.validation:
        check_status: {executor: central_deployment_agent, max_retries: 0, implementation: "#!/bin/sh\nexit 1"}
"##;
const STORED_DATABASE: &str = "id: database, external_resource: true";
const INITIATE: &str = "POST /deployment-updates/shop/update/initiate";

/// Returns a blueprint whose component `database` passes the input `size` to its child.
fn parent(blueprint: &str, child: &str) -> String {
    let deployment = format!("id: {child}, inputs: {{size: {{get_input: size}}}}");
    let node = component("database", blueprint, &deployment);
    format!("inputs: {{size: {{default: 1}}}}\nnode_templates:\n{node}")
}

async fn install_shop(api: &Api) {
    api.upload("database", DATABASE, &[]).await;
    api.deploy("shop", &parent(STORED_DATABASE, "child"), &[]).await;
    api.run("shop", "install", json!({})).await;
}

/// Stores the child's failing status. Only a failure that is known before an update does not stop it.
async fn check_child(api: &Api) {
    api.run_failing("child", "check_status", json!({}), "check_status")
        .await;
}

async fn data(api: &Api) -> Value {
    let mut instance = api.instances("child", "db").await.remove(0);
    assert_eq!(instance["state"], "started");
    instance["runtime_properties"]["data"].take()
}

/// Returns the workflows that have run in the child since its creation.
async fn child_workflows(api: &Api) -> Vec<String> {
    let executions = "/executions?deployment_id=child&_sort=created_at";
    let mut workflows = api.column(executions, "workflow_id").await;
    workflows.retain(|name| name != "create_deployment_environment");
    workflows
}

async fn preview(api: &Api, workflow: &str, parameters: &Value) -> Value {
    let body = json!({"deployment_id": "shop", "workflow_id": workflow, "parameters": parameters});
    api.send("POST /execution-previews", body).await
}

/// Changes the first instance of the component `database`, as an earlier release or a failure would have left it.
async fn change_component(api: &Api, change: impl FnOnce(&mut Value)) {
    let mut instance = api.instances("shop", "database").await.remove(0);
    change(&mut instance);
    let body = json!({
        "state": instance["state"],
        "runtime_properties": instance["runtime_properties"],
        "version": instance["version"],
    });
    let request = format!("PATCH /node-instances/{}", instance["id"].as_str().unwrap());
    api.send(&request, body).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_starting_or_rolling_back_a_parent_deletes_nothing() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let custom = "from cloudify.workflows import ctx
for name in ['stop', 'start']:
    next(iter(ctx.node_instances)).execute_operation('cloudify.interfaces.lifecycle.' + name).get()
";
    let shop = parent(STORED_DATABASE, "child") + "workflows: {bounce: bounce.py}\n";
    api.upload("database", DATABASE, &[]).await;
    api.deploy("shop", &shop, &[("bounce.py", custom)]).await;
    api.run("shop", "install", json!({})).await;
    let before = data(&api).await;

    let planned = preview(&api, "restart", &json!({})).await;
    assert!(summary(&planned["affected_instances"]).is_empty(), "{planned}");
    api.run("shop", "restart", json!({})).await;
    api.run("shop", "bounce", json!({})).await;
    let stop = json!({"operation": "cloudify.interfaces.lifecycle.stop"});
    api.run("shop", "execute_operation", stop).await;
    change_component(&api, |instance| instance["state"] = json!("starting")).await;
    let planned = preview(&api, "rollback", &json!({})).await;
    assert!(summary(&planned["affected_instances"]).is_empty(), "{planned}");
    api.run("shop", "rollback", json!({})).await;
    let expected = ["install", "stop", "start", "stop", "start", "stop", "rollback"];
    assert_eq!(child_workflows(&api).await, expected);
    assert_eq!(data(&api).await, before);

    // After the rollback, an uninstall skips the component's `stop`.
    api.run("shop", "uninstall", json!({})).await;
    assert_eq!(deployments(&api).await, ["shop"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn starting_a_parent_installs_a_child_that_is_not_installed() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    install_shop(&api).await;
    // Version 0.6 has uninstalled the child in the parent's `stop`.
    let uninstall = json!({
        "operation": "cloudify.interfaces.lifecycle.stop",
        "operation_kwargs": {"workflow_id": "uninstall"},
        "allow_kwargs_override": true,
    });
    api.run("shop", "execute_operation", uninstall).await;
    api.run("shop", "restart", json!({})).await;
    assert_eq!(child_workflows(&api).await, ["install", "uninstall", "install"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_adopted_child_outlives_its_parent_and_does_not_protect_it() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("child", DATABASE, &[]).await;
    api.run("child", "install", json!({})).await;
    api.send("PATCH /deployments/child", json!({"deletion_protection": true}))
        .await;
    let before = data(&api).await;
    let adopter = component(
        "database",
        "id: child, external_resource: true",
        "id: child, external_resource: true",
    );
    api.deploy("shop", &format!("node_templates:\n{adopter}"), &[]).await;

    for is_adoption_recorded in [true, false] {
        api.run("shop", "install", json!({})).await;
        if !is_adoption_recorded {
            change_component(&api, |instance| {
                let properties = instance["runtime_properties"].as_object_mut().unwrap();
                properties.retain(|name, _| !name.starts_with('_'));
            })
            .await;
        }
        let planned = preview(&api, "uninstall", &json!({})).await;
        assert_eq!(summary(&planned["affected_instances"]), ["remove /database"]);
        api.run("shop", "uninstall", json!({})).await;
        assert_eq!(data(&api).await, before);
        assert!(api.list("/deployments/inter-deployment-dependencies").await.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_parent_installs_its_own_version_and_deletes_only_its_own_upload() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let parents = [("first", "v1"), ("second", "v2"), ("third", "v2")];
    for (name, version) in parents {
        let node = component(
            "part",
            "id: part, blueprint_archive: part",
            &format!("id: {name}-child"),
        );
        let part = blueprint(&format!("node_templates: {{{version}: {{type: cloudify.nodes.Root}}}}"));
        let files = [("part/blueprint.yaml", part.as_str())];
        api.deploy(name, &format!("node_templates:\n{node}"), &files).await;
        api.run(name, "install", json!({})).await;
        let nodes = api.column(&format!("/nodes?deployment_id={name}-child"), "id").await;
        assert_eq!(nodes, [version]);
    }
    let shared = api.get("/deployments/second-child").await["blueprint_id"].take();
    assert_eq!(api.get("/deployments/third-child").await["blueprint_id"], shared);

    // `second` has uploaded the blueprint that `third` still uses.
    for (name, _) in parents {
        api.run(name, "uninstall", json!({})).await;
    }
    let blueprints = api.column("/blueprints?_sort=id", "id").await;
    assert_eq!(blueprints, ["first", shared.as_str().unwrap(), "second", "third"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blueprint_without_labels_is_deleted_only_if_the_parent_has_uploaded_it() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("foreign", DATABASE, &[]).await;
    let part = blueprint(DATABASE);
    let shop = parent("id: part, blueprint_archive: part", "child");
    api.deploy("shop", &shop, &[("part/blueprint.yaml", &part)]).await;
    api.run("shop", "install", json!({})).await;

    // Version 0.6 set no labels, and also recorded a blueprint that it had only found.
    let uploaded = api.get("/deployments/child").await["blueprint_id"].take();
    let request = format!("PATCH /blueprints/{}", uploaded.as_str().unwrap());
    api.send(&request, json!({"labels": []})).await;
    change_component(&api, |instance| {
        let versions = instance["runtime_properties"]["_blueprints"].as_array_mut().unwrap();
        versions.push(json!({"id": "foreign", "declared_id": "foreign", "digest": "0123456789"}));
    })
    .await;
    api.run("shop", "uninstall", json!({})).await;
    assert_eq!(api.column("/blueprints?_sort=id", "id").await, ["foreign", "shop"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_reinstalls_in_a_child_only_with_consent() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    install_shop(&api).await;
    check_child(&api).await;
    let mut known = data(&api).await;

    let remedy = "cfy deployments labels add csys-allow-reinstall:db child";
    api.assert_rejected(
        INITIATE,
        json!({"inputs": {"size": 2}}),
        &["400", "component database", remedy],
    )
    .await;
    assert!(api.list("/executions?workflow_id=update").await.is_empty());
    api.send(
        "PATCH /deployments/shop",
        json!({"labels": [{"csys-allow-reinstall": "db"}]}),
    )
    .await;
    api.assert_rejected(INITIATE, json!({"inputs": {"size": 2}}), &[remedy])
        .await;

    let labels = |node: &str| json!({"labels": [{"csys-allow-reinstall": node}]});
    let cases = [
        (2, true, "shop", json!({"labels": []})),
        (3, false, "child", labels("db")),
        (4, false, "shop", labels("database")),
    ];
    for (size, allow_reinstall, labelled, body) in cases {
        api.send("PATCH /deployments/child", json!({"labels": []})).await;
        api.send(&format!("PATCH /deployments/{labelled}"), body).await;
        let body = json!({"inputs": {"size": size}, "allow_reinstall": allow_reinstall});
        update(&api, "shop", body).await;
        let reinstalled = data(&api).await;
        assert_ne!(reinstalled, known, "size {size}");
        known = reinstalled;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_undoes_a_reinstall_at_any_depth() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let shop = parent("id: middle, external_resource: true", "middle");
    api.upload("database", DATABASE, &[]).await;
    api.upload("middle", &parent(STORED_DATABASE, "child"), &[]).await;
    api.upload("failing", &format!("{shop}{FAILING_NODE}"), &[]).await;
    api.deploy("shop", &shop, &[]).await;
    api.run("shop", "install", json!({})).await;
    check_child(&api).await;

    let body = json!({"blueprint_id": "failing", "inputs": {"size": 2}, "allow_reinstall": true});
    fail_update(&api, body).await;
    assert_eq!(api.get("/deployments/child").await["inputs"]["size"], 1);
    let planned = request_update(&api, "shop", json!({"preview": true})).await;
    assert!(summary(&planned["affected_instances"]).is_empty(), "{planned}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heal_reinstalls_in_a_child_only_with_consent_for_its_component() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    install_shop(&api).await;
    let named = api.instances("shop", "database").await.remove(0)["id"].take();
    let cases = [
        (json!({}), false),
        (json!({"node_instance_id": named, "allow_reinstall": false}), false),
        (json!({"node_instance_id": named}), true),
    ];
    for (parameters, has_consent) in cases {
        let before = data(&api).await;
        let planned = preview(&api, "heal", &parameters).await;
        let is_listed = summary(&planned["possibly_affected_instances"]).contains(&"reinstall child/db".to_owned());
        assert_eq!(is_listed, has_consent, "{parameters}: {planned}");

        let started = api.start("shop", "heal", parameters.clone()).await;
        let ended = api.finish(&started["id"]).await;
        assert_eq!(ended["status"] == "terminated", has_consent, "{parameters}: {ended}");
        assert_eq!(data(&api).await != before, has_consent, "{parameters}");
    }
}
