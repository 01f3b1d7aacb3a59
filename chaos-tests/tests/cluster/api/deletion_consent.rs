//! A workflow deletes an instance only with consent (docs/applications/workflows.md#what-deletes-my-resources). The
//! workflow crate tests the rule itself. These tests cover what the manager adds: requests, labels and dependents.

use conclave_chaos_tests::{Api, Cfy, TestCluster};
use serde_json::json;

/// A machine with a database and a web server. An operation fails while the directory of the test has a file with the
/// names of its node and of itself, such as `web.check_status`.
const BLUEPRINT: &str = r##"
inputs: {release: {default: v1}}
node_types:
  Service:
    derived_from: cloudify.nodes.Root
    properties: {release: {default: v1}}
    interfaces:
      cloudify.interfaces.lifecycle: &lifecycle
        create: &run {executor: central_deployment_agent, implementation: run.sh, max_retries: 0}
        delete: *run
      cloudify.interfaces.validation: {check_status: *run}
node_templates:
  vm:
    type: cloudify.nodes.Compute
    properties: {agent_config: {install_method: none}}
    interfaces: {cloudify.interfaces.lifecycle: *lifecycle}
  db: {type: Service, relationships: &on_vm [{type: cloudify.relationships.contained_in, target: vm}]}
  web: {type: Service, properties: {release: {get_input: release}}, relationships: *on_vm}
