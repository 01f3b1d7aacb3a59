//! Deployment updates through the unmodified `cfy`. An update is rolled back when it fails or is cancelled, and is
//! resumed when its manager dies.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, install, upload, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(90);

const BLUEPRINT_HEADER: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
inputs: {port: {default: 80}}
node_types:
  Thing:
    derived_from: cloudify.nodes.Root
    properties: {port: {default: 1}}
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: say.sh, executor: central_deployment_agent}
        delete: {implementation: say.sh, executor: central_deployment_agent}
  Other: {derived_from: cloudify.nodes.Root}
";

/// The templates before the update, which keeps `app`, removes `db` and adds `cache`.
const OLD: &str = "
node_templates:
  app:
    type: Thing
    properties: {port: {get_input: port}}
    relationships: [{type: cloudify.relationships.connected_to, target: db}]
  db: {type: Thing}
outputs: {made: {value: old}}
";
const NEW: &str = "
node_templates:
  app:
    type: Thing
    properties: {port: {get_input: port}}
    relationships: [{type: cloudify.relationships.connected_to, target: cache}]
  cache: {type: Thing}
outputs: {made: {value: new}}
";
/// An added node whose `create` operation waits for a file, and fails if that file contains `fail`.
const SLOW: &str = "
  slow:
    type: Thing
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: slow.sh, executor: central_deployment_agent, inputs: {folder: FOLDER}, max_retries: 0}
";

