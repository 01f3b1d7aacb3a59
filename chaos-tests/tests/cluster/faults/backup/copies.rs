//! Backups, the status and the removal of a node rely only on copies that are intact.

use std::path::{Path, PathBuf};

use conclave_chaos_tests::{Scripted, TestCluster};
use serde_json::json;

use super::{BackupDir, assert_fails, causes, files_below, run, start, wait_for_condition};

const CREATE: &str = "head -c 1M /dev/urandom > state; sha256sum state > sum";
const STATE_FILE: &str = "files/state (deployment default_tenant/shop)";

/// Changes a byte in each large chunk or pack below a directory, and keeps its size and time.
fn damage_contents(directory: &Path) {
    let holds_contents = |file: &PathBuf| file.iter().any(|part| part == "chunks" || part == "directory-packs");
    for file in files_below(directory).into_iter().filter(holds_contents) {
        let mut bytes = std::fs::read(&file).unwrap();
        if bytes.len() > 60_000 {
            let modified = file.metadata().unwrap().modified().unwrap();
            bytes[1000] = bytes[1000].wrapping_add(1);
            std::fs::write(&file, bytes).unwrap();
            std::fs::File::open(&file).unwrap().set_modified(modified).unwrap();
        }
    }
}

/// Damages a node's chunks and packs, and deletes its working copy of the file.
fn damage_node(test: &TestCluster, node: u8) {
    let data_dir = test.cluster.layout().node(node).data_dir();
    damage_contents(&data_dir.join("files"));
    damage_contents(&data_dir.join("resources"));
    conclave_runtime::remove_tree(&data_dir.join("operations/deployments/default_tenant/shop")).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `workdirs` cover the check"]
async fn the_cluster_and_its_backups_repair_each_other_or_name_the_lost_files() {
    let backups = BackupDir::new();
    let test = TestCluster::one_with(backups.config(json!({"schedule": "0 0 29 2 *"}))).await;
    let list = || run(&test, 1, &["backup", "list"])["databases"][0]["backups"].clone();
    let verified_count = || {
        list()
            .as_array()
            .into_iter()
            .flatten()
            .filter(|backup| backup["verified"] == true)
            .count()
    };
    let shop = Scripted::create(&test.client(1), "shop").await;
    shop.run(&test.client(1), CREATE).await;
    wait_for_condition("the verification of the scheduled backup", || verified_count() == 1).await;
    run(&test, 1, &["backup", "create", "--keep", "1"]);

    damage_contents(&backups.target());
    assert_fails(&test, 1, &["backup", "verify"], STATE_FILE);
    assert_eq!(verified_count(), 0);
    run(&test, 1, &["backup", "create"]);
    run(&test, 1, &["backup", "verify"]);

    // Only the target has the file now.
    test.stop(1).await;
    damage_node(&test, 1);
    start(&test, 1).await;
    shop.run(&test.client(1), "sha256sum -c sum").await;
    assert_eq!(run(&test, 1, &["files", "scrub"])["healed"], true);

    // Only a downloaded snapshot has the file now.
    let api = test.api(1);
    api.succeed(&api.send("PUT /snapshots/monday", json!({})).await["id"])
        .await;
    let archive = "snapshots/monday/monday.zip";
    let downloaded = test.dir().join("monday.zip");
    std::fs::copy(
        test.cluster.node(1).data_dir.join("resources").join(archive),
        &downloaded,
    )
    .unwrap();
    run(&test, 1, &["files", "rm", archive]);
    test.stop(1).await;
    damage_node(&test, 1);
    damage_contents(&backups.target());
    start(&test, 1).await;
    assert_fails(&test, 1, &["backup", "create", "--keep", "1"], STATE_FILE);
    assert_eq!(
        verified_count(),
        1,
        "the earlier backup stays, and the new one is not verified"
    );
    let has_loss = |status: &serde_json::Value| causes(status).iter().any(|cause| cause.starts_with("files_lost"));
    test.wait_for_status(1, "the report of the loss", has_loss).await;

    run(&test, 1, &["files", "put", downloaded.to_str().unwrap(), archive]);
    let api = test.api(1);
    let restore = api.send("POST /snapshots/monday/restore", json!({"force": true})).await;
    api.succeed(&restore["id"]).await;
    shop.run(&test.client(1), "sha256sum -c sum").await;
    test.wait_for_status(1, "the end of the report", |status| !has_loss(status))
        .await;
    run(&test, 1, &["backup", "create"]);
    run(&test, 1, &["backup", "verify"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `consensus` cover the decision"]
async fn a_node_with_the_only_intact_copy_is_removed_only_after_another_node_has_it() {
    let test = TestCluster::minimal(3).await;
    let shop = Scripted::create(&test.client(1), "shop").await;
    shop.run(&test.client(1), CREATE).await;
    let is_in_sync = |node| test.conclave(node, &["files", "scrub"]).is_ok();
    wait_for_condition("the replication", || (1..=3).all(is_in_sync)).await;
    test.stop(3).await;
    damage_node(&test, 1);
    damage_node(&test, 2);
    assert_fails(&test, 1, &["cluster", "remove", "node3"], STATE_FILE);

    start(&test, 3).await;
    wait_for_condition("the repair", || (1..=3).all(is_in_sync)).await;
    damage_node(&test, 1);
    damage_node(&test, 2);
    let kept = test.cluster.node(3).data_dir.join("postgres/data.old");
    std::fs::create_dir_all(kept.join("base")).unwrap();
    let left = test.conclave(3, &["cluster", "leave"]).unwrap();
    assert!(format!("{left:?}").contains("postgres/data.old"), "{left:?}");
    test.cluster.kill(3);
    test.cluster.wait_serving(1, super::TIMEOUT).await.unwrap();
    shop.run(&test.client(1), "sha256sum -c sum").await;
}
