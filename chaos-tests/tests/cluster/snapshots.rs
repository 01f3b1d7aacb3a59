//! Snapshots of the manager through the unmodified command line: made on one node, and restored on others, also while the restoring one is killed, and on
//! another cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use conclave_chaos_tests::resources::resources;
use conclave_chaos_tests::{Cfy, TestCluster, call, install, upload, wait_for};
use conclave_localcluster::{Admin, RestClient};
use serde_json::{Value, json};

const LONG: Duration = Duration::from_secs(90);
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

async fn run(client: &RestClient, execution: &str) {
    let path = format!("/api/v3.1/executions/{execution}");
    let end = wait_for("the end of the execution", LONG, || async {
        let found = call(client, "GET", &path, Value::Null).await.ok()?;
        ["terminated", "failed", "cancelled"]
            .contains(&found["status"].as_str()?)
            .then_some(found)
    });
    let end = end.await;
    assert_eq!(end["status"], "terminated", "{end:#}");
}

/// What users see in the manager, list by list.
async fn listings(client: &RestClient) -> BTreeMap<String, Value> {
    let mut seen = BTreeMap::new();
    let everywhere = ["tenants?_get_data=true", "users?_get_data=true"];
    for path in everywhere {
        let list = call(client, "GET", &format!("/api/v3.1/{path}"), Value::Null).await;
        seen.insert(path.to_owned(), list.unwrap()["items"].take());
    }
    let of_tenants = [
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
        for path in of_tenants {
            let list = call(&client, "GET", &format!("/api/v3.1/{path}"), Value::Null).await;
            let mut items = list.unwrap_or_else(|error| panic!("{path}: {error}"))["items"].take();
            let items_seen = items.as_array_mut().unwrap();
            // The restoration itself is none of what it restores.
            items_seen.retain(|item| item["workflow_id"] != "restore_snapshot");
            for item in items_seen {
                // Each manager installs it again when it is needed.
                item.as_object_mut().unwrap().remove("installation_state");
            }
            seen.insert(format!("{tenant}: {path}"), items);
        }
    }
    for user in seen.get_mut(everywhere[1]).and_then(Value::as_array_mut).unwrap() {
        // The one who looks is logged in.
        user.as_object_mut().unwrap().remove("last_login_at");
    }
    seen
}

fn assert_same(now: &BTreeMap<String, Value>, then: &BTreeMap<String, Value>) {
    for (name, list) in then {
        assert_eq!(&now[name], list, "{name}");
    }
}

async fn restored(client: &RestClient) {
    wait_for("the end of the restoration", LONG, || async {
        let status = call(client, "GET", "/api/v3.1/snapshot-status", Value::Null)
            .await
            .ok()?;
        (status["status"] == "not-running").then_some(())
    })
    .await;
}

/// Two tenants with a started deployment each, a user with a role, a secret, a plugin, a site.
async fn furnish(test: &TestCluster, cfy: &Cfy) {
    cfy.shows(&["tenants", "create", "garden"], &["created"]);
    cfy.shows(&["users", "create", "ada", "-p", "ada-password"], &["created"]);
    cfy.shows(
        &["tenants", "add-user", "ada", "-t", "garden", "-r", "viewer"],
        &["ada"],
    );
    cfy.shows(&["secrets", "create", "phrase", "-s", "open sesame"], &["created"]);
    cfy.shows(&["sites", "create", "park"], &["created"]);
    cfy.upload_plugin(&test.dir().join("plugin"));
    let files = BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned()), ("dig.sh", SCRIPT.to_owned())]);
    for tenant in TENANTS {
        let client = test.client(1).in_tenant(tenant);
        upload(&client, "bed", &files).await.unwrap();
        let execution = install(&client, "bed", "bed1").await.unwrap();
        run(&client, &execution).await;
    }
}

