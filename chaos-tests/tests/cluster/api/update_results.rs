//! An update applies changed files and lists what it did not apply, and the health reflects failed checks and
//! rollbacks (docs/applications/deployment-updates.md).

use conclave_chaos_tests::{Api, Cfy, TestCluster};
use serde_json::{Value, json};

/// `module` and `fixed` name a directory through an input. `other` names a file that never changes.
const MODULES: &str = "
inputs: {source: {default: ./network/}}
node_types:
  Fixed:
    derived_from: cloudify.nodes.Root
    properties: {source: {default: {get_input: source}}}
  Module:
    derived_from: Fixed
    interfaces:
      cloudify.interfaces.lifecycle:
        update: {implementation: apply.sh, executor: central_deployment_agent, max_retries: 0}
node_templates:
  module: {type: Module}
  other: {type: Module, properties: {source: same.txt}}
  fixed: {type: Fixed}
";
const APPLY: &str = r#"#!/bin/sh
content=$(ctx get-resource network/main.tf)
ctx instance runtime-properties applied "$content"
if [ "$content" = broken ]; then echo "the module is invalid" >&2; exit 3; fi
"#;
const NOT_APPLIED: &str = "The update did not apply everything";

async fn upload_modules(api: &Api, content: &str) {
    let script = format!("{APPLY}# Version {content}\n");
    let files = [("apply.sh", &*script), ("network/main.tf", content), ("same.txt", "")];
    api.upload(content, MODULES, &files).await;
}

async fn update(api: &Api, body: Value) -> Value {
    let started = api.send("POST /deployment-updates/app/update/initiate", body).await;
    api.finish(&started["execution_id"]).await
}

