//! What a consumer deletes in its shared deployments (docs/applications/composition.md#shared-resources).

use conclave_chaos_tests::{Api, TestCluster, wait_for};
use serde_json::{Value, json};

use super::component_changes::{component, summary};
use super::composition::TIMEOUT;

/// A database that gets new data whenever it is created. Its `delete` waits until the file `gate` exists.
const DATABASE: &str = r##"
inputs: {gate: {default: /}}
labels: {csys-obj-type: {values: [on-demand-resource]}}
node_templates:
  server:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          executor: central_deployment_agent
          implementation: "#!/bin/sh\nctx instance runtime-properties data $(cat /proc/sys/kernel/random/uuid)"
        delete:
          executor: central_deployment_agent
          implementation: "#!/bin/sh\nuntil [ -e $gate ]; do sleep 0.1; done"
          inputs: {gate: {get_input: gate}}
"##;
const NOTHING: [&str; 0] = [];

fn shared_node(name: &str, deployment: &str) -> String {
    let properties = json!({"resource_config": {"deployment": {"id": deployment}}});
    format!("  {name}: {{type: cloudify.nodes.SharedResource, properties: {properties}}}\n")
}

fn consumer_of(deployment: &str) -> String {
    format!("node_templates:\n{}", shared_node("shared", deployment))
}

/// Returns a consumer of `db` whose node `app` runs these workflows there.
fn linked_consumer(establish: &Value, unlink: &Value) -> String {
    let operations = json!({"establish": {"inputs": establish}, "unlink": {"inputs": unlink}});
    let relationship = json!({
        "type": "cloudify.relationships.depends_on_shared_resource",
        "target": "shared",
        "target_interfaces": {"cloudify.interfaces.relationship_lifecycle": operations},
    });
    let app = json!({"type": "cloudify.nodes.Root", "relationships": [relationship]});
    format!("{}  app: {app}\n", consumer_of("db"))
}

/// Returns the data of the started instances of `db`.
async fn data(api: &Api) -> Vec<Value> {
    let mut instances = api.instances("db", "server").await;
    instances.retain(|instance| instance["state"] == "started");
    let mut data = Vec::from_iter(
        instances
            .iter()
            .map(|instance| instance["runtime_properties"]["data"].clone()),
    );
    data.sort_by_key(Value::to_string);
    data
}

async fn update(api: &Api, body: Value) -> Value {
    api.send("POST /deployment-updates/shop/update/initiate", body).await
}

/// Returns what a preview removes in other deployments.
fn removed_elsewhere(preview: &Value) -> Vec<String> {
    let mut groups = summary(&preview["affected_instances"]);
    groups.retain(|group| group.starts_with("remove ") && !group.starts_with("remove /"));
    groups
}

