//! Blank inputs block no change of a deployment, and its labels and schedules follow the blueprint.

use conclave_chaos_tests::{Api, Cfy, TestCluster};
use serde_json::{Value, json};

const OPTIONAL_INPUTS: &str = "
inputs:
  port: {type: integer, required: false, constraints: [{in_range: [1, 100]}]}
  zones: {type: list, item_type: string, required: false}
  peer: {type: deployment_id, required: false}
  source: {type: blueprint_id, required: false}
  team: {type: string, required: false}
labels: {team: {values: [{get_input: team}]}}
node_templates: {app: {type: cloudify.nodes.Root}}
";

const LABELLED: &str = "
inputs: {env: {default: test}}
labels:
  env: {values: [{get_input: env}]}
  name: {values: [{concat: [{get_sys: [deployment, id]}, '-', {get_input: env}]}]}
  tier: {values: [front]}
  region: {values: [east]}
deployment_settings:
  default_schedules:
    nightly: {workflow: heal, since: +1d, recurrence: 1d, workflow_parameters: {diagnose_value: {get_input: env}}}
node_templates: {app: {type: cloudify.nodes.Root}}
";

const FAILING_NODE: &str = r##"
  broken:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: "#!/bin/sh\nexit 1", executor: central_deployment_agent, max_retries: 0}
"##;

const DATABASE: &str = r##"
node_types:
  Database:
    derived_from: cloudify.nodes.Root
    properties: {size: {}}
    interfaces:
      cloudify.interfaces.lifecycle:
        delete: {implementation: "#!/bin/sh\ntrue", executor: central_deployment_agent}
node_templates: {db: {type: Database, properties: {size: SIZE}}}
"##;

const UPDATE: &str = "POST /deployment-updates/shop/update/initiate";

async fn update(api: &Api, body: Value) {
    let started = api.send(UPDATE, body).await;
    api.succeed(&started["execution_id"]).await;
}

fn pairs(labels: &Value) -> String {
    let pair = |label: &Value| format!("{}={}", label["key"], label["value"]).replace('"', "");
    let mut pairs = Vec::from_iter(labels.as_array().unwrap().iter().map(pair));
    pairs.sort();
    pairs.join(" ")
}

async fn labels(api: &Api) -> String {
    pairs(&api.get("/deployments/shop").await["labels"])
}

/// Returns the parameter that each schedule has from an input.
async fn schedules(api: &Api) -> Vec<Value> {
    let schedules = api.list("/execution-schedules?deployment_id=shop").await;
    let value = |schedule: &Value| schedule["parameters"]["diagnose_value"].clone();
    schedules.iter().map(value).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn optional_inputs_can_be_blank_and_can_be_cleared() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("shop", OPTIONAL_INPUTS, &[]).await;
    api.run("shop", "install", json!({})).await;
    api.run("shop", "scale", json!({"scalable_entity_name": "app"})).await;
    update(&api, json!({"inputs": {"port": 80, "team": "search"}})).await;
    assert_eq!(labels(&api).await, "team=search");

    let clear = ["deployments", "update", "shop", "-i", r#"{"port": null, "team": null}"#];
    Cfy::admin(&test, "user", 1).assert_output(&clear, &["Successfully updated"]);
    let blank = json!({"port": null, "zones": null, "peer": null, "source": null, "team": null});
    assert_eq!(api.get("/deployments/shop").await["inputs"], blank);
    assert_eq!(labels(&api).await, "");

    let with_default = OPTIONAL_INPUTS.replace("integer, required: false", "integer, default: 8");
    api.upload("next", &with_default, &[]).await;
    update(&api, json!({"blueprint_id": "next"})).await;
    assert_eq!(api.get("/deployments/shop").await["inputs"]["port"], 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn labels_and_schedules_follow_the_blueprint_and_its_inputs() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.upload("first", LABELLED, &[]).await;
    let creation = json!({"blueprint_id": "first", "labels": [{"env": "own"}]});
    api.send("PUT /deployments/shop", creation).await;
    let group = json!({"deployment_ids": ["shop"], "labels": [{"region": "east"}]});
    api.send("PUT /deployment-groups/east", group).await;
    api.run("shop", "install", json!({})).await;
    let original = "env=own env=test name=shop-test region=east tier=front";
    assert_eq!(labels(&api).await, original);

    let preview = api
        .send(UPDATE, json!({"inputs": {"env": "prod"}, "preview": true}))
        .await;
    assert_eq!(pairs(&preview["labels_to_create"]), "env=prod name=shop-prod");
    assert_eq!(pairs(&preview["labels_to_delete"]), "env=test name=shop-test");
    assert_eq!(preview["schedules_to_delete"], json!(["nightly"]));
    assert_eq!(preview["schedules_to_create"][0]["id"], "nightly");

    let failing = LABELLED.replace(" {app: {type: cloudify.nodes.Root}}", FAILING_NODE);
    api.upload("failing", &failing, &[]).await;
    let started = api
        .send(UPDATE, json!({"blueprint_id": "failing", "inputs": {"env": "prod"}}))
        .await;
    assert_eq!(api.finish(&started["execution_id"]).await["status"], "failed");
    assert_eq!(labels(&api).await, original);
    assert_eq!(schedules(&api).await, ["test"]);

    update(&api, json!({"inputs": {"env": "prod"}})).await;
    assert_eq!(
        labels(&api).await,
        "env=own env=prod name=shop-prod region=east tier=front"
    );
    assert_eq!(schedules(&api).await, ["prod"]);

    api.upload("plain", "node_templates: {app: {type: cloudify.nodes.Root}}", &[])
        .await;
    update(&api, json!({"blueprint_id": "plain"})).await;
    assert_eq!(
        labels(&api).await,
        "env=own region=east",
        "the user's and the group's labels stay"
    );
    assert!(schedules(&api).await.is_empty());

    update(&api, json!({"blueprint_id": "first"})).await;
    assert_eq!(labels(&api).await, original);
    assert_eq!(schedules(&api).await, ["test"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_declared_label_allows_only_the_reinstalls_of_later_updates() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    api.deploy("shop", &DATABASE.replace("SIZE", "1"), &[]).await;
    api.run("shop", "install", json!({})).await;
    let disposable = format!("{DATABASE}labels: {{csys-allow-reinstall: {{values: [db]}}}}");
    api.upload("small", &disposable.replace("SIZE", "1"), &[]).await;
    api.upload("large", &disposable.replace("SIZE", "2"), &[]).await;
    api.assert_rejected(UPDATE, json!({"blueprint_id": "large"}), &["400", "db_"])
        .await;
    update(&api, json!({"blueprint_id": "small"})).await;
    update(&api, json!({"blueprint_id": "large"})).await;
    update(&api, json!({"blueprint_id": "shop"})).await;
    assert_eq!(labels(&api).await, "");
}
