//! A restore gives the latest writes of the cluster that owns the target, also after that cluster went back in time.

use std::path::{Path, PathBuf};
use std::process::Command;

use conclave_chaos_tests::{Quiet, TestCluster};
use serde_json::{Value, json};

use super::{
    BackupDir, RECOVER, api, assert_fails, files_below, run, start, wait_for_causes, wait_for_recovery_point, wipe,
};
use crate::console::browser::Browser;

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
    let stale = test.api(2);
    stale
        .assert_rejected("PUT /secrets/stale", json!({"value": "stale"}), &["read-only"])
        .await;
    assert_fails(&test, 2, &["backup", "create"], "conclave backup claim");
    for node in [2, 3] {
        test.cluster.kill(node);
    }
    assert_restore_has(&test, ["early", "later"]).await;
}

fn copy_directory(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

/// Stops the only node, and copies its disk.
pub(super) async fn take_image(test: &TestCluster) -> PathBuf {
    test.stop(1).await;
    let image = test.dir().join("image");
    copy_directory(&test.cluster.node(1).data_dir, &image);
    image
}

pub(super) async fn revert_to(test: &TestCluster, image: &Path) {
    wipe(test).await;
    copy_directory(image, &test.cluster.node(1).data_dir);
}

/// Starts the reverted node, which must change neither its data nor its backups.
pub(super) async fn assert_held_after_revert(test: &TestCluster, backups: &BackupDir) {
    let objects = files_below(&backups.target());
    start(test, 1).await;
    let api = test.api(1);
    api.assert_rejected(
        "PUT /secrets/refused",
        json!({"value": "refused"}),
        &["400", "read-only"],
    )
    .await;
    api.get("/secrets").await;
    let status = wait_for_causes(test, 1, &["restore_held cluster/restore"]).await;
    assert!(status["causes"].to_string().contains("gone back in time"), "{status}");
    for command in ["claim", "create", "prune --keep 1", "hold release --all"] {
        let arguments = Vec::from_iter(["backup"].into_iter().chain(command.split(' ')));
        assert_fails(test, 1, &arguments, "--discard-archived-writes");
    }
    assert_eq!(files_below(&backups.target()), objects);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_node_moves_above_its_own_archive_only_with_consent() {
    let backups = BackupDir::new();
    let test = TestCluster::one_with(backups.config(json!({}))).await;
    write(&test, 1, "early").await;
    run(&test, 1, &["backup", "create"]);
    let image = take_image(&test).await;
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

    revert_to(&test, &image).await;
    for command in [RECOVER, &["backup", "restore", "--replace-database"]] {
        let refusal = test.conclave(1, command).unwrap_err();
        let names_setting = refusal.contains("workflows.task_retries");
        assert!(names_setting && refusal.contains("with an empty data_dir"), "{refusal}");
    }
    assert_held_after_revert(&test, &backups).await;
    run(&test, 1, &["backup", "claim", "--discard-archived-writes"]);
    super::wait_for_condition("an automatic backup", || list() == 2).await;
    write(&test, 1, "later").await;
    assert_restore_has(&test, ["early", "later"]).await;
}

/// A user can log in and read, and the console says why it offers no change.
fn assert_console_is_read_only(test: &TestCluster) {
    let browser = Browser::start();
    let admin = test.cluster.admin();
    let url = format!("{}/console/tenants/default_tenant/secrets", test.cluster.node(1).rest);
    browser.log_in(&url, &admin.username, admin.password.expose());
    browser.wait_for_text("main", "early");
    let reason = browser.evaluate("return document.querySelector('button.unavailable')?.title", "");
    assert!(reason.to_string().contains("This cluster is read-only"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above covers the hold and the claim"]
async fn each_revert_needs_its_own_decision_and_a_restore_keeps_the_newer_writes() {
    let backups = BackupDir::new();
    let test = TestCluster::one_with(backups.config(json!({}))).await;
    write(&test, 1, "early").await;
    run(&test, 1, &["backup", "create"]);
    let image = take_image(&test).await;
    start(&test, 1).await;
    write(&test, 1, "lost").await;
    wait_for_recovery_point(&test, 1).await;

    // Without its target, the node cannot know that it was reverted, and serves until the target is back.
    revert_to(&test, &image).await;
    let unmounted = backups.target().with_extension("unmounted");
    std::fs::rename(backups.target(), &unmounted).unwrap();
    start(&test, 1).await;
    write(&test, 1, "later").await;
    std::fs::rename(&unmounted, backups.target()).unwrap();
    test.wait_for_cause(1, "restore_held").await;
    test.stop(1).await;
    for is_changed in [true, false] {
        let claimed = run(&test, 1, &["backup", "claim", "--discard-archived-writes"]);
        assert_eq!(claimed["changed"], is_changed, "{claimed}");
    }
    start(&test, 1).await;
    wait_for_causes(&test, 1, &[]).await;
    wait_for_recovery_point(&test, 1).await;

    revert_to(&test, &image).await;
    assert_held_after_revert(&test, &backups).await;
    assert_console_is_read_only(&test);
    test.stop(1).await;
    run(&test, 1, &["backup", "restore", "--replace-database"]);
    start(&test, 1).await;
    run(&test, 1, &["backup", "hold", "release", "--all"]);
    wait_for_causes(&test, 1, &[]).await;
    assert_eq!(
        test.api(1).column("/secrets?_sort=key", "key").await,
        ["early", "later"]
    );
}
