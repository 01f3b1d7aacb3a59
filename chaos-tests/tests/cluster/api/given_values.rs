//! An update keeps the values that users have given, and derives all others again
//! (docs/applications/deployment-updates.md#given-and-derived-values).

use conclave_chaos_tests::{Api, TestCluster, wait_for};
use serde_json::{Map, Value, json};

use super::atomic_requests::sql;
use super::component_changes::{component, fail_update, request_update, update};

/// Derives every kind of value from its inputs. [`upload_versions`] replaces the words in upper case.
const SHOP: &str = "
data_types:
  Database:
    properties:
      name: {default: main}
      port: {type: integer, default: DATABASE_PORT}
      url: {default: {concat: ['db://', {get_input: host}]}}
inputs:
  host: {default: prod}
  port: {type: integer, default: WEB_PORT}
  url: {default: {concat: ['https://', {get_input: host}, ':', {get_input: port}]}}
  health: {default: {concat: [{get_input: url}, /health]}}
  aliases: {default: [www, {string_upper: {get_input: host}}]}
  copy: {default: {get_property: [app, host]}}
  unread: {default: {get_input: host}}
  database: {type: Database}
  environment: {default: east}
  source: {type: blueprint_id, required: false}
  title: {default: {concat: ['TITLE ', {get_input: host}]}}
labels:
  host: {values: [{get_input: host}]}
  own-name: {values: [{concat: [{get_sys: [deployment, name]}, '-', {get_input: host}]}]}
  tier: {values: [TIER]}
  csys-obj-parent: {values: [{get_input: environment}]}
deployment_settings:
  display_name: {get_input: title}
  default_schedules:
    nightly: {workflow: heal, since: +1d, recurrence: 1d, workflow_parameters: {diagnose_value: {get_input: url}}}
node_types:
  App: {derived_from: cloudify.nodes.Root, properties: {host: {}, settings: {}}}
outputs:
  url: {value: {get_input: url}}
  health: {value: {get_input: health}}
  copy: {value: {get_input: copy}}
  region: {value: {get_environment_capability: region}}
capabilities: {database: {value: {get_input: [database, url]}}}
node_templates:
  app:
    type: App
    properties:
      host: {get_input: host}
      settings: [{get_input: url}, {get_input: aliases}, {get_input: database}]
";

const ENVIRONMENT: &str = "
capabilities: {region: {value: {get_sys: [deployment, id]}}}
node_templates: {network: {type: cloudify.nodes.Root}}
";

/// A node whose `create` fails once the file `GATE` exists.
const FAILING_NODE: &str = r##"
  broken:
    type: cloudify.nodes.Root
    relationships: [{type: cloudify.relationships.depends_on, target: app}]
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          executor: central_deployment_agent
          max_retries: 0
          implementation: "#!/bin/sh\nuntil [ -e GATE ]; do sleep 0.1; done\nexit 1"
"##;

fn version(database_port: &str, web_port: &str, title: &str, tier: &str) -> String {
    let with_ports = SHOP
        .replace("DATABASE_PORT", database_port)
        .replace("WEB_PORT", web_port);
    with_ports.replace("TITLE", title).replace("TIER", tier)
}

fn second_version() -> String {
    version("2", "8080", "Store", "back")
}

/// Uploads `v1` and `v2`, which differ in their defaults, and creates the parents `east` and `west`.
async fn upload_versions(api: &Api) {
    api.upload("v1", &version("1", "80", "Shop", "front"), &[]).await;
    api.upload("v2", &second_version(), &[]).await;
    api.deploy("east", ENVIRONMENT, &[]).await;
    api.send("PUT /deployments/west", json!({"blueprint_id": "east"})).await;
}

async fn deployment(api: &Api, id: &str) -> Value {
    api.get(&format!("/deployments/{id}?include_given_inputs=true")).await
}

async fn url(api: &Api, id: &str) -> Value {
    api.get(&format!("/deployments/{id}/outputs")).await["outputs"]["url"].take()
}

