//! A reinstall removes a resource with the values that created it.

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Value, json};

/// Each operation appends its name, the node's property and its own input to a runtime property.
const BLUEPRINT: &str = r#"
inputs: {range: {default: wide}, fails: {default: none}}
node_types:
  Rule:
    derived_from: cloudify.nodes.Root
    properties: {range: {}}
    interfaces:
      cloudify.interfaces.lifecycle:
        create: &run
          executor: central_deployment_agent
          implementation: run.sh
          max_retries: 0
          inputs: {range: {default: {get_input: range}}, fails: {default: {get_input: fails}}}
        start: *run
        delete: *run
node_templates:
  group: {type: cloudify.nodes.Root}
  rule:
    type: Rule
    properties: {range: {get_input: range}}
    relationships:
      - type: cloudify.relationships.depends_on
        target: group
        source_interfaces:
          cloudify.interfaces.relationship_lifecycle:
            unlink: {executor: central_deployment_agent, implementation: unlink.sh, inputs: {range: {get_input: range}}}
"#;
const RUN: &str = r#"#!/bin/sh
name=$(ctx operation name)
[ "${name##*.} $range" != "$fails" ] || exit 1
[ "${name##*.}" = start ] || ctx logger info "call: ${name##*.} $(ctx node properties range) $range"
"#;
const RUN_PYTHON: &str = r#"from cloudify import ctx
from cloudify.state import ctx_parameters

name = ctx.operation.name.split(".")[-1]
if name != "start":
    ctx.logger.info("call: %s %s %s", name, ctx.node.properties["range"], ctx_parameters["range"])
ctx.instance.runtime_properties.get("unused")
"#;
const UNLINK: &str = r#"#!/bin/sh
ctx logger info "call: unlink $(ctx source node properties range) $range"
"#;
const FILES: &[(&str, &str)] = &[("run.sh", RUN), ("unlink.sh", UNLINK)];
const REPLACEMENT: [&str; 3] = ["unlink wide wide", "delete wide wide", "create narrow narrow"];

/// Returns the calls that the scripts of an execution have logged.
async fn calls(api: &Api, execution: &Value) -> Vec<String> {
    let log = api.log(execution).await;
    let lines = log.lines().filter_map(|line| line.split_once("call: "));
    lines.map(|(_, call)| call.to_owned()).collect()
}

async fn update(api: &Api, body: Value) -> Value {
    let started = api.send("POST /deployment-updates/app/update/initiate", body).await;
    api.finish(&started["execution_id"]).await
}

async fn skip_reinstall(api: &Api, range: &str) {
    let execution = update(api, json!({"inputs": {"range": range}, "skip_reinstall": true})).await;
    assert_eq!(execution["status"], "terminated");
}

async fn rule(api: &Api) -> Value {
    api.instances("app", "rule").await.remove(0)
}