async fn preview(api: &Api, deployment: &str, workflow: &str) -> Vec<String> {
    let request = json!({"deployment_id": deployment, "workflow_id": workflow});
    removed_elsewhere(&api.send("POST /execution-previews", request).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn previews_list_the_on_demand_deployments_that_lose_their_last_consumer() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("disk", DATABASE, &[]).await;
    api.deploy("db", &format!("{DATABASE}{}", shared_node("storage", "disk")), &[])
        .await;
    api.deploy("shop", &consumer_of("db"), &[]).await;
    let node = component("part", "id: shop, external_resource: true", "id: child");
    api.deploy("parent", &format!("node_templates:\n{node}"), &[]).await;
    api.run("shop", "install", json!({})).await;
    let all = ["remove db/server", "remove db/storage", "remove disk/server"];
    assert_eq!(preview(&api, "shop", "uninstall").await, all);
    assert_eq!(preview(&api, "shop", "reinstall").await, NOTHING);

    let request = json!({"deployment_id": "shop", "workflow_id": "uninstall", "dry_run": true});
    let dry_run = api.succeed(&api.send("POST /executions", request).await["id"]).await;
    let log = api.log(&dry_run).await;
    let server = api.instances("disk", "server").await.remove(0);
    assert!(
        log.contains(&format!("disk: {}", server["id"].as_str().unwrap())),
        "{log}"
    );

    for (id, nodes, expected) in [
        ("dropped", "  other: {type: cloudify.nodes.Root}\n".to_owned(), &all[..]),
        ("renamed", shared_node("renamed", "db"), &NOTHING[..]),
        ("redirected", shared_node("shared", "elsewhere"), &all[..]),
    ] {
        api.upload(id, &format!("node_templates:\n{nodes}"), &[]).await;
        let previewed = update(
            &api,
            json!({"blueprint_id": id, "preview": true, "allow_reinstall": true}),
        )
        .await;
        assert_eq!(removed_elsewhere(&previewed), expected, "{id}");
    }

    api.run("parent", "install", json!({})).await;
    assert_eq!(preview(&api, "shop", "uninstall").await, NOTHING);
    api.run("shop", "uninstall", json!({})).await;
    let with_child = [&["remove child/shared"][..], &all].concat();
    assert_eq!(preview(&api, "parent", "uninstall").await, with_child);
    api.run("parent", "uninstall", json!({})).await;
    assert_eq!(api.get("/deployments/disk").await["installation_status"], "inactive");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relinked_relationship_deletes_nothing_in_its_shared_deployment() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("db", &DATABASE.replace("on-demand-resource", "service"), &[])
        .await;
    api.run("db", "install", json!({})).await;
    let scale =
        |delta: i32| json!({"workflow_id": "scale", "parameters": {"scalable_entity_name": "server", "delta": delta}});
    let delete = json!({"operation": "cloudify.interfaces.lifecycle.delete"});
    let install = json!({"workflow_id": "install"});
    for (id, establish, unlink, remaining) in [
        ("scaling", scale(1), scale(-1), 1),
        (
            "deleting",
            install.clone(),
            json!({"workflow_id": "execute_operation", "parameters": delete}),
            1,
        ),
        ("uninstalling", install, json!({"workflow_id": "uninstall"}), 0),
    ] {
        api.deploy(id, &linked_consumer(&establish, &unlink), &[]).await;
        api.run(id, "install", json!({})).await;
        let original = data(&api).await;
        let executions = format!(
            "/executions?deployment_id=db&workflow_id={}",
            unlink["workflow_id"].as_str().unwrap()
        );
        let earlier = api.list(&executions).await.len();

        let heal = api.run(id, "heal", json!({"force_reinstall": true})).await;
        assert!(api.log(&heal).await.contains("gives no consent"), "{id}");
        let request = format!("POST /deployment-updates/{id}/update/initiate");
        let relinked = api.send(&request, json!({"reinstall_list": ["app"]})).await;
        api.succeed(&relinked["execution_id"]).await;
        assert_eq!(data(&api).await, original, "{id}");
        assert_eq!(api.list(&executions).await.len(), earlier, "{id}");

        api.run(id, "uninstall", json!({})).await;
        assert_eq!(api.list(&executions).await.len(), earlier + 1, "{id}");
        assert_eq!(data(&api).await.len(), remaining, "{id}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_consumer_waits_for_the_uninstall_of_its_on_demand_deployment() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let gate = test.dir().join("gate");
    // While this operation runs, the deployment still counts as installed.
    let database = DATABASE.replace(
        "        delete:",
        "      cloudify.interfaces.validation:\n        delete:",
    );
    api.upload("db", &database, &[]).await;
    api.send(
        "PUT /deployments/db",
        json!({"blueprint_id": "db", "inputs": {"gate": gate}}),
    )
    .await;
    for id in ["first", "second"] {
        api.deploy(id, &consumer_of("db"), &[]).await;
    }
    api.run("first", "install", json!({})).await;
    let original = data(&api).await;
    let has_logged = async |deployment: &str, text: &str| {
        let events = api.get(&format!("/events?deployment_id={deployment}")).await;
        events.to_string().contains(text).then_some(())
    };

    let leaving = api.start("first", "uninstall", json!({})).await;
    wait_for("the uninstall of db", TIMEOUT, || has_logged("db", "validation.delete")).await;
    let arriving = api.start("second", "install", json!({})).await;
    wait_for("the new consumer's first attempt", TIMEOUT, || async {
        let instances = api.instances("second", "shared").await;
        instances[0]["runtime_properties"]["deployment"]
            .is_object()
            .then_some(())
    })
    .await;
    std::fs::write(&gate, "").unwrap();
    api.succeed(&leaving["id"]).await;
    api.succeed(&arriving["id"]).await;
    let current = data(&api).await;
    assert!(current.len() == 1 && current != original, "{current:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn overlapping_consumers_always_find_their_on_demand_deployment_installed() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("db", DATABASE, &[]).await;
    let consumers = ["a", "b", "c"];
    for id in consumers {
        api.deploy(id, &consumer_of("db"), &[]).await;
    }
    let come_and_go = async |id: &str| {
        for _ in 0..3 {
            api.run(id, "install", json!({})).await;
            assert_eq!(data(&api).await.len(), 1, "{id} is installed without its database");
            api.run(id, "uninstall", json!({})).await;
        }
    };
    futures::future::join_all(consumers.map(come_and_go)).await;
    assert_eq!(data(&api).await.len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_uninstalls_a_consumer_and_its_on_demand_deployment_one_at_a_time() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("db", DATABASE, &[]).await;
    api.deploy("shop", &consumer_of("db"), &[]).await;
    api.run("shop", "install", json!({})).await;
    api.send("PUT /deployment-groups/all", json!({"deployment_ids": ["db", "shop"]}))
        .await;

    let request = json!({"deployment_group_id": "all", "workflow_id": "uninstall", "concurrency": 1});
    let group = api.send("POST /execution-groups", request).await;
    let members = group["execution_ids"].as_array().unwrap();
    assert_eq!(members.len(), 2);
    for execution in members {
        api.succeed(execution).await;
    }
    assert_eq!(data(&api).await, NOTHING);
}