fn labels(deployment: &Value) -> Vec<String> {
    let pair = |label: &Value| format!("{}={}", label["key"], label["value"]).replace('"', "");
    let mut pairs = Vec::from_iter(deployment["labels"].as_array().unwrap().iter().map(pair));
    pairs.sort();
    pairs
}

/// Returns everything that [`SHOP`] derives, without the deployment's ID.
async fn observe(api: &Api, id: &str) -> Value {
    let stored = deployment(api, id).await;
    let schedules = api.list(&format!("/execution-schedules?deployment_id={id}")).await;
    let own_name = format!("own-name={id}-");
    let labels = labels(&stored).join(" ").replace(&own_name, "own-name=ID-");
    json!({
        "name": stored["display_name"],
        "inputs": stored["inputs"],
        "given_inputs": stored["given_inputs"],
        "labels": labels,
        "schedules": Vec::from_iter(schedules.iter().map(|schedule| &schedule["parameters"])),
        "properties": api.list(&format!("/nodes?deployment_id={id}&_include=properties")).await,
        "outputs": api.get(&format!("/deployments/{id}/outputs")).await["outputs"],
        "capabilities": api.get(&format!("/deployments/{id}/capabilities")).await["capabilities"],
    })
}

/// Compares a deployment with the one that `creation` creates.
async fn assert_equals_new(api: &Api, id: &str, creation: Value) {
    api.send("PUT /deployments/new", creation.clone()).await;
    assert_eq!(observe(api, id).await, observe(api, "new").await, "{creation}");
    api.send("DELETE /deployments/new", Value::Null).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_updated_deployment_has_the_derived_values_of_a_new_one() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    upload_versions(&api).await;
    api.send("PUT /deployments/shop", json!({"blueprint_id": "v1"})).await;
    api.run("shop", "install", json!({})).await;
    let own_url = json!({"concat": ["ftp://", {"get_input": "host"}]});
    let mut given = Map::new();
    for (blueprint, inputs, reset) in [
        ("v1", json!({"host": "test"}), &[][..]),
        (
            "v1",
            json!({"environment": "west", "database": {"name": "orders"}}),
            &[],
        ),
        ("v2", json!({}), &[]),
        ("v2", json!({"port": "8080", "url": own_url, "source": "v1"}), &[]),
        ("v1", json!({"host": "stage", "source": null}), &[]),
        ("v2", json!({"health": "none"}), &["host", "port", "url", "database"]),
    ] {
        given.retain(|name, _| !reset.contains(&name.as_str()));
        given.extend(inputs.as_object().unwrap().clone());
        let request = json!({"blueprint_id": blueprint, "inputs": inputs, "reset_inputs": reset});
        update(&api, "shop", request).await;
        assert_equals_new(&api, "shop", json!({"blueprint_id": blueprint, "inputs": given})).await;
    }
    let last = observe(&api, "shop").await;
    assert_eq!(last["name"], "Store prod");
    assert_eq!(last["outputs"]["url"], "https://prod:8080");
    assert_eq!(last["outputs"]["region"], "west");
    api.send("DELETE /deployments/east", Value::Null).await;

    let unchanged = request_update(&api, "shop", json!({"preview": true})).await;
    assert_eq!(unchanged["steps"], json!([]));
    assert_eq!(unchanged["old_given_inputs"], json!(given));
    assert_eq!(unchanged["new_display_name"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn given_values_stay_even_if_they_equal_the_derived_ones() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    upload_versions(&api).await;
    let mut creation = json!({
        "blueprint_id": "v1",
        "display_name": "Shop prod",
        "inputs": {"port": 80},
        "labels": [{"tier": "front"}],
    });
    api.send("PUT /deployments/shop", creation.clone()).await;
    update(&api, "shop", json!({"blueprint_id": "v2"})).await;
    creation["blueprint_id"] = json!("v2");
    assert_equals_new(&api, "shop", creation).await;

    // The console's form sends the name and all labels, also those that the user has not changed.
    let created = api.send("PUT /deployments/edited", json!({"blueprint_id": "v1"})).await;
    let pair = |label: &Value| json!({"key": label["key"], "value": label["value"]});
    let mut requested = Vec::from_iter(created["labels"].as_array().unwrap().iter().map(pair));
    requested.push(json!({"tier": "back"}));
    let edit = json!({"display_name": "Shop prod", "labels": requested});
    api.send("PATCH /deployments/edited", edit).await;
    let renaming = request_update(&api, "edited", json!({"blueprint_id": "v2"})).await;
    assert_eq!(renaming["new_display_name"], "Store prod");
    api.succeed(&renaming["execution_id"]).await;
    api.send("PATCH /deployments/edited", json!({"display_name": "Mine"}))
        .await;
    update(&api, "edited", json!({"blueprint_id": "v1"})).await;
    let expected = json!({"blueprint_id": "v1", "display_name": "Mine", "labels": [{"tier": "back"}]});
    assert_equals_new(&api, "edited", expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_resource_that_an_unchanged_input_names_blocks_no_update() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    upload_versions(&api).await;
    let creation = json!({"blueprint_id": "v1", "inputs": {"source": "v2"}});
    api.send("PUT /deployments/shop", creation).await;
    api.send("DELETE /blueprints/v2", Value::Null).await;
    update(&api, "shop", json!({"inputs": {"host": "test"}})).await;
    let initiate = "POST /deployment-updates/shop/update/initiate";
    api.assert_rejected(initiate, json!({"inputs": {"source": "v3"}}), &["400", "source"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_a_group_keeps_the_default_inputs_and_a_generated_name() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let named = |name: &str| second_version().replace("{get_input: title}", name);
    upload_versions(&api).await;
    api.upload("plain", &named("Plain"), &[]).await;
    api.upload("numbered", &named("'shop-{count}'"), &[]).await;
    for id in ["plain", "numbered"] {
        let group = json!({"blueprint_id": id, "default_inputs": {"port": 8080}, "new_deployments": [{"id": id}]});
        api.send(&format!("PUT /deployment-groups/{id}"), group).await;
    }
    let generated = deployment(&api, "numbered").await["display_name"].take();
    assert_ne!(generated, "shop-{count}");
    update(&api, "plain", json!({"blueprint_id": "numbered"})).await;
    assert_eq!(deployment(&api, "plain").await["display_name"], "Plain");
    update(&api, "plain", json!({"blueprint_id": "plain"})).await;

    let mut expected = json!({"blueprint_id": "v1", "inputs": {"port": 8080}});
    update(&api, "plain", json!({"blueprint_id": "v1"})).await;
    assert_equals_new(&api, "plain", expected.clone()).await;
    update(&api, "numbered", json!({"blueprint_id": "v1"})).await;
    expected["display_name"] = generated;
    assert_equals_new(&api, "numbered", expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_undoes_only_the_changes_of_its_update() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    upload_versions(&api).await;
    let gate = test.dir().join("gate");
    let failing = second_version() + &FAILING_NODE.replace("GATE", gate.to_str().unwrap());
    api.upload("failing", &failing, &[]).await;
    api.send("PUT /deployments/shop", json!({"blueprint_id": "v1"})).await;
    api.run("shop", "install", json!({})).await;

    let request = json!({"blueprint_id": "failing", "inputs": {"host": "test", "environment": "west"}});
    let started = request_update(&api, "shop", request.clone()).await;
    let has_started = || async {
        let stored = deployment(&api, "shop").await;
        (stored["display_name"] == "Store test").then_some(stored)
    };
    let stored = wait_for("the update's start", std::time::Duration::from_secs(90), has_started).await;
    let pair = |label: &Value| json!({"key": label["key"], "value": label["value"]});
    let mut requested = Vec::from_iter(stored["labels"].as_array().unwrap().iter().map(pair));
    requested.push(json!({"team": "search"}));
    api.send(
        "PATCH /deployments/shop",
        json!({"labels": requested, "display_name": "Mine"}),
    )
    .await;
    // The update has added `tier=back` too.
    let group = json!({"deployment_ids": ["shop"], "labels": [{"cost": "shared"}, {"tier": "back"}]});
    api.send("PUT /deployment-groups/billed", group).await;
    std::fs::write(&gate, "").unwrap();
    assert_eq!(api.finish(&started["execution_id"]).await["status"], "failed");
    let added = json!([{"team": "search"}, {"cost": "shared"}, {"tier": "back"}]);
    let expected = json!({"blueprint_id": "v1", "display_name": "Mine", "labels": added});
    assert_equals_new(&api, "shop", expected).await;

    api.send("PUT /deployments/other", json!({"blueprint_id": "v1"})).await;
    api.run("other", "install", json!({})).await;
    let started = request_update(&api, "other", request).await;
    assert_eq!(api.finish(&started["execution_id"]).await["status"], "failed");
    assert_equals_new(&api, "other", json!({"blueprint_id": "v1"})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_child_of_a_component_derives_its_values_also_after_a_rollback() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let child = "
inputs: {host: {}, port: {default: 80}, url: {default: {concat: [{get_input: host}, ':', {get_input: port}]}}}
outputs: {url: {value: {get_input: url}}}
node_templates: {web: {type: cloudify.nodes.Root}}
";
    api.upload("child", child, &[]).await;
    let parent = |inputs: &str| {
        let app = component(
            "app",
            "id: child, external_resource: true",
            &format!("id: child, inputs: {inputs}"),
        );
        format!("inputs: {{host: {{default: prod}}}}\nnode_templates:\n{app}")
    };
    api.deploy("shop", &parent("{host: {get_input: host}}"), &[]).await;
    api.run("shop", "install", json!({})).await;
    let failing = parent("{host: other, port: 81}") + &FAILING_NODE.replace("GATE", "/");
    api.upload("failing", &failing, &[]).await;

    fail_update(&api, json!({"blueprint_id": "failing"})).await;
    assert_eq!(url(&api, "child").await, "prod:80");
    let restored = deployment(&api, "child").await;
    assert_eq!(restored["given_inputs"], json!({"host": "prod"}));
    update(&api, "shop", json!({"inputs": {"host": "test"}})).await;
    assert_eq!(url(&api, "child").await, "test:80");
}

#[tokio::test(flavor = "multi_thread")]
async fn given_inputs_are_inferred_without_a_record_and_from_an_outdated_one() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    upload_versions(&api).await;
    let inputs = json!({"host": "test", "health": "none", "database": {"name": "orders"}});
    let mut creation = json!({"blueprint_id": "v1", "inputs": inputs});
    api.send("PUT /deployments/shop", creation.clone()).await;
    sql(&test, "DELETE FROM given_values").await;
    assert_equals_new(&api, "shop", creation.clone()).await;
    let request = json!({"blueprint_id": "v2", "inputs": {"host": "stage"}});
    let started = request_update(&api, "shop", request).await;
    api.succeed(&started["execution_id"]).await;
    creation["blueprint_id"] = json!("v2");
    creation["inputs"]["host"] = json!("stage");
    assert_equals_new(&api, "shop", creation).await;

    sql(&test, "UPDATE deployment_updates SET old_given_inputs = NULL").await;
    let path = format!("/deployment-updates/{}", started["id"].as_str().unwrap());
    assert_eq!(api.get(&path).await["old_given_inputs"], inputs);

    // An update on version 0.6 sets an input, but changes neither the derived inputs nor `given_values`.
    let set_port = r#"UPDATE deployments SET inputs = inputs || '{"port": 81}' WHERE id = 'shop'"#;
    sql(&test, set_port).await;
    let before = deployment(&api, "shop").await;
    assert_eq!(before["given_inputs"]["port"], 81);
    update(&api, "shop", json!({})).await;
    assert_eq!(deployment(&api, "shop").await["inputs"], before["inputs"]);
    assert_eq!(url(&api, "shop").await, "https://stage:8080");
    update(&api, "shop", json!({"reset_inputs": ["url"]})).await;
    assert_eq!(url(&api, "shop").await, "https://stage:81");
}