async fn install(api: &Api, runtime_only_evaluation: bool) {
    api.upload("app", BLUEPRINT, FILES).await;
    let body = json!({"blueprint_id": "app", "runtime_only_evaluation": runtime_only_evaluation});
    api.send("PUT /deployments/app", body).await;
    api.run("app", "install", json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_reinstall_uninstalls_with_the_installed_values() {
    for runtime_only_evaluation in [false, true] {
        let test = TestCluster::shared().await;
        let api = test.api(1);
        install(&api, runtime_only_evaluation).await;
        let id = rule(&api).await["id"].clone();
        let change_to = |range: &str| json!({"inputs": {"range": range}, "force_reinstall": true});
        let execution = update(&api, change_to("narrow")).await;
        assert_eq!(calls(&api, &execution).await, REPLACEMENT);

        for workflow in ["update", "reinstall", "heal"] {
            update(&api, change_to("wide")).await;
            skip_reinstall(&api, "medium").await;
            skip_reinstall(&api, "narrow").await;
            let execution = match workflow {
                "update" => update(&api, json!({"allow_reinstall": true})).await,
                "reinstall" => api.run("app", workflow, json!({"node_ids": ["rule"]})).await,
                _ => api.run("app", workflow, json!({"node_instance_id": id})).await,
            };
            assert_eq!(calls(&api, &execution).await, REPLACEMENT, "{workflow}");
            assert_eq!(rule(&api).await["system_properties"].get("installed_values"), None);
        }
    }
}

/// Python code does not take its node from the operation's call. It reads the node while it runs, as plugins do.
#[tokio::test(flavor = "multi_thread")]
async fn python_code_reads_the_installed_properties_of_its_node() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let blueprint = BLUEPRINT.replace("run.sh", "run.py");
    let files = [("run.py", RUN_PYTHON), ("unlink.sh", UNLINK)];
    api.upload("app", &blueprint, &files).await;
    api.send("PUT /deployments/app", json!({"blueprint_id": "app"})).await;
    api.run("app", "install", json!({})).await;
    let execution = update(&api, json!({"inputs": {"range": "narrow"}, "allow_reinstall": true})).await;
    assert_eq!(calls(&api, &execution).await, REPLACEMENT);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_removes_the_new_resource_and_an_uninstall_uses_the_current_values() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    install(&api, false).await;
    let inputs = json!({"range": "narrow", "fails": "start narrow"});
    let failed = update(&api, json!({"inputs": inputs, "allow_reinstall": true})).await;
    let rollback = ["unlink narrow narrow", "delete narrow narrow", "create wide wide"];
    let mut logged = calls(&api, &failed).await;
    assert_eq!(logged[..3], REPLACEMENT);
    assert_eq!(logged.split_off(logged.len() - 3), rollback);
    assert_eq!(rule(&api).await["system_properties"].get("installed_values"), None);

    // Users replace expired credentials in this way before they uninstall.
    skip_reinstall(&api, "narrow").await;
    let execution = api.run("app", "uninstall", json!({})).await;
    assert_eq!(calls(&api, &execution).await, rollback[..2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_after_the_create_of_a_failed_install_stays_pending() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("app", BLUEPRINT, FILES).await;
    let body = json!({"blueprint_id": "app", "inputs": {"fails": "start wide"}});
    api.send("PUT /deployments/app", body).await;
    api.run_failing("app", "install", json!({}), "start").await;
    update(&api, json!({"inputs": {"range": "narrow", "fails": "none"}})).await;
    assert_eq!(rule(&api).await["system_properties"]["pending_reinstall"], true);
    api.run("app", "install", json!({})).await;
    let execution = update(&api, json!({"allow_reinstall": true})).await;
    assert_eq!(calls(&api, &execution).await, REPLACEMENT);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_can_keep_or_remove_the_installed_values_but_not_write_them() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    install(&api, false).await;
    skip_reinstall(&api, "narrow").await;
    let instance = rule(&api).await;
    let request = format!("PATCH /node-instances/{}?force=true", instance["id"].as_str().unwrap());
    let forged = json!({"pending_reinstall": true, "installed_values": {"inputs": {"range": "forged"}}});
    let write = async |properties: &Value| {
        let body = json!({"version": 0, "system_properties": properties});
        api.send(&request, body).await["system_properties"].clone()
    };
    let kept = &instance["system_properties"]["installed_values"];
    assert_eq!(kept["properties"]["rule"]["range"], "wide");
    assert_eq!(write(&forged).await["installed_values"], *kept);
    let without_values = json!({"pending_reinstall": true});
    assert_eq!(write(&without_values).await, without_values);
    assert_eq!(write(&forged).await, without_values);
}

#[tokio::test(flavor = "multi_thread")]
async fn installed_values_that_name_a_deleted_secret_give_way_to_the_current_ones() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.send("PUT /secrets/range", json!({"value": "wide"})).await;
    api.upload("app", BLUEPRINT, FILES).await;
    let body = json!({"blueprint_id": "app", "inputs": {"range": {"get_secret": "range"}}});
    api.send("PUT /deployments/app", body).await;
    api.run("app", "install", json!({})).await;
    skip_reinstall(&api, "narrow").await;
    api.send("DELETE /secrets/range", Value::Null).await;
    let execution = update(&api, json!({"allow_reinstall": true})).await;
    assert!(
        calls(&api, &execution)
            .await
            .contains(&"delete narrow narrow".to_owned())
    );
    assert!(api.log(&execution).await.contains("can no longer be evaluated"));
}

#[tokio::test(flavor = "multi_thread")]
async fn scaling_in_removes_an_instance_with_its_installed_values() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    install(&api, false).await;
    skip_reinstall(&api, "narrow").await;
    let execution = api
        .run("app", "scale", json!({"scalable_entity_name": "rule", "delta": -1}))
        .await;
    assert_eq!(calls(&api, &execution).await, REPLACEMENT[..2]);
}