const LOG_SCRIPT: &str = "#!/bin/bash\nctx logger info \"$(ctx operation name) of $(ctx instance id)\"\n";
const WAIT_SCRIPT: &str = "#!/bin/bash
echo x >> \"$folder/begun\"
until [ -e \"$folder/go\" ]; do sleep 0.1; done
[ \"$(cat \"$folder/go\")\" != fail ]
";

async fn upload_blueprint(client: &RestClient, id: &str, templates: &str) {
    let files = BTreeMap::from([
        ("blueprint.yaml", format!("{BLUEPRINT_HEADER}{templates}")),
        ("say.sh", LOG_SCRIPT.to_owned()),
        ("slow.sh", WAIT_SCRIPT.to_owned()),
    ]);
    upload(client, id, &files).await.unwrap();
}

async fn get(client: &RestClient, path: &str) -> Value {
    let response = call(client, "GET", &format!("/api/v3.1/{path}"), Value::Null).await;
    response.unwrap_or_else(|error| panic!("{path}: {error}"))
}

async fn assert_ends_with(client: &RestClient, execution: &str, status: &str) -> String {
    let path = format!("/api/v3.1/executions/{execution}");
    let poll = || async {
        let current = call(client, "GET", &path, Value::Null).await.ok()?;
        (!current["ended_at"].is_null()).then_some(current)
    };
    let ended = wait_for("the execution to end", TIMEOUT, poll).await;
    assert_eq!(ended["status"], status, "{ended:#}");
    ended["error"].as_str().unwrap().to_owned()
}

/// Returns the deployment as the API reports it: its blueprint, its `port` input, and its instances with their
/// relationships.
async fn deployment_state(client: &RestClient) -> Value {
    let deployment = get(client, "deployments/dep").await;
    let instances = get(client, "node-instances?deployment_id=dep&_sort=node_id").await;
    let instance = |row: &Value| {
        let targets = row["relationships"].as_array().unwrap().iter();
        let targets: Vec<&Value> = targets.map(|related| &related["target_name"]).collect();
        json!([row["node_id"], row["state"], targets])
    };
    let instances: Vec<Value> = instances["items"].as_array().unwrap().iter().map(instance).collect();
    json!([deployment["blueprint_id"], deployment["inputs"]["port"], instances])
}

/// Counts the operations that have started to wait in the directory.
fn count_waiting(dir: &Path) -> usize {
    std::fs::read_to_string(dir.join("begun"))
        .unwrap_or_default()
        .lines()
        .count()
}

async fn wait_for_slow_operation(dir: &Path, before: usize) {
    wait_for("the slow operation", TIMEOUT, || async {
        (count_waiting(dir) > before).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deployment_update_is_applied_or_rolled_back() {
    check_updates(TestCluster::shared().await).await;
}

/// If the cluster has several nodes, one of them is killed along the way.
pub(crate) async fn check_updates(test: TestCluster) {
    let client = test.client(1);
    let dir = test.dir().join("files");
    std::fs::create_dir(&dir).unwrap();
    let permissions = std::os::unix::fs::PermissionsExt::from_mode(0o777);
    std::fs::set_permissions(&dir, permissions).unwrap();
    let slow = SLOW.replace("FOLDER", dir.to_str().unwrap());
    upload_blueprint(&client, "old", OLD).await;
    upload_blueprint(&client, "new", NEW).await;
    upload_blueprint(&client, "slow", &NEW.replace("\noutputs", &format!("{slow}\noutputs"))).await;
    upload_blueprint(&client, "other", &OLD.replace("db: {type: Thing}", "db: {type: Other}")).await;
    let installed = install(&client, "old", "dep").await.unwrap();
    assert_ends_with(&client, &installed, "terminated").await;
    let cfy = Cfy::admin(&test, "user1", 1);

    // A preview or a rejected update changes nothing.
    let before = deployment_state(&client).await;
    assert_eq!(
        before,
        json!(["old", 80, [["app", "started", ["db"]], ["db", "started", []]]])
    );
    let update = ["deployments", "update", "dep", "-b"];
    let update_args =
        |more: &[&'static str]| -> Vec<&str> { update.iter().copied().chain(more.iter().copied()).collect() };
    cfy.assert_output(
        &update_args(&["new", "--preview"]),
        &[
            "nodes: cache",
            "nodes: db",
            "nodes: app: relationships: [0]",
            "outputs: made",
        ],
    );
    cfy.assert_fails(&update_args(&["other"]), "unsupported steps found: modify nodes:db");
    cfy.assert_fails(
        &update_args(&["new", "--workflow-id", "mine"]),
        "does not support workflow_id here",
    );
    cfy.assert_fails(
        &update_args(&["new", "-r", "nobody"]),
        "dep has no node instance or node nobody",
    );
    cfy.assert_fails(&update_args(&["new", "-i", "colour=red"]), "colour");
    let reset = json!({"blueprint_id": "new", "reset_inputs": ["port", "colour"]});
    let expected = ["400", "reset_inputs: there is no input colour"];
    test.api(1)
        .assert_rejected("PUT /deployment-updates/dep/update/initiate", reset, &expected)
        .await;
    assert_eq!(deployment_state(&client).await, before);

    cfy.assert_output(&update_args(&["new"]), &["Successfully updated deployment dep"]);
    let new = json!(["new", 80, [["app", "started", ["cache"]], ["cache", "started", []]]]);
    assert_eq!(deployment_state(&client).await, new);
    assert_eq!(get(&client, "deployments/dep/outputs").await["outputs"]["made"], "new");
    cfy.assert_output(
        &["deployments", "update", "dep", "-i", "port=81", "-r", "app"],
        &["Deleting node instance", "Successfully updated"],
    );
    let updates = get(&client, "deployment-updates?deployment_id=dep&_sort=-created_at").await;
    let states: Vec<&Value> = updates["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|update| &update["state"])
        .collect();
    assert_eq!(states, ["successful", "successful", "preview"]);
    let last = &updates["items"][0];
    assert_eq!(
        (&last["old_inputs"]["port"], &last["new_inputs"]["port"]),
        (&json!(80), &json!("81"))
    );
    let id = last["id"].as_str().unwrap();
    cfy.assert_output(
        &["deployments", "get-update", id],
        &["successful", "nodes: app: properties: port", "modify"],
    );
    cfy.assert_output(&["deployments", "history", "-d", "dep"], &[id, "Showing 3 of 3"]);

    // A failed update is rolled back and can be retried.
    let new = json!(["new", "81", [["app", "started", ["cache"]], ["cache", "started", []]]]);
    assert_eq!(deployment_state(&client).await, new);
    std::fs::write(dir.join("go"), "fail").unwrap();
    cfy.assert_fails(&update_args(&["slow"]), "The update was rolled back");
    assert_eq!(deployment_state(&client).await, new);
    let failed = get(&client, "deployment-updates?state=failed").await["items"][0].clone();
    std::fs::write(dir.join("go"), "").unwrap();
    let execution = failed["execution_id"].as_str().unwrap();
    cfy.assert_output(&["executions", "resume", execution], &["A resume request"]);
    assert_ends_with(&client, execution, "terminated").await;
    let slow = json!([
        "slow",
        "81",
        [
            ["app", "started", ["cache"]],
            ["cache", "started", []],
            ["slow", "started", []]
        ]
    ]);
    assert_eq!(deployment_state(&client).await, slow);
    cfy.assert_output(&update_args(&["new"]), &["Successfully updated"]);

    // Cancelling an update restores the previous deployment.
    let start = async || {
        std::fs::remove_file(dir.join("go")).unwrap();
        let before = count_waiting(&dir);
        let path = "/api/v3.1/deployment-updates/dep/update/initiate";
        let initiated = call(&client, "POST", path, json!({"blueprint_id": "slow"}))
            .await
            .unwrap();
        wait_for_slow_operation(&dir, before).await;
        initiated["execution_id"].as_str().unwrap().to_owned()
    };
    let execution = start().await;
    cfy.assert_fails(&update_args(&["old"]), "currently running for this deployment");
    cfy.assert_output(&["executions", "cancel", &execution], &["A cancel request"]);
    let error = assert_ends_with(&client, &execution, "cancelled").await;
    assert!(error.contains("rolled back"), "{error}");
    assert_eq!(deployment_state(&client).await, new);
    std::fs::write(dir.join("go"), "").unwrap();

    if test.cluster.size() == 1 {
        return;
    }
    // Another manager resumes the update when the owner dies.
    let execution = start().await;
    let events = get(
        &client,
        &format!("events?execution_id={execution}&event_type=workflow_started"),
    )
    .await;
    let owner = events["items"][0]["manager_name"].as_str().unwrap().to_owned();
    let owner: u8 = owner.strip_prefix("node").unwrap().parse().unwrap();
    test.cluster.kill(owner);
    std::fs::write(dir.join("go"), "").unwrap();
    let client = test.client(if owner == 1 { 2 } else { 1 });
    assert_ends_with(&client, &execution, "terminated").await;
    assert_eq!(deployment_state(&client).await, slow);
    test.assert_status_matches_loss_of(owner).await;
}
