//! Updates apply changed inputs, and reinstall after a failure only with consent
//! (docs/applications/deployment-updates.md).

use conclave_chaos_tests::{Api, Cfy, TestCluster};
use serde_json::{Value, json};

/// Like a Terraform module, `module` reports no drift after its variables have changed. It cannot apply a size that
/// begins with `bad`. `reader` gets the same input through a property, and `other` reads another part of the input.
const BLUEPRINT: &str = r##"
inputs: {settings: {default: {size: small, zone: east}}}
node_types:
  Module:
    derived_from: cloudify.nodes.Root
    properties: {size: {}}
    interfaces:
      cloudify.interfaces.lifecycle:
        check_drift: {executor: central_deployment_agent, implementation: "#!/bin/sh\ntrue"}
        create: {executor: central_deployment_agent, implementation: create.sh}
        update: {executor: central_deployment_agent, implementation: update.sh, max_retries: 0}
node_templates:
  module: {type: Module, properties: {size: {get_input: [settings, size]}}}
  reader: {type: Module, properties: {size: {concat: [of-, {get_property: [module, size]}]}}}
  viewer: {type: Module, properties: {size: {concat: [at-, {get_attribute: [module, size]}]}}}
  other: {type: Module, properties: {size: {get_input: [settings, zone]}}}
"##;
const CREATE: &str = r#"#!/bin/sh
ctx instance runtime-properties resource "$(cat /proc/sys/kernel/random/uuid)"
"#;
const UPDATE: &str = r#"#!/bin/sh
size=$(ctx node properties size)
case $size in bad*) exit 1 ;; esac
ctx instance runtime-properties applied "$size"
"#;
const FILES: &[(&str, &str)] = &[("create.sh", CREATE), ("update.sh", UPDATE)];

fn resize(size: &str) -> Value {
    json!({"inputs": {"settings": {"size": size, "zone": "east"}}})
}

/// Runs an update, and returns its execution.
async fn update(api: &Api, deployment: &str, body: Value) -> Value {
    let request = format!("POST /deployment-updates/{deployment}/update/initiate");
    let started = api.send(&request, body).await;
    api.finish(&started["execution_id"]).await
}

async fn property(api: &Api, deployment: &str, node: &str, name: &str) -> Value {
    api.instances(deployment, node).await[0]["runtime_properties"][name].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_inputs_are_applied_although_no_drift_is_reported() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("app", BLUEPRINT, FILES).await;
    for (deployment, is_runtime_only) in [("planned", false), ("runtime", true)] {
        let body = json!({"blueprint_id": "app", "runtime_only_evaluation": is_runtime_only});
        api.send(&format!("PUT /deployments/{deployment}"), body).await;
        api.run(deployment, "install", json!({})).await;
        let execution = update(&api, deployment, resize("large")).await;
        assert_eq!(execution["status"], "terminated", "{execution}");
        for (node, expected) in [
            ("module", json!("large")),
            ("reader", json!("of-large")),
            ("viewer", json!("at-large")),
            ("other", Value::Null),
        ] {
            assert_eq!(
                property(&api, deployment, node, "applied").await,
                expected,
                "{deployment} {node}"
            );
        }
    }

    let without_update = BLUEPRINT.replace("update: {", "delete: {");
    api.deploy("fixed", &without_update, FILES).await;
    api.run("fixed", "install", json!({})).await;
    let request = "POST /deployment-updates/fixed/update/initiate";
    api.assert_rejected(request, resize("large"), &["400", "only a reinstall can apply"])
        .await;
    assert_eq!(
        api.get("/deployments/fixed").await["inputs"]["settings"]["size"],
        "small"
    );
    let mut only_stored = resize("large");
    only_stored["skip_reinstall"] = json!(true);
    let execution = update(&api, "fixed", only_stored).await;
    assert_eq!(execution["status"], "terminated", "{execution}");
    assert_eq!(api.log(&execution).await.matches("stored but not applied").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_update_operation_reinstalls_only_with_consent() {
    let test = TestCluster::standalone().await;
    let api = test.api(1);
    let cfy = Cfy::admin(&test, "cfy", 1);
    api.deploy("app", BLUEPRINT, FILES).await;
    api.run("app", "install", json!({})).await;
    let instance = api.column("/node-instances?node_id=module", "id").await.remove(0);
    let resource = || property(&api, "app", "module", "resource");

    let original = resource().await;
    let failed = update(&api, "app", resize("bad-1")).await;
    let remedy = format!("--reinstall-list {instance}");
    assert!(failed["error"].to_string().contains(&remedy), "{failed}");
    assert_eq!(resource().await, original);
    assert_eq!(property(&api, "app", "module", "applied").await, "small");

    let inputs = resize("bad-1")["inputs"].to_string();
    cfy.assert_output(
        &[
            "deployments",
            "update",
            "app",
            "-i",
            &inputs,
            "--reinstall-list",
            &instance,
        ],
        &[],
    );
    assert_ne!(resource().await, original);

    let reinstalls = async |size: &str, consent: Option<bool>| {
        let before = resource().await;
        let mut body = resize(size);
        body["reinstall_on_failure"] = json!(consent);
        let execution = update(&api, "app", body).await;
        let is_reinstalled = resource().await != before;
        assert_eq!(execution["status"] == "terminated", is_reinstalled, "{execution}");
        is_reinstalled
    };
    assert!(reinstalls("bad-2", Some(true)).await);
    let label = "csys-allow-reinstall:module";
    cfy.assert_output(&["deployments", "labels", "add", label, "app"], &[]);
    assert!(reinstalls("bad-3", None).await);
    assert!(!reinstalls("bad-4", Some(false)).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_consent_of_a_parent_applies_to_its_components() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("app", BLUEPRINT, FILES).await;
    let parent = "
inputs: {settings: {default: {size: small, zone: east}}}
node_templates:
  child:
    type: cloudify.nodes.Component
    properties:
      resource_config:
        blueprint: {id: app, external_resource: true}
        deployment: {id: app, inputs: {settings: {get_input: settings}}}
";
    api.deploy("parent", parent, &[]).await;
    api.run("parent", "install", json!({})).await;
    let original = property(&api, "app", "module", "resource").await;
    let mut body = resize("bad");
    assert_eq!(update(&api, "parent", body.clone()).await["status"], "failed");
    assert_eq!(property(&api, "app", "module", "resource").await, original);

    body["reinstall_on_failure"] = json!(true);
    let execution = update(&api, "parent", body).await;
    assert_eq!(execution["status"], "terminated", "{execution}");
    assert_ne!(property(&api, "app", "module", "resource").await, original);
}