fn bytes(path: &Path) -> Vec<u8> {
    std::fs::read(path).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_brings_everything_back() {
    let test = TestCluster::minimal(3).await;
    let [one, two, three] = [1, 2, 3].map(|node| Cfy::admin(&test, &format!("user{node}"), node));
    furnish(&test, &one).await;
    let then = listings(&test.client(1)).await;

    one.shows(
        &["snapshots", "create", "first", "-w"],
        &["Successfully created snapshot first"],
    );
    two.refuses(&["snapshots", "create", "first"], "409");
    two.shows(
        &["snapshots", "list"],
        &["first", "created", "admin", "Showing 1 of 1 snapshots"],
    );
    three.shows(
        &["snapshots", "download", "first", "-o", "first.zip"],
        &["downloaded as"],
    );
    let archive = test.dir().join("user3/first.zip");
    let text = archive.to_str().unwrap();
    two.shows(
        &["snapshots", "upload", text, "-s", "second"],
        &["snapshot's id is second"],
    );
    two.refuses(&["snapshots", "upload", text, "-s", "second"], "409");
    one.shows(
        &["snapshots", "download", "second", "-o", "second.zip"],
        &["downloaded as"],
    );
    assert!(
        bytes(&archive) == bytes(&test.dir().join("user1/second.zip")),
        "it is another one"
    );
    let no_snapshot = test.dir().join("note.txt");
    std::fs::write(&no_snapshot, "a note").unwrap();
    one.refuses(
        &["snapshots", "upload", no_snapshot.to_str().unwrap(), "-s", "note"],
        "the file is not a snapshot",
    );
    three.shows(&["snapshots", "delete", "first"], &["deleted successfully"]);
    two.refuses(&["snapshots", "download", "first"], "404");

    spoil(&test, &one).await;
    three.refuses(
        &["snapshots", "restore", "second"],
        "non-empty manager is not permitted",
    );
    three.refuses(
        &["snapshots", "restore", "second", "--force", "--restore-certificates"],
        "restore_certificates",
    );
    three.shows(
        &["snapshots", "restore", "second", "--force"],
        &["Started workflow execution"],
    );
    restored(&test.client(1)).await;
    assert_same(&listings(&test.client(2)).await, &then);
    everything_works(&test.client(3), &two).await;

    // Whoever restores dies with that, and the database's primary too; another one goes on.
    let killed = test.leader(1).await.unwrap();
    let left = if killed == 3 { 1 } else { 3 };
    let users = [&one, &two, &three];
    users[usize::from(killed) - 1].shows(
        &["snapshots", "restore", "second", "--force"],
        &["Started workflow execution"],
    );
    test.cluster.kill(killed);
    restored(&test.client(left)).await;
    assert_same(&listings(&test.client(left)).await, &then);
    let user = users[usize::from(left) - 1];
    everything_works(&test.client(left), user).await;

    let login = test.cluster.admin().clone();
    let kept = tempfile::tempdir().unwrap();
    let archive = kept.path().join("second.zip");
    std::fs::copy(test.dir().join("user1/second.zip"), &archive).unwrap();
    user.shows(
        &["secrets", "export", "-p", "passphrase", "-o", "secrets.json"],
        &["saved"],
    );
    let secrets = kept.path().join("secrets.json");
    let exported = test.dir().join(format!("user{left}/secrets.json"));
    std::fs::copy(exported, &secrets).unwrap();
    drop(test);
    restore_elsewhere(&archive, &secrets, &login, &then).await;
}

/// Changes and deletes something of each kind, and makes something new.
async fn spoil(test: &TestCluster, cfy: &Cfy) {
    let client = test.client(1);
    cfy.shows(&["secrets", "update", "phrase", "-s", "other words"], &["updated"]);
    cfy.shows(&["sites", "delete", "park"], &["deleted"]);
    cfy.shows(&["users", "create", "eve", "-p", "eve-password"], &["created"]);
    cfy.shows(&["tenants", "remove-user", "ada", "-t", "garden"], &["ada"]);
    let start = json!({"deployment_id": "bed1", "workflow_id": "uninstall"});
    let execution = call(&client, "POST", "/api/v3.1/executions", start).await.unwrap();
    run(&client, execution["id"].as_str().unwrap()).await;
    cfy.shows(&["deployments", "delete", "bed1"], &["Deployment deleted"]);
    cfy.shows(&["blueprints", "delete", "bed"], &["Blueprint deleted"]);
    let files = BTreeMap::from([
        ("blueprint.yaml", BLUEPRINT.to_owned()),
        ("dig.sh", "exit 1".to_owned()),
    ]);
    upload(&client, "weeds", &files).await.unwrap();
}

/// What came back is not only shown: files, secrets, logins and workflows are there.
async fn everything_works(client: &RestClient, cfy: &Cfy) {
    cfy.shows(&["secrets", "get", "phrase"], &["open sesame"]);
    let garden = client.clone().in_tenant("garden");
    let start = json!({"deployment_id": "bed1", "workflow_id": "uninstall"});
    let execution = call(&garden, "POST", "/api/v3.1/executions", start).await.unwrap();
    run(&garden, execution["id"].as_str().unwrap()).await;
    let weeds = client.get("/resources/blueprints/default_tenant/weeds/dig.sh").await;
    assert_eq!(weeds.unwrap().status, 404);
}

/// A cluster that has other keys and another administrator.
async fn restore_elsewhere(archive: &Path, secrets: &Path, login: &Admin, then: &BTreeMap<String, Value>) {
    let test = TestCluster::in_process(1).await;
    let cfy = Cfy::admin(&test, "newcomer", 1);
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    cfy.shows(&["snapshots", "upload", &text(archive), "-s", "moved"], &["moved"]);
    cfy.shows(&["snapshots", "restore", "moved"], &["Started workflow execution"]);
    restored(&test.client(1)).await;
    let node = test.cluster.node(1);
    let client = RestClient::new(&node.rest, &node.status, &test.cluster.ca_file(), login).unwrap();
    assert_same(&listings(&client).await, then);
    let cfy = Cfy::connect(&test, "mover", 1, &["-u", &login.username, "-p", &login.password]);
    cfy.refuses(&["secrets", "get", "phrase"], "encrypted by another cluster");
    let import = [
        "secrets",
        "import",
        "-p",
        "passphrase",
        "-i",
        &text(secrets),
        "--override-collisions",
    ];
    cfy.shows(&import, &["Secrets imported"]);
    cfy.shows(&["secrets", "get", "phrase"], &["open sesame"]);
}

/// Somebody uploads and deletes blueprints on one node while others make snapshots: each has the files of what its record names, and no others.
#[tokio::test(flavor = "multi_thread")]
async fn files_fit_the_record_while_everybody_works() {
    const SNAPSHOTS: [(u8, &str); 4] = [(1, "a"), (2, "b"), (3, "c"), (1, "d")];
    let test = TestCluster::in_process(3).await;
    let is_over = AtomicBool::new(false);
    let client = test.client(2);
    let files = BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned()), ("dig.sh", SCRIPT.to_owned())]);
    upload(&client, "bed0", &files).await.unwrap();
    let work = async {
        for number in 1.. {
            upload(&client, &format!("bed{number}"), &files).await.unwrap();
            if number >= 3 {
                let old = format!("/api/v3.1/blueprints/bed{}", number - 3);
                call(&client, "DELETE", &old, Value::Null).await.unwrap();
            }
            if is_over.load(Ordering::Relaxed) {
                return number;
            }
        }
        0
    };
    let look = async {
        for (node, id) in SNAPSHOTS {
            let client = test.client(node);
            let execution = call(&client, "PUT", &format!("/api/v3.1/snapshots/{id}"), json!({})).await;
            run(&client, execution.unwrap()["id"].as_str().unwrap()).await;
        }
        is_over.store(true, Ordering::Relaxed);
    };
    let (uploaded, ()) = tokio::join!(work, look);
    assert!(uploaded > SNAPSHOTS.len(), "nobody has worked meanwhile");
    for (_, id) in SNAPSHOTS {
        let packed = resources(&test, 1).join(format!("snapshots/{id}/{id}.zip"));
        wait_for("the archive on this node", LONG, || async {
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

/// The ids of the blueprints in a snapshot.
fn recorded_blueprints(unpacked: &Path) -> BTreeSet<String> {
    let metadata: Value = serde_json::from_slice(&bytes(&unpacked.join("metadata.json"))).unwrap();
    let tables = metadata["tables"].as_array().unwrap();
    let table = tables.iter().find(|table| table["name"] == "blueprints").unwrap();
    let column = table["columns"]
        .as_array()
        .unwrap()
        .iter()
        .position(|name| name == "id");
    let rows = String::from_utf8(bytes(&unpacked.join("record/blueprints"))).unwrap();
    let id = |row: &str| row.split('\t').nth(column.unwrap()).unwrap().to_owned();
    rows.lines().map(id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn those_of_cloudify_are_restored() {
    let test = TestCluster::in_process(1).await;
    let (client, files) = (
        test.client(1),
        BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned()), ("dig.sh", SCRIPT.to_owned())]),
    );
    upload(&client, "bed", &files).await.unwrap();
    run(&client, &install(&client, "bed", "bed").await.unwrap()).await;
    Cfy::admin(&test, "user", 1).upload_plugin(&test.dir().join("plugin"));
    test.run_client("cloudify_snapshots.py");
}
