//! Manager snapshots through the unmodified `cfy`. A snapshot is created on one node and restored on others, also while
//! the restoring node is killed, and on another cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use conclave_chaos_tests::resources::resources_dir;
use conclave_chaos_tests::{Api, Cfy, Scripted, TestCluster, call, install, upload, wait_for};
use conclave_localcluster::{Admin, RestClient};
use conclave_testkit::{Capability, require};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(90);
const TENANTS: [&str; 2] = ["default_tenant", "garden"];

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates:
  bed:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: dig.sh, executor: central_deployment_agent, max_retries: 0}
        delete: {implementation: dig.sh, executor: central_deployment_agent, max_retries: 0}
";
const SCRIPT: &str = "#!/bin/bash -e\nctx instance runtime-properties depth 2\nctx logger info dug\n";

async fn wait_for_success(client: &RestClient, execution: &str) {
    let path = format!("/api/v3.1/executions/{execution}");
    let ended = wait_for("the execution to end", TIMEOUT, || async {
        let current = call(client, "GET", &path, Value::Null).await.ok()?;
        ["terminated", "failed", "cancelled"]
            .contains(&current["status"].as_str()?)
            .then_some(current)
    });
    let ended = ended.await;
    assert_eq!(ended["status"], "terminated", "{ended:#}");
}

/// Returns the lists that users can see, keyed by tenant and path.
async fn listings(client: &RestClient) -> BTreeMap<String, Value> {
    let mut lists = BTreeMap::new();
    let global_paths = ["tenants?_get_data=true", "users?_get_data=true"];
    for path in global_paths {
        let list = call(client, "GET", &format!("/api/v3.1/{path}"), Value::Null).await;
        lists.insert(path.to_owned(), list.unwrap()["items"].take());
    }
    let tenant_paths = [
        "blueprints",
        "deployments",
        "nodes",
        "node-instances",
        "executions",
        "events",
        "secrets",
        "plugins",
        "sites",
    ];
    for tenant in TENANTS {
        let client = client.clone().in_tenant(tenant);
        for path in tenant_paths {
            let list = call(&client, "GET", &format!("/api/v3.1/{path}"), Value::Null).await;
            let mut items = list.unwrap_or_else(|error| panic!("{path}: {error}"))["items"].take();
            let item_array = items.as_array_mut().unwrap();
            // The restore's own execution is not part of the snapshot.
            item_array.retain(|item| item["workflow_id"] != "restore_snapshot");
            for item in item_array {
                // Each manager reinstalls a plugin on demand.
                item.as_object_mut().unwrap().remove("installation_state");
            }
            lists.insert(format!("{tenant}: {path}"), items);
        }
    }
    for user in lists.get_mut(global_paths[1]).and_then(Value::as_array_mut).unwrap() {
        // Listing users is itself a login, which changes this field.
        user.as_object_mut().unwrap().remove("last_login_at");
    }
    lists
}

fn assert_same(actual: &BTreeMap<String, Value>, expected: &BTreeMap<String, Value>) {
    for (name, list) in expected {
        assert_eq!(&actual[name], list, "{name}");
    }
}

async fn wait_for_restore(client: &RestClient) {
    wait_for("the restore to finish", TIMEOUT, || async {
        let status = call(client, "GET", "/api/v3.1/snapshot-status", Value::Null)
            .await
            .ok()?;
        (status["status"] == "not-running").then_some(())
    })
    .await;
}

/// Creates two tenants with an installed deployment each, a user with a role, a secret, a plugin and a site.
async fn populate(test: &TestCluster, cfy: &Cfy) {
    cfy.assert_output(&["tenants", "create", "garden"], &["created"]);
    cfy.assert_output(&["users", "create", "ada", "-p", "ada-password"], &["created"]);
    cfy.assert_output(
        &["tenants", "add-user", "ada", "-t", "garden", "-r", "viewer"],
        &["ada"],
    );
    cfy.assert_output(&["secrets", "create", "phrase", "-s", "open sesame"], &["created"]);
    cfy.assert_output(&["sites", "create", "park"], &["created"]);
    cfy.upload_plugin(&test.dir().join("plugin"));
    let files = BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned()), ("dig.sh", SCRIPT.to_owned())]);
    for tenant in TENANTS {
        let client = test.client(1).in_tenant(tenant);
        upload(&client, "bed", &files).await.unwrap();
        let execution = install(&client, "bed", "bed1").await.unwrap();
        wait_for_success(&client, &execution).await;
    }
    let schedule = json!({"workflow_id": "start", "since": "2100-01-01", "recurrence": "1 day"});
    test.api(1)
        .send("PUT /execution-schedules/daily?deployment_id=bed1", schedule)
        .await;
}

