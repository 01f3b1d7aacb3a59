//! Deployments are updated through the unmodified command line: forwards, and back when something fails, a user cancels it, or its manager dies.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, install, upload, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

const LONG: Duration = Duration::from_secs(90);

const HEAD: &str = "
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

/// `app` stays; `db` goes and `cache` comes.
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
/// What comes waits for a file before it is there, or fails where the file says so.
const SLOW: &str = "
  slow:
    type: Thing
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: slow.sh, executor: central_deployment_agent, inputs: {folder: FOLDER}, max_retries: 0}
";

const SAY: &str = "#!/bin/bash\nctx logger info \"$(ctx operation name) of $(ctx instance id)\"\n";
const WAIT: &str = "#!/bin/bash
echo x >> \"$folder/begun\"
until [ -e \"$folder/go\" ]; do sleep 0.1; done
[ \"$(cat \"$folder/go\")\" != fail ]
";

async fn blueprint(client: &RestClient, id: &str, templates: &str) {
    let files = BTreeMap::from([
        ("blueprint.yaml", format!("{HEAD}{templates}")),
        ("say.sh", SAY.to_owned()),
        ("slow.sh", WAIT.to_owned()),
    ]);
    upload(client, id, &files).await.unwrap();
}

async fn get(client: &RestClient, path: &str) -> Value {
    let answer = call(client, "GET", &format!("/api/v3.1/{path}"), Value::Null).await;
    answer.unwrap_or_else(|error| panic!("{path}: {error}"))
}

async fn ends(client: &RestClient, execution: &str, status: &str) -> String {
    let path = format!("/api/v3.1/executions/{execution}");
    let look = || async {
        let now = call(client, "GET", &path, Value::Null).await.ok()?;
        (!now["ended_at"].is_null()).then_some(now)
    };
    let ended = wait_for("the end of an execution", LONG, look).await;
    assert_eq!(ended["status"], status, "{ended:#}");
    ended["error"].as_str().unwrap().to_owned()
}

/// What the API shows of the deployment: its blueprint, and its instances with the relationships of each.
async fn shown(client: &RestClient) -> Value {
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

/// How many operations have begun to wait in the folder.
fn waiting(folder: &Path) -> usize {
    std::fs::read_to_string(folder.join("begun"))
        .unwrap_or_default()
        .lines()
        .count()
}

async fn begins_to_wait(folder: &Path, before: usize) {
    wait_for("the slow operation", LONG, || async {
        (waiting(folder) > before).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deployments_are_updated_or_stay_as_they_are() {
    let test = TestCluster::minimal(3).await;
    let (client, folder) = (test.client(1), test.dir().join("files"));
    std::fs::create_dir(&folder).unwrap();
    let open = std::os::unix::fs::PermissionsExt::from_mode(0o777);
    std::fs::set_permissions(&folder, open).unwrap();
    let slow = SLOW.replace("FOLDER", folder.to_str().unwrap());
    blueprint(&client, "old", OLD).await;
    blueprint(&client, "new", NEW).await;
    blueprint(&client, "slow", &NEW.replace("\noutputs", &format!("{slow}\noutputs"))).await;
    blueprint(&client, "other", &OLD.replace("db: {type: Thing}", "db: {type: Other}")).await;
    let installed = install(&client, "old", "dep").await.unwrap();
    ends(&client, &installed, "terminated").await;
    let cfy = Cfy::admin(&test, "user1", 1);

    // What is only looked at, or refused, changes nothing.
    let before = shown(&client).await;
    assert_eq!(
        before,
        json!(["old", 80, [["app", "started", ["db"]], ["db", "started", []]]])
    );
    let update = ["deployments", "update", "dep", "-b"];
    let with = |more: &[&'static str]| -> Vec<&str> { update.iter().copied().chain(more.iter().copied()).collect() };
    cfy.shows(
        &with(&["new", "--preview"]),
        &[
            "nodes: cache",
            "nodes: db",
            "nodes: app: relationships: [0]",
            "outputs: made",
        ],
    );
    cfy.refuses(&with(&["other"]), "unsupported steps found: modify nodes:db");
    cfy.refuses(
        &with(&["new", "--workflow-id", "mine"]),
        "does not support workflow_id here",
    );
    cfy.refuses(&with(&["new", "-r", "nobody"]), "dep has no node instance nobody");
    cfy.refuses(&with(&["new", "-i", "colour=red"]), "colour");
    assert_eq!(shown(&client).await, before);

    cfy.shows(&with(&["new"]), &["Successfully updated deployment dep"]);
    let new = json!(["new", 80, [["app", "started", ["cache"]], ["cache", "started", []]]]);
    assert_eq!(shown(&client).await, new);
    assert_eq!(get(&client, "deployments/dep/outputs").await["outputs"]["made"], "new");
    cfy.shows(
        &["deployments", "update", "dep", "-i", "port=81"],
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
    cfy.shows(
        &["deployments", "get-update", id],
        &["successful", "nodes: app: properties: port", "modify"],
    );
    cfy.shows(&["deployments", "history", "-d", "dep"], &[id, "Showing 3 of 3"]);

    // What fails is taken back, and can be tried again.
    let new = json!(["new", "81", [["app", "started", ["cache"]], ["cache", "started", []]]]);
    assert_eq!(shown(&client).await, new);
    std::fs::write(folder.join("go"), "fail").unwrap();
    cfy.refuses(&with(&["slow"]), "The update was rolled back");
    assert_eq!(shown(&client).await, new);
    let failed = get(&client, "deployment-updates?state=failed").await["items"][0].clone();
    std::fs::write(folder.join("go"), "").unwrap();
    let execution = failed["execution_id"].as_str().unwrap();
    cfy.shows(&["executions", "resume", execution], &["A resume request"]);
    ends(&client, execution, "terminated").await;
    let slow = json!([
        "slow",
        "81",
        [
            ["app", "started", ["cache"]],
            ["cache", "started", []],
            ["slow", "started", []]
        ]
    ]);
    assert_eq!(shown(&client).await, slow);
    cfy.shows(&with(&["new"]), &["Successfully updated"]);

    // Whoever cancels it gets the deployment that he had.
    let start = async || {
        std::fs::remove_file(folder.join("go")).unwrap();
        let before = waiting(&folder);
        let path = "/api/v3.1/deployment-updates/dep/update/initiate";
        let begun = call(&client, "POST", path, json!({"blueprint_id": "slow"}))
            .await
            .unwrap();
        begins_to_wait(&folder, before).await;
        begun["execution_id"].as_str().unwrap().to_owned()
    };
    let execution = start().await;
    cfy.refuses(&with(&["old"]), "currently running for this deployment");
    cfy.shows(&["executions", "cancel", &execution], &["A cancel request"]);
    let said = ends(&client, &execution, "cancelled").await;
    assert!(said.contains("rolled back"), "{said}");
    assert_eq!(shown(&client).await, new);
    std::fs::write(folder.join("go"), "").unwrap();

    // Another manager goes on when the owner dies.
    let execution = start().await;
    let events = get(
        &client,
        &format!("events?execution_id={execution}&event_type=workflow_started"),
    )
    .await;
    let owner = events["items"][0]["manager_name"].as_str().unwrap().to_owned();
    let owner: u8 = owner.strip_prefix("node").unwrap().parse().unwrap();
    test.cluster.kill(owner);
    std::fs::write(folder.join("go"), "").unwrap();
    let client = test.client(if owner == 1 { 2 } else { 1 });
    ends(&client, &execution, "terminated").await;
    assert_eq!(shown(&client).await, slow);
}
