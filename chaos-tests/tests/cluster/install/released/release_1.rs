//! Data stored by release 1 (commit 3c1813c).

use conclave_chaos_tests::{TestCluster, call, database_only, install, package_dir};
use conclave_localcluster::RestClient;
use serde_json::{Map, Value, json};

use super::{assert_succeeds, assert_token_is_valid, get};

/// Returns the given fields of every item in a list, sorted by the first field.
async fn list(client: &RestClient, path: &str, fields: &[&str]) -> Value {
    let page = get(client, &format!("{path}?_size=5000")).await;
    let row = |item: &Value| -> Vec<Value> { fields.iter().map(|field| item[field].clone()).collect() };
    let mut rows: Vec<Vec<Value>> = page["items"].as_array().unwrap().iter().map(row).collect();
    rows.sort_by_key(|row| row[0].to_string());
    json!(rows)
}

/// Checks a tenant's data in the database.
async fn compare_tenant(client: &RestClient, expected: &Value) {
    let blueprints = list(client, "blueprints", &["id"]).await;
    let ids: Vec<&Value> = blueprints.as_array().unwrap().iter().map(|row| &row[0]).collect();
    assert_eq!(json!(ids), expected["blueprints"]);
    let mut outputs = serde_json::Map::new();
    for row in list(client, "deployments", &["id"]).await.as_array().unwrap() {
        let id = row[0].as_str().unwrap();
        let response = get(client, &format!("deployments/{id}/outputs")).await;
        outputs.insert(id.to_owned(), response["outputs"].clone());
    }
    assert_eq!(Value::Object(outputs), expected["deployments"]);
    let instances = list(client, "node-instances", &["id", "state", "runtime_properties"]).await;
    assert_eq!(instances, expected["instances"]);
    let executions = list(client, "executions", &["id", "workflow_id", "status"]).await;
    assert_eq!(executions, expected["executions"]);
    let events = get(client, "events?type=cloudify_event&type=cloudify_log&_size=5000").await;
    assert_eq!(events["items"].as_array().unwrap().len(), expected["events"]);
}

/// Checks the data in the Raft state: the keys, and a lock with its session.
async fn compare_keys(test: &TestCluster, facts: &Value) {
    assert_eq!(test.consul_token(), facts["consul_token"]);
    let consul = test.consul(2);
    let keys = consul.json("/v1/kv/app/?recurse").await.unwrap();
    let keys: Vec<Value> = keys
        .as_array()
        .unwrap()
        .iter()
        .map(|key| json!([key["Key"], key["Flags"]]))
        .collect();
    let expected: Vec<Value> = (0..200)
        .map(|number| json!([format!("app/key{number:03}"), number]))
        .collect();
    assert_eq!(keys, expected);
    assert_eq!(consul.entry("lock/leader").await.unwrap()["Session"], facts["session"]);
}

/// Checks the resource files on each node.
fn compare_files(test: &TestCluster, facts: &Value) {
    for number in 1..=3 {
        let tree = test.cluster.node(number).data_dir.join("resources");
        let deep = tree.join("tenant-resources/default_tenant/deep/er/x.bin");
        let output = std::process::Command::new("sha256sum").arg(&deep).output().unwrap();
        let sum = String::from_utf8(output.stdout).unwrap();
        assert_eq!(sum.split(' ').next().unwrap(), facts["x_sha256"], "{}", deep.display());
        let note = std::fs::read_to_string(tree.join("global-resources/notes/Ünïcode name.txt"));
        assert_eq!(note.unwrap(), "version 2\n");
    }
}

/// In release 1 a superuser owned all tables. Checks that the unprivileged `conclave_manager` role now owns them.
async fn check_database_ownership(test: &TestCluster) {
    let others =
        "SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'v', 'S')
        AND pg_get_userbyid(relowner) <> 'conclave_manager'";
    let database = test.database(2);
    assert_eq!(database.run(others).await.unwrap(), Vec::<String>::new());
    let is_super = "SELECT rolsuper FROM pg_roles WHERE rolname = 'conclave_manager'";
    assert_eq!(database.run(is_super).await.unwrap(), ["f"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_data_is_complete_and_usable() {
    check(database_only()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test of release 4 starts complete nodes"]
async fn complete_nodes_start_on_the_stored_data() {
    check(Map::new()).await;
}

async fn check(config: Map<String, Value>) {
    if !super::can_open_releases() {
        return;
    }
    let release = package_dir().join("released/1");
    let facts: Value = serde_json::from_slice(&std::fs::read(release.join("facts.json")).unwrap()).unwrap();
    let test = TestCluster::from_archive(&release.join("cluster.tar.xz"), config).await;
    assert_token_is_valid(&test, facts["api_token"].as_str().unwrap()).await;
    compare_keys(&test, &facts).await;
    compare_files(&test, &facts);
    check_database_ownership(&test).await;
    for (tenant, expected) in facts["record"].as_object().unwrap() {
        let client = test.client(3).in_tenant(tenant);
        compare_tenant(&client, expected).await;
        // A deployment that release 1 installed can be uninstalled, and its blueprint can be installed again.
        let uninstall = json!({"deployment_id": "d1", "workflow_id": "uninstall"});
        let started = call(&client, "POST", "/api/v3.1/executions", uninstall).await.unwrap();
        assert_succeeds(&client, started["id"].as_str().unwrap()).await;
        let installed = install(&client, "marked", "anew").await.unwrap();
        assert_succeeds(&client, &installed).await;
    }
}