fn read_file(path: &Path) -> Vec<u8> {
    std::fs::read(path).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_restores_all_resources() {
    let test = TestCluster::minimal(3).await;
    let [one, two, three] = [1, 2, 3].map(|node| Cfy::admin(&test, &format!("user{node}"), node));
    populate(&test, &one).await;
    let expected = listings(&test.client(1)).await;

    one.assert_output(
        &["snapshots", "create", "first", "-w"],
        &["Successfully created snapshot first"],
    );
    two.assert_fails(&["snapshots", "create", "first"], "409");
    two.assert_output(
        &["snapshots", "list"],
        &["first", "created", "admin", "Showing 1 of 1 snapshots"],
    );
    three.assert_output(
        &["snapshots", "download", "first", "-o", "first.zip"],
        &["downloaded as"],
    );
    let archive = test.dir().join("user3/first.zip");
    let archive_path = archive.to_str().unwrap();
    two.assert_output(
        &["snapshots", "upload", archive_path, "-s", "second"],
        &["snapshot's id is second"],
    );
    two.assert_fails(&["snapshots", "upload", archive_path, "-s", "second"], "409");
    one.assert_output(
        &["snapshots", "download", "second", "-o", "second.zip"],
        &["downloaded as"],
    );
    assert!(
        read_file(&archive) == read_file(&test.dir().join("user1/second.zip")),
        "the downloaded archive differs from the uploaded one"
    );
    let no_snapshot = test.dir().join("note.txt");
    std::fs::write(&no_snapshot, "a note").unwrap();
    one.assert_fails(
        &["snapshots", "upload", no_snapshot.to_str().unwrap(), "-s", "note"],
        "the file is not a snapshot",
    );
    three.assert_output(&["snapshots", "delete", "first"], &["deleted successfully"]);
    two.assert_fails(&["snapshots", "download", "first"], "404");

    modify_resources(&test, &one).await;
    three.assert_fails(
        &["snapshots", "restore", "second"],
        "non-empty manager is not permitted",
    );
    three.assert_fails(
        &["snapshots", "restore", "second", "--force", "--restore-certificates"],
        "restore_certificates",
    );
    three.assert_output(
        &["snapshots", "restore", "second", "--force"],
        &["Started workflow execution"],
    );
    wait_for_restore(&test.client(1)).await;
    assert_same(&listings(&test.client(2)).await, &expected);
    check_restored_resources_work(&test.client(3), &two).await;
    assert_eq!(
        test.status(1).await.unwrap()["held"],
        false,
        "the snapshot is the cluster's own"
    );

    // The restoring node is killed, together with the database primary. Another node resumes the restore.
    let killed = test.leader(1).await.unwrap();
    let survivor = if killed == 3 { 1 } else { 3 };
    let users = [&one, &two, &three];
    users[usize::from(killed) - 1].assert_output(
        &["snapshots", "restore", "second", "--force"],
        &["Started workflow execution"],
    );
    test.cluster.kill(killed);
    wait_for_restore(&test.client(survivor)).await;
    assert_same(&listings(&test.client(survivor)).await, &expected);
    let user = users[usize::from(survivor) - 1];
    check_restored_resources_work(&test.client(survivor), user).await;
    test.assert_status_matches_loss_of(killed).await;

    let login = test.cluster.admin().clone();
    let saved_dir = tempfile::tempdir().unwrap();
    let archive = saved_dir.path().join("second.zip");
    std::fs::copy(test.dir().join("user1/second.zip"), &archive).unwrap();
    user.assert_output(
        &["secrets", "export", "-p", "passphrase", "-o", "secrets.json"],
        &["saved"],
    );
    let secrets = saved_dir.path().join("secrets.json");
    let exported = test.dir().join(format!("user{survivor}/secrets.json"));
    std::fs::copy(exported, &secrets).unwrap();
    drop(test);
    restore_on_another_cluster(&archive, &secrets, &login, &expected).await;
}

/// Changes, deletes and creates resources, so that the manager differs from the snapshot.
async fn modify_resources(test: &TestCluster, cfy: &Cfy) {
    let client = test.client(1);
    cfy.assert_output(&["secrets", "update", "phrase", "-s", "other words"], &["updated"]);
    cfy.assert_output(&["sites", "delete", "park"], &["deleted"]);
    cfy.assert_output(&["users", "create", "eve", "-p", "eve-password"], &["created"]);
    cfy.assert_output(&["tenants", "remove-user", "ada", "-t", "garden"], &["ada"]);
    let start = json!({"deployment_id": "bed1", "workflow_id": "uninstall"});
    let execution = call(&client, "POST", "/api/v3.1/executions", start).await.unwrap();
    wait_for_success(&client, execution["id"].as_str().unwrap()).await;
    cfy.assert_output(&["deployments", "delete", "bed1"], &["Deployment deleted"]);
    cfy.assert_output(&["blueprints", "delete", "bed"], &["Blueprint deleted"]);
    let files = BTreeMap::from([
        ("blueprint.yaml", BLUEPRINT.to_owned()),
        ("dig.sh", "exit 1".to_owned()),
    ]);
    upload(&client, "weeds", &files).await.unwrap();
}

/// Checks that the restored files, secrets, logins and workflows work, and are not just listed.
async fn check_restored_resources_work(client: &RestClient, cfy: &Cfy) {
    cfy.assert_output(&["secrets", "get", "phrase"], &["open sesame"]);
    let garden = client.clone().in_tenant("garden");
    let start = json!({"deployment_id": "bed1", "workflow_id": "uninstall"});
    let execution = call(&garden, "POST", "/api/v3.1/executions", start).await.unwrap();
    wait_for_success(&garden, execution["id"].as_str().unwrap()).await;
    let weeds = client.get("/resources/blueprints/default_tenant/weeds/dig.sh").await;
    assert_eq!(weeds.unwrap().status, 404);
}

/// Restores the snapshot on a cluster with different keys and a different administrator.
async fn restore_on_another_cluster(archive: &Path, secrets: &Path, login: &Admin, expected: &BTreeMap<String, Value>) {
    let test = TestCluster::minimal(1).await;
    let cfy = Cfy::admin(&test, "newcomer", 1);
    let path_string = |path: &Path| path.to_str().unwrap().to_owned();
    cfy.assert_output(
        &["snapshots", "upload", &path_string(archive), "-s", "moved"],
        &["moved"],
    );
    let api = test.api(1);
    let refused = api.send("POST /snapshots/moved/restore", json!({})).await;
    let refused = api.finish(&refused["id"]).await;
    assert!(
        refused["error"].to_string().contains("cannot decrypt 1 secret values"),
        "{refused}"
    );
    assert!(api.list("/blueprints").await.is_empty());
    assert_eq!(test.status(1).await.unwrap()["held"], false);
    api.send("PUT /secrets/own", json!({"value": "the only copy"})).await;
    cfy.assert_fails(&["snapshots", "restore", "moved"], "non-empty manager is not permitted");

    cfy.assert_output(
        &["snapshots", "restore", "moved", "--force"],
        &["Started workflow execution"],
    );
    wait_for_restore(&test.client(1)).await;
    let node = test.cluster.node(1);
    let client = RestClient::new(&node.rest, &node.status, &test.cluster.ca_file(), login).unwrap();
    assert_same(&listings(&client).await, expected);
    let cfy = Cfy::connect(
        &test,
        "mover",
        1,
        &["-u", &login.username, "-p", login.password.expose()],
    );
    cfy.assert_fails(&["secrets", "get", "phrase"], "encrypted by another cluster");
    let import = [
        "secrets",
        "import",
        "-p",
        "passphrase",
        "-i",
        &path_string(secrets),
        "--override-collisions",
    ];
    cfy.assert_output(&import, &["Secrets imported"]);
    cfy.assert_output(&["secrets", "get", "phrase"], &["open sesame"]);
    check_hold_of_foreign_work(&test, &Api(client)).await;
}

/// The other cluster's schedule waits for a release, although it is due and users can work.
async fn check_hold_of_foreign_work(test: &TestCluster, api: &Api) {
    test.wait_for_cause(1, "restore_held").await;
    assert!(test.is_ready(1).await);
    let held = super::run(test, 1, &["backup", "hold", "list"]);
    assert_eq!(held["schedules"][0]["id"], "daily", "{held}");
    let due = json!({"since": "2026-01-01", "recurrence": "1 second"});
    api.send("PATCH /execution-schedules/daily?deployment_id=bed1", due)
        .await;
    Scripted::create(&api.0, "explicit").await.run(&api.0, "sleep 3").await;
    let scheduled = || api.list("/executions?workflow_id=start");
    assert!(scheduled().await.is_empty());

    super::run(test, 1, &["backup", "hold", "release", "--all"]);
    wait_for("a scheduled execution", TIMEOUT, || async { scheduled().await.pop() }).await;
}

/// Blueprints are uploaded and deleted on one node while snapshots are created. Each snapshot has the files of exactly
/// those blueprints that are in its database dump.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_files_match_the_database_under_concurrent_writes() {
    const SNAPSHOTS: [(u8, &str); 4] = [(1, "a"), (2, "b"), (3, "c"), (1, "d")];
    let test = TestCluster::in_process(3).await;
    let is_done = AtomicBool::new(false);
    let client = test.client(2);
    let files = BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned()), ("dig.sh", SCRIPT.to_owned())]);
    upload(&client, "bed0", &files).await.unwrap();
    let upload_and_delete = async {
        for number in 1.. {
            upload(&client, &format!("bed{number}"), &files).await.unwrap();
            if number >= 3 {
                let old = format!("/api/v3.1/blueprints/bed{}", number - 3);
                call(&client, "DELETE", &old, Value::Null).await.unwrap();
            }
            if is_done.load(Ordering::Relaxed) {
                return number;
            }
        }
        0
    };
    let create_snapshots = async {
        for (node, id) in SNAPSHOTS {
            let client = test.client(node);
            let execution = call(&client, "PUT", &format!("/api/v3.1/snapshots/{id}"), json!({})).await;
            wait_for_success(&client, execution.unwrap()["id"].as_str().unwrap()).await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let (uploaded, ()) = tokio::join!(upload_and_delete, create_snapshots);
    assert!(
        uploaded > SNAPSHOTS.len(),
        "too few uploads ran concurrently with the snapshots"
    );
    for (_, id) in SNAPSHOTS {
        let packed = resources_dir(&test, 1).join(format!("snapshots/{id}/{id}.zip"));
        wait_for("the archive on this node", TIMEOUT, || async {
            packed.exists().then_some(())
        })
        .await;
        let unpacked = test.dir().join(id);
        conclave_archive::unpack(&packed, &unpacked, &conclave_archive::Limits::default()).unwrap();
        let recorded = recorded_blueprints(&unpacked);
        let files = std::fs::read_dir(unpacked.join("files/blueprints/default_tenant")).unwrap();
        let names = files.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let with_files: BTreeSet<String> = names.collect();
        assert!(!recorded.is_empty());
        assert_eq!(with_files, recorded, "{id}");
        for name in recorded {
            let script = unpacked.join(format!("files/blueprints/default_tenant/{name}/dig.sh"));
            assert_eq!(std::fs::read_to_string(script).unwrap(), SCRIPT);
        }
    }
}

/// Returns the IDs of the blueprints in a snapshot.
fn recorded_blueprints(unpacked: &Path) -> BTreeSet<String> {
    let metadata: Value = serde_json::from_slice(&read_file(&unpacked.join("metadata.json"))).unwrap();
    let tables = metadata["tables"].as_array().unwrap();
    let table = tables.iter().find(|table| table["name"] == "blueprints").unwrap();
    let column = table["columns"]
        .as_array()
        .unwrap()
        .iter()
        .position(|name| name == "id");
    let rows = String::from_utf8(read_file(&unpacked.join("record/blueprints"))).unwrap();
    let id = |row: &str| row.split('\t').nth(column.unwrap()).unwrap().to_owned();
    rows.lines().map(id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn cloudify_snapshots_are_restored() {
    let test = TestCluster::standalone().await;
    let client = test.client(1);
    let files = BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned()), ("dig.sh", SCRIPT.to_owned())]);
    upload(&client, "bed", &files).await.unwrap();
    wait_for_success(&client, &install(&client, "bed", "bed").await.unwrap()).await;
    Cfy::admin(&test, "user", 1).upload_plugin(&test.dir().join("plugin"));
    test.run_client("cloudify_snapshots.py");
}

#[tokio::test(flavor = "multi_thread")]
async fn real_cloudify_snapshots_are_restored_and_used() {
    if !require(Capability::Variable("CONCLAVE_SNAPSHOTS")) {
        return;
    }
    TestCluster::standalone().await.run_client("real_snapshots.py");
}