capabilities: {port: {value: 80}}
"##;
const RUN: &str = r#"#!/bin/sh
name=$(ctx operation name)
call=$(ctx node id).${name##*.}
echo "call: $call"
while [ -e "DIRECTORY/$call.waits" ]; do sleep 0.1; done
[ ! -e "DIRECTORY/$call" ]
"#;
const UPDATE: &str = "POST /deployment-updates/shop/update/initiate";
const NOTHING: [&str; 0] = [];

struct Shop {
    api: Api,
    test: TestCluster,
}

impl Shop {
    async fn install() -> Self {
        let test = TestCluster::shared().await;
        let api = test.api(1);
        let script = RUN.replace("DIRECTORY", test.dir().to_str().unwrap());
        api.deploy("shop", BLUEPRINT, &[("run.sh", &script)]).await;
        api.run("shop", "install", json!({})).await;
        Self { api, test }
    }

    fn set_marker(&self, name: &str) {
        std::fs::write(self.test.dir().join(name), "").unwrap();
    }

    fn clear_marker(&self, name: &str) {
        std::fs::remove_file(self.test.dir().join(name)).unwrap();
    }

    async fn instance(&self, node: &str) -> String {
        let instances = self.api.instances("shop", node).await;
        instances[0]["id"].as_str().unwrap().to_owned()
    }

    /// Returns the sorted names of the nodes that have run an operation in the latest execution.
    async fn nodes_that_ran(&self, operation: &str) -> Vec<String> {
        let executions = self.api.list("/executions?deployment_id=shop&_sort=-created_at").await;
        let log = self.api.log(&executions[0]).await;
        let calls = log.lines().filter(|line| !line.contains("exit_code"));
        let calls = calls.filter_map(|line| line.split_once("call: ")?.1.split_once('.'));
        let matching = calls.filter(|(_, name)| *name == operation);
        let mut nodes = Vec::from_iter(matching.map(|(node, _)| node.to_owned()));
        nodes.sort();
        nodes
    }

    async fn deleted(&self) -> Vec<String> {
        self.nodes_that_ran("delete").await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healing_one_instance_keeps_its_host_and_its_neighbours() {
    let shop = Shop::install().await;
    let heal_web = json!({"node_instance_id": shop.instance("web").await});
    shop.set_marker("web.check_status");
    shop.api.run("shop", "heal", heal_web.clone()).await;
    assert_eq!(shop.deleted().await, ["web"]);

    shop.set_marker("db.check_status");
    let refusal = format!("would delete: {}.", shop.instance("db").await);
    shop.api.run_failing("shop", "heal", heal_web, &refusal).await;
    assert_eq!(shop.deleted().await, ["web"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_in_a_refusal_gives_consent() {
    let shop = Shop::install().await;
    let cfy = Cfy::admin(&shop.test, "cfy", 1);
    shop.set_marker("web.check_status");
    let (has_healed, refusal) = cfy.run(&["executions", "start", "heal", "-d", "shop"]);
    assert!(!has_healed, "{refusal}");
    assert_eq!(shop.deleted().await, NOTHING);
    let heal = shop.api.list("/executions?workflow_id=heal").await.remove(0);
    cfy.follow_advice(heal["error"].as_str().unwrap(), shop.test.dir());
    assert_eq!(shop.deleted().await, ["web"]);

    shop.clear_marker("web.check_status");
    let (has_updated, refusal) = cfy.run(&["deployments", "update", "shop", "-i", "release=v2"]);
    assert!(!has_updated, "{refusal}");
    assert_eq!(shop.api.list("/executions?workflow_id=update").await.len(), 0);
    cfy.follow_advice(&refusal, shop.test.dir());
    assert_eq!(shop.deleted().await, ["web"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_label_gives_consent_for_one_node_or_for_all() {
    let shop = Shop::install().await;
    let api = &shop.api;
    let cfy = Cfy::admin(&shop.test, "cfy", 1);
    shop.set_marker("web.check_status");
    shop.set_marker("db.check_status");
    cfy.assert_output(
        &["deployments", "labels", "add", "csys-allow-reinstall:web", "shop"],
        &[],
    );
    api.run_failing("shop", "heal", json!({}), "without consent").await;
    assert_eq!(shop.deleted().await, ["web"]);
    shop.clear_marker("web.check_status");
    let update = api.send(UPDATE, json!({"inputs": {"release": "v2"}})).await;
    api.succeed(&update["execution_id"]).await;
    assert_eq!(shop.deleted().await, ["web"]);

    shop.set_marker("web.check_status");
    cfy.assert_output(
        &["deployments", "labels", "add", "csys-allow-reinstall:all", "shop"],
        &[],
    );
    api.run("shop", "heal", json!({})).await;
    assert_eq!(shop.deleted().await, ["db", "web"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reinstall_creates_nothing_until_a_resume_has_repeated_its_failed_delete() {
    let shop = Shop::install().await;
    shop.set_marker("web.check_status");
    shop.set_marker("web.delete");
    let consent = json!({"allow_reinstall": true});
    let heal = shop.api.run_failing("shop", "heal", consent, "not created again").await;
    assert_eq!(shop.nodes_that_ran("create").await, NOTHING);

    shop.clear_marker("web.delete");
    let request = format!("POST /executions/{}", heal["id"].as_str().unwrap());
    shop.api.send(&request, json!({"action": "resume"})).await;
    shop.api.succeed(&heal["id"]).await;
    assert_eq!(shop.nodes_that_ran("create").await, ["web"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heal_is_not_resumed_after_a_later_one_has_replaced_the_resource() {
    let shop = Shop::install().await;
    shop.set_marker("web.check_status");
    shop.set_marker("web.delete");
    let consent = json!({"allow_reinstall": true});
    let first = shop
        .api
        .run_failing("shop", "heal", consent.clone(), "not created again")
        .await;
    shop.clear_marker("web.delete");
    shop.api.run("shop", "heal", consent).await;

    let request = format!("POST /executions/{}", first["id"].as_str().unwrap());
    shop.api
        .assert_rejected(&request, json!({"action": "resume"}), &["Start heal again"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_repeats_a_failed_delete_and_keeps_the_installed_values_until_then() {
    let shop = Shop::install().await;
    let api = &shop.api;
    shop.set_marker("web.delete");
    let reinstall = json!({"inputs": {"release": "v2"}, "reinstall_list": ["web"]});
    let failed = api.send(UPDATE, reinstall.clone()).await;
    assert_eq!(api.finish(&failed["execution_id"]).await["status"], "failed");
    shop.clear_marker("web.delete");

    let stored = api.send(UPDATE, json!({"inputs": {"release": "v3"}})).await;
    api.succeed(&stored["execution_id"]).await;
    let web = api.instances("shop", "web").await.remove(0);
    assert_eq!(web["state"], "deleting");
    assert!(
        web["system_properties"]["installed_values"].to_string().contains("v1"),
        "{web}"
    );

    api.succeed(&api.send(UPDATE, reinstall).await["execution_id"]).await;
    assert_eq!(shop.nodes_that_ran("create").await, ["web"]);
    assert_eq!(api.instances("shop", "web").await[0]["state"], "started");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dependent_deployment_stops_the_removal_of_the_last_instance_of_a_node() {
    const REFUSAL: &str = "existing installations depend on it";
    let shop = Shop::install().await;
    let api = &shop.api;
    let scale = |delta: i32| json!({"scalable_entity_name": "web", "delta": delta});
    // The dependent appears while the uninstall waits behind the scaling.
    shop.set_marker("web.create.waits");
    api.start("shop", "scale", scale(1)).await;
    let uninstall = json!({"deployment_id": "shop", "workflow_id": "uninstall", "queue": true});
    let queued = api.send("POST /executions", uninstall).await;
    let consumer = "node_templates: {app: {type: cloudify.nodes.Root}}
outputs: {port: {value: {get_capability: [shop, port]}}}";
    api.deploy("consumer", consumer, &[]).await;
    api.run("consumer", "install", json!({})).await;
    shop.clear_marker("web.create.waits");
    let failed = api.finish(&queued["id"]).await;
    assert!(failed["error"].to_string().contains(REFUSAL), "{failed}");
    assert_eq!(shop.deleted().await, NOTHING);

    api.run("shop", "scale", scale(-1)).await;
    assert_eq!(shop.deleted().await, ["web"]);
    let refused = api.run_failing("shop", "scale", scale(-1), REFUSAL).await;
    assert_eq!(shop.deleted().await, NOTHING);
    assert_eq!(api.instances("shop", "web").await[0]["state"], "started");
    Cfy::admin(&shop.test, "cfy", 1).follow_advice(refused["error"].as_str().unwrap(), shop.test.dir());
    assert_eq!(shop.deleted().await, ["web"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advised_update_removes_a_node_although_a_dependent_has_appeared() {
    let shop = Shop::install().await;
    let api = &shop.api;
    let script = RUN.replace("DIRECTORY", shop.test.dir().to_str().unwrap());
    api.upload(
        "renamed",
        &BLUEPRINT.replace("  web: {", "  site: {"),
        &[("run.sh", &script)],
    )
    .await;
    shop.set_marker("site.create.waits");
    let update = api
        .send(UPDATE, json!({"blueprint_id": "renamed", "install_first": true}))
        .await;
    let consumer = "node_templates:
  shop: {type: cloudify.nodes.Root}
outputs: {port: {value: {get_capability: [shop, port]}}}";
    api.deploy("consumer", consumer, &[]).await;
    shop.clear_marker("site.create.waits");
    let refused = api.finish(&update["execution_id"]).await;
    assert_eq!(api.instances("shop", "web").await[0]["state"], "started");

    Cfy::admin(&shop.test, "cfy", 1).follow_advice(refused["error"].as_str().unwrap(), shop.test.dir());
    assert_eq!(shop.deleted().await, ["web"]);
}
