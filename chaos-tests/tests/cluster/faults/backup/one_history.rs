//! A restore gives the latest writes of the cluster that owns the target, also after that cluster went back in time.

use std::process::Command;

use conclave_chaos_tests::{Quiet, TestCluster};
use serde_json::{Value, json};

use super::{BackupDir, RECOVER, api, assert_fails, run, start, wait_for_causes, wait_for_recovery_point, wipe};

pub(super) async fn write(test: &TestCluster, node: u8, name: &str) {
    api(test, node, "PUT", &format!("secrets/{name}"), json!({"value": name})).await;
    run(
        test,
        node,
        &["files", "put", "/etc/passwd", &format!("global-resources/{name}")],
    );
}

/// Loses all nodes, restores the latest point on the first one, and checks its secrets and files.
async fn assert_restore_has(test: &TestCluster, names: [&str; 2]) {
    wait_for_recovery_point(test, 1).await;
    wipe(test).await;
    run(test, 1, &["backup", "restore"]);
    start(test, 1).await;
    assert_eq!(test.api(1).column("/secrets?_sort=key", "key").await, names);
    let files = run(test, 1, &["files", "ls", "global-resources"]);
    let paths = files["entries"]
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| entry["path"].clone());
    assert_eq!(
        paths.collect::<Vec<Value>>(),
        names.map(|name| format!("global-resources/{name}"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_follow_a_cluster_that_was_recovered_on_a_former_primary() {
    let backups = BackupDir::new();
    let test = TestCluster::three_with(backups.config(json!({}))).await;
    write(&test, 1, "early").await;
    run(&test, 1, &["backup", "create"]);
    test.cluster.kill(1);
    test.assert_status_matches_loss_of(1).await;
    write(&test, 2, "lost").await;
    run(&test, 2, &["backup", "create"]);
    run(&test, 2, &["backup", "create"]);
    test.cluster.down(false, &Quiet).await.unwrap();

    assert_fails(&test, 1, RECOVER, "database writes on timeline");
    run(&test, 1, &[RECOVER, &["--discard-archived-writes"]].concat());
    start(&test, 1).await;
    let created = run(&test, 1, &["backup", "create", "--keep", "2"]);
    // The node's own backup after the recovery may follow that one.
    let verified = run(&test, 1, &["backup", "verify"]);
    assert!(verified["backup"].as_str() >= created["id"].as_str(), "{verified}");
    write(&test, 1, "later").await;
    wait_for_causes(&test, 1, &[]).await;

    // The lost machines regain power, and form a majority.
    for node in [2, 3] {
        test.cluster.start(node).await.unwrap();
    }
    test.wait_for_cause(2, "cluster_unclaimed").await;
    write(&test, 2, "stale").await;
    assert_fails(&test, 2, &["backup", "create"], "conclave backup claim");
    for node in [2, 3] {
        test.cluster.kill(node);
    }
    assert_restore_has(&test, ["early", "later"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_node_moves_above_its_own_archive_and_creates_a_backup() {
    let backups = BackupDir::new();
    let test = TestCluster::one_with(backups.config(json!({}))).await;
    write(&test, 1, "early").await;
    run(&test, 1, &["backup", "create"]);
    test.stop(1).await;
    let data_dir = test.cluster.node(1).data_dir;
    let image = test.dir().join("image");
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([&data_dir, &image])
            .status()
            .unwrap()
            .success()
    );
    start(&test, 1).await;
    write(&test, 1, "lost").await;
    run(&test, 1, &["cluster", "settings", "set", "workflows.task_retries", "3"]);
    wait_for_recovery_point(&test, 1).await;
    let list = || {
        run(&test, 1, &["backup", "list"])["databases"][0]["backups"]
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(list(), 1, "an ordinary restart continues the archive");

    wipe(&test).await;
    std::fs::rename(&image, &data_dir).unwrap();
    for command in [RECOVER, &["backup", "restore", "--replace-database"]] {
        let refusal = test.conclave(1, command).unwrap_err();
        let names_setting = refusal.contains("workflows.task_retries");
        assert!(names_setting && refusal.contains("with an empty data_dir"), "{refusal}");
    }
    start(&test, 1).await;
    super::wait_for_condition("an automatic backup", || list() == 2).await;
    write(&test, 1, "later").await;
    assert_restore_has(&test, ["early", "later"]).await;
}