async fn health(api: &Api) -> String {
    let health = api.list("/deployment-health?id=app").await.remove(0);
    format!("{} {}", health["status"], health["reason"]).replace('"', "")
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_files_are_applied_rolled_back_or_listed() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    for content in ["open", "closed", "broken"] {
        upload_modules(&api, content).await;
    }
    let body = json!({"blueprint_id": "open", "runtime_only_evaluation": true});
    api.send("PUT /deployments/app", body).await;
    api.run("app", "install", json!({})).await;
    let applied = async |node| api.instances("app", node).await[0]["runtime_properties"]["applied"].clone();

    let body = json!({"blueprint_id": "closed", "preview": true});
    let preview = api.send("POST /deployment-updates/app/update/initiate", body).await;
    let affected = preview["affected_instances"].as_array().unwrap();
    assert_eq!(affected.len(), 1, "{affected:?}");
    assert_eq!(affected[0]["node_id"], "module");
    assert_eq!(affected[0]["reason"], "A file that it names has changed.");

    let fixed = api.column("/node-instances?node_id=fixed", "id").await.remove(0);
    Cfy::admin(&test, "cfy", 1).assert_output(
        &[
            "deployments",
            "update",
            "app",
            "-b",
            "closed",
            "--runtime-only-evaluation",
        ],
        &[NOT_APPLIED, "network (node fixed)", &format!("`-r {fixed}`")],
    );
    assert_eq!(applied("module").await, "closed");
    assert_eq!(applied("other").await, Value::Null);

    let unchanged = update(&api, json!({})).await;
    let log = api.log(&unchanged).await;
    assert!(!log.contains("Task started") && !log.contains(NOT_APPLIED), "{log}");

    let failed = update(&api, json!({"blueprint_id": "broken"})).await;
    assert!(
        failed["error"].to_string().contains("the module is invalid"),
        "{failed}"
    );
    assert_eq!(applied("module").await, "closed");
    assert_eq!(health(&api).await, "healthy ");

    update(&api, json!({"blueprint_id": "open"})).await;
    assert_eq!(applied("module").await, "open");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_event_lists_instance_counts_and_missing_instances() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let scalable = "
inputs: {replicas: {type: integer, default: 1}}
node_templates:
  web:
    type: cloudify.nodes.Root
    capabilities: {scalable: {properties: {default_instances: {get_input: replicas}}}}
";
    api.deploy("app", scalable, &[]).await;
    let log = api.log(&update(&api, json!({"inputs": {"replicas": 4}})).await).await;
    assert!(log.contains("not installed: web_"), "{log}");
    assert!(log.contains("web has 1 instead of 4"), "{log}");
    assert_eq!(log.matches(NOT_APPLIED).count(), 1, "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_changed_file_of_a_component_is_previewed_and_applied() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let parent = "
node_templates:
  child:
    type: cloudify.nodes.Component
    properties:
      resource_config:
        blueprint: {id: modules, blueprint_archive: child}
        deployment: {id: child}
";
    let modules = conclave_chaos_tests::blueprint(MODULES);
    for content in ["open", "closed"] {
        let files = [
            ("child/blueprint.yaml", &*modules),
            ("child/apply.sh", APPLY),
            ("child/network/main.tf", content),
        ];
        api.upload(content, parent, &files).await;
    }
    api.send("PUT /deployments/app", json!({"blueprint_id": "open"})).await;
    api.run("app", "install", json!({})).await;
    let body = json!({"blueprint_id": "closed"});
    let started = api.send("POST /deployment-updates/app/update/initiate", body).await;
    let affected = started["affected_instances"].as_array().unwrap();
    let is_module = |group: &Value| group["deployment_id"] == "child" && group["node_id"] == "module";
    assert!(affected.iter().any(is_module), "{affected:?}");
    api.succeed(&started["execution_id"]).await;
    let module = api.instances("child", "module").await.remove(0);
    assert_eq!(module["runtime_properties"]["applied"], "closed");
}

/// `update` fails, and prints a hidden secret, as long as the secret `database` says `down`.
const MIGRATION: &str = r##"
inputs: {release: {default: one}}
node_templates:
  web:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        heal: {implementation: "#!/bin/sh\ntrue", executor: central_deployment_agent}
        update:
          implementation: migrate.sh
          executor: central_deployment_agent
          max_retries: 0
          inputs: {release: {get_input: release}, database: {get_secret: database}}
"##;
const MIGRATE: &str = r#"#!/bin/sh
case $database in *down*) echo "cannot migrate $database" >&2; exit 3 ;; esac
ctx instance runtime-properties applied "$release"
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_rollback_is_failed_until_it_is_repaired() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let set_database = async |state: &str| {
        let secret = json!({"value": format!("hunter2-{state}"), "is_hidden_value": true, "update_if_exists": true});
        api.send("PUT /secrets/database", secret).await;
    };
    set_database("down").await;
    api.deploy("app", MIGRATION, &[("migrate.sh", MIGRATE)]).await;
    api.run("app", "install", json!({})).await;
    let fail_with_rollback = async || {
        let failed = update(&api, json!({"inputs": {"release": "two"}})).await;
        let error = failed["error"].to_string();
        assert!(
            error.contains("cannot migrate") && !error.contains("hunter2"),
            "{error}"
        );
        assert_eq!(health(&api).await, FAILED);
    };
    const FAILED: &str = "failed the rollback of an update failed on 1 of 1 instance";

    fail_with_rollback().await;
    api.run("app", "install", json!({})).await;
    assert_eq!(health(&api).await, FAILED);
    for workflow in ["heal", "reinstall"] {
        api.run("app", workflow, json!({})).await;
        assert_eq!(health(&api).await, "healthy ", "after {workflow}");
        fail_with_rollback().await;
    }
    set_database("up").await;
    assert_eq!(update(&api, json!({})).await["status"], "terminated");
    assert_eq!(
        api.instances("app", "web").await[0]["runtime_properties"]["applied"],
        "one"
    );
    assert_eq!(health(&api).await, "healthy ");
}

const CHECKS: &str = r##"
node_templates:
  edited:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        check_drift: {implementation: "#!/bin/sh\necho drifted >&2; exit 1", executor: central_deployment_agent}
        update: {implementation: "#!/bin/sh\ntrue", executor: central_deployment_agent}
  slow:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        check_drift: &slow {implementation: "#!/bin/sh\nsleep 60", executor: central_deployment_agent, timeout: 1}
      cloudify.interfaces.validation:
        check_status: *slow
"##;

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_drift_check_is_a_drift_and_a_timeout_is_unknown() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("app", CHECKS, &[]).await;
    api.run("app", "install", json!({})).await;
    for workflow in ["check_drift", "check_status"] {
        api.finish(&api.start("app", workflow, json!({})).await["id"]).await;
    }
    assert_eq!(api.instances("app", "edited").await[0]["has_configuration_drift"], true);
    assert_eq!(api.instances("app", "slow").await[0]["has_configuration_drift"], false);
    let deployment = api.get("/deployments/app").await;
    assert_eq!(
        [&deployment["drifted_instances"], &deployment["unavailable_instances"]],
        [1, 0]
    );
    assert_eq!(api.column("/deployment-health?status=drifted", "id").await, ["app"]);

    assert_eq!(update(&api, json!({})).await["status"], "terminated");
    let unknown = "healthy the result of the last check is unknown on 1 of 2 instances";
    assert_eq!(health(&api).await, unknown);
}
