//! Backups of a cluster with an external database, and the manual's procedure for the loss of all its nodes.

use conclave_chaos_tests::{Quiet, Scripted, TestCluster};
use conclave_testkit::TestPostgres;
use serde_json::{Map, Value, json};

use super::one_history::{assert_held_after_revert, revert_to, take_image};
use super::{BackupDir, RECOVER, api, assert_fails, run, start, wait_for_causes, wait_for_recovery_point, wipe};

const WRITE_STATE: &str = "head -c 1M /dev/urandom > state; sha256sum state > sum";
const CHECK_STATE: &str = "sha256sum -c sum";

fn config(dir: &BackupDir, server: &TestPostgres, backup: Value) -> Map<String, Value> {
    let password_file = dir.0.path().join("password");
    std::fs::write(&password_file, TestPostgres::PASSWORD).unwrap();
    let external = json!({
        "host": "127.0.0.1", "port": server.port, "user": TestPostgres::USER,
        "password_file": password_file, "name": TestPostgres::DATABASE,
    });
    let mut config = dir.config(backup);
    config.insert("external_database".into(), external);
    config
}

async fn lose_all_nodes(test: &TestCluster) {
    for node in 1..=test.cluster.size() {
        test.cluster.kill(node);
    }
    wipe(test).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_and_keys_are_restored_beside_an_intact_external_database() {
    let server = TestPostgres::start().await;
    let dir = BackupDir::new();
    let test = TestCluster::one_with(config(&dir, &server, json!({}))).await;
    let nodes = api(&test, 1, "GET", "db-nodes", Value::Null).await;
    assert_eq!(nodes["items"][0]["is_external"], true, "{nodes}");
    assert_fails(
        &test,
        1,
        &["cluster", "settings", "set", "work_mem", "8MB"],
        "external database",
    );
    let first = run(&test, 1, &["backup", "create"]);
    assert!(first["has_keys"] == true && first["has_database"] == false, "{first}");

    let app = Scripted::create(&test.client(1), "app").await;
    app.run(&test.client(1), WRITE_STATE).await;
    run(&test, 1, &["secrets", "rotate-key"]);
    let script = format!("[ ! -e begun ] || exec {CHECK_STATE}; touch begun; sleep 600");
    let running = app.start(&test.client(1), &script).await;
    test.wait_for_stored_file(1, "app", "begun").await;
    wait_for_recovery_point(&test, 1).await;
    api(&test, 1, "PUT", "secrets/last", json!({"value": "kept"})).await;
    assert_eq!(run(&test, 1, &["backup", "verify"])["keys_verified"], true);
    assert_fails(
        &test,
        1,
        &["backup", "restore"],
        "still using the external database: node1",
    );
    lose_all_nodes(&test).await;

    let password_file = dir.0.path().join("password");
    std::fs::write(&password_file, "outdated").unwrap();
    assert_fails(&test, 1, &["cluster", "init"], "password authentication failed");
    std::fs::write(&password_file, TestPostgres::PASSWORD).unwrap();
    let too_early = ["backup", "restore", "--backup", first["id"].as_str().unwrap()];
    assert_fails(&test, 1, &too_early, "the database needs files that the archive lacks");
    let restored = run(&test, 1, &["backup", "restore"]);
    assert_eq!(restored["warnings"], json!([]), "{restored}");
    start(&test, 1).await;
    test.wait_for_cause(1, "restore_held").await;
    let held = run(&test, 1, &["backup", "hold", "list"]);
    assert_eq!(held["executions"][0]["id"], running, "{held}");
    assert_eq!(api(&test, 1, "GET", "secrets/last", Value::Null).await["value"], "kept");

    run(&test, 1, &["backup", "claim"]);
    let result = Scripted::finish(&test.client(1), &running).await;
    assert!(result.succeeded, "{result:?}");
    let second = run(&test, 1, &["backup", "create", "--keep", "1"]);
    assert_eq!(second["pruned"]["backups"], json!([first["id"]]), "{second}");
    run(&test, 1, &["backup", "prune", "--keep", "1"]);
    run(&test, 1, &["backup", "verify"]);
    wait_for_causes(&test, 1, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above covers the restore with one node"]
async fn next_leader_continues_the_file_archive_and_a_state_backup_supplies_the_keys() {
    let server = TestPostgres::start().await;
    let dir = BackupDir::unencrypted();
    let config = config(&dir, &server, json!({"passphrase_file": null, "schedule": "0 3 * * *"}));
    let test = TestCluster::three_with(config.clone()).await;
    let state_file = dir.0.path().join("state");
    let state_file = state_file.to_str().unwrap();
    run(&test, 1, &["cluster", "backup", state_file]);
    wait_for_recovery_point(&test, 1).await;
    let leader = test.leader(1).await.unwrap();
    let other = leader % 3 + 1;
    test.cluster.kill(leader);
    let has_new_leader = |status: &Value| {
        status["leader"]["id"]
            .as_u64()
            .is_some_and(|id| id != u64::from(leader))
    };
    test.wait_for_status(other, "a new leader", has_new_leader).await;
    let app = Scripted::create(&test.client(other), "app").await;
    app.run(&test.client(other), WRITE_STATE).await;
    api(&test, other, "PUT", "secrets/last", json!({"value": "kept"})).await;
    wait_for_recovery_point(&test, other).await;
    (1..=3).for_each(|node| test.cluster.kill(node));
    assert_fails(&test, leader, RECOVER, "files or Consul keys");
    run(&test, other, RECOVER);
    wipe(&test).await;

    assert_fails(&test, 1, &["backup", "restore"], "needs `backup.passphrase_file`");
    run(&test, 1, &["cluster", "restore", state_file]);
    run(&test, 1, &["backup", "restore"]);
    start(&test, 1).await;
    test.wait_for_cause(1, "restore_held").await;
    run(&test, 1, &["backup", "claim"]);
    test.cluster.join(2, &config, &Quiet).await.unwrap();
    start(&test, 2).await;
    app.run(&test.client(2), CHECK_STATE).await;
    assert_eq!(api(&test, 2, "GET", "secrets/last", Value::Null).await["value"], "kept");
    run(&test, 2, &["backup", "create"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `one_history` and `hold` cover both refusals with a managed database"]
async fn newer_archived_keys_are_given_up_only_with_consent() {
    let server = TestPostgres::start().await;
    let dir = BackupDir::new();
    let test = TestCluster::one_with(config(&dir, &server, json!({}))).await;
    let set_color = async |color: &'static str| {
        test.consul(1).put("color", color).await.unwrap();
        wait_for_recovery_point(&test, 1).await
    };
    let discard = ["backup", "claim", "--discard-archived-writes"];
    run(&test, 1, &["backup", "create"]);
    set_color("red").await;
    let image = take_image(&test).await;
    start(&test, 1).await;
    set_color("green").await;

    revert_to(&test, &image).await;
    assert_held_after_revert(&test, &dir).await;
    run(&test, 1, &discard);
    let earlier = set_color("blue").await.to_string();
    wait_for_causes(&test, 1, &[]).await;
    set_color("black").await;

    wipe(&test).await;
    run(&test, 1, &["backup", "restore", "--to-time", &earlier]);
    assert_fails(&test, 1, &["backup", "claim"], "has newer writes");
    start(&test, 1).await;
    assert_fails(&test, 1, &["backup", "claim"], "has newer writes");
    let claimed = run(&test, 1, &discard);
    assert!(claimed["newer_writes"]["timeline"].is_u64(), "{claimed}");
    assert_eq!(run(&test, 1, &["backup", "claim"])["changed"], false);
    wait_for_recovery_point(&test, 1).await;
    wait_for_causes(&test, 1, &[]).await;
}
