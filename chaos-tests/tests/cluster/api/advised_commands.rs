//! The commands in refusals work as they are printed, and show no hidden value
//! (docs/applications/workflows.md#what-deletes-my-resources).

use conclave_chaos_tests::{Api, Cfy, TestCluster};
use serde_json::{Value, json};

use super::component_changes::component;

/// `db` is never healthy, and gets new data whenever it is created. Only a reinstall applies its settings.
const DATABASE: &str = r##"
inputs:
  settings: {default: {}}
  password: {default: none, hidden: true}
  url: {default: none}
node_types:
  Configured: {derived_from: cloudify.nodes.Root, properties: {settings: {}}}
node_templates:
  db:
    type: Configured
    properties: {settings: {get_input: settings}}
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          executor: central_deployment_agent
          implementation: "#!/bin/sh\nctx instance runtime-properties data $(cat /proc/sys/kernel/random/uuid)"
          inputs: {token: {get_secret: token}}
        delete: {executor: central_deployment_agent, implementation: "#!/bin/sh\ntrue"}
      cloudify.interfaces.validation:
        check_status: {executor: central_deployment_agent, max_retries: 0, implementation: "#!/bin/sh\nexit 1"}
"##;
const TOKEN: &str = "correct-horse-battery";
const UPDATE: &str = "POST /deployment-updates/db/update/initiate";

async fn upload_database(api: &Api) {
    let secret = json!({"value": TOKEN, "is_hidden_value": true});
    api.send("PUT /secrets/token", secret).await;
    api.upload("database", DATABASE, &[]).await;
}

async fn data(api: &Api) -> Value {
    api.instances("db", "db").await[0]["runtime_properties"]["data"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advised_update_repeats_the_whole_request_without_hidden_values() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let cfy = Cfy::admin(&test, "cfy", 1);
    upload_database(&api).await;
    api.upload("next", DATABASE, &[]).await;
    api.send("PUT /deployments/db", json!({"blueprint_id": "database"}))
        .await;
    api.run("db", "install", json!({})).await;
    // Only a failure that is known before an update does not stop it.
    api.run_failing("db", "check_status", json!({}), "check_status").await;
    let original = data(&api).await;

    let settings = json!({"motto": "it's `$HOME`; a=\"b\"\nü", "ports": [80, 443]});
    let url = format!("https://user:{TOKEN}@db");
    let inputs = json!({"settings": settings, "password": "swordfish", "url": url});
    let request = format!("{inputs}");
    let options = ["--skip-heal", "--dont-update-plugins", "--runtime-only-evaluation"];
    let update = ["deployments", "update", "db", "-b", "next", "-i", &request];
    let (has_updated, refusal) = cfy.run(&[&update[..], &options].concat());
    assert!(
        !has_updated && refusal.contains("your values of password, url"),
        "{refusal}"
    );
    assert!(!refusal.contains("swordfish") && !refusal.contains(TOKEN), "{refusal}");

    let withheld = json!({"password": "swordfish", "url": url});
    std::fs::write(test.dir().join("withheld-values.yaml"), withheld.to_string()).unwrap();
    cfy.follow_advice(&refusal, test.dir());
    assert_ne!(data(&api).await, original);
    let updated = api.get("/deployments/db").await;
    assert_eq!(
        (&updated["blueprint_id"], &updated["inputs"]),
        (&json!("next"), &inputs)
    );
    assert_eq!(updated["runtime_only_evaluation"], true);
    let parameters = &api.list("/executions?workflow_id=update").await[0]["parameters"];
    assert_eq!([&parameters["skip_heal"], &parameters["update_plugins"]], [true, false]);

    let without_command = json!({"reset_inputs": ["settings"]});
    api.assert_rejected(
        UPDATE,
        without_command,
        &["repeat the API request with", "reinstall_list"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advised_heal_of_a_child_reinstalls_it() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    upload_database(&api).await;
    let node = component("database", "id: database, external_resource: true", "id: db");
    api.deploy("shop", &format!("node_templates:\n{node}"), &[]).await;
    api.run("shop", "install", json!({})).await;
    let original = data(&api).await;

    let heal = api.run_failing("shop", "heal", json!({}), "without consent").await;
    assert_eq!(data(&api).await, original);
    Cfy::admin(&test, "cfy", 1).follow_advice(heal["error"].as_str().unwrap(), test.dir());
    assert_ne!(data(&api).await, original);
}
