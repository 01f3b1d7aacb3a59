//! Data stored by release 3 (commit 776fbdeb), which added working directories, components, drills and backups.

use std::path::PathBuf;

use conclave_chaos_tests::{Quiet, TestCluster, database_only, package_dir, wait_for};
use serde_json::{Map, Value, json};

use super::facts::{open_and_check, run_workflow};
use crate::faults::backup::set_section;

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
    check_additions(&open_and_check(3, config).await).await;
}

/// Checks the kinds of data that release 3 added.
pub(super) async fn check_additions(test: &TestCluster) {
    let client = test.client(3);
    // The scripts of these deployments fail unless their working directories are complete.
    for deployment in ["stateful", "parent"] {
        run_workflow(&client, deployment, "uninstall").await;
    }
    for (path, expected) in [
        ("/v1/cluster/drills/1", "switchover"),
        ("/v1/cluster/history?after=0", "drill_finished"),
    ] {
        let response = client.get_status(path).await.unwrap().to_string();
        assert!(response.contains(expected), "{path}: {response}");
    }
    let verified = test.conclave(1, &["backup", "verify"]);
    verified.unwrap_or_else(|error| test.fail(&error));
}

#[tokio::test(flavor = "multi_thread")]
async fn its_backup_is_restored_on_a_new_machine() {
    restore_recorded_backup(3).await;
}

/// Makes a release's recorded backups the target of node 1, and wipes that node. Returns the target's directory.
async fn wipe_and_use_recorded_backups(test: &TestCluster, release: u8) -> PathBuf {
    let archive = package_dir().join(format!("released/{release}/cluster.tar.xz"));
    let mut tar = std::process::Command::new("tar");
    tar.arg("-xf")
        .arg(archive)
        .args(["released/backups", "released/passphrase"]);
    assert!(tar.current_dir(test.dir()).status().unwrap().success());
    let released = test.dir().join("released");
    set_section(
        test,
        1,
        &json!({"target": released.join("backups"), "passphrase_file": released.join("passphrase")}),
    );
    test.cluster.down(false, &Quiet).await.unwrap();
    std::fs::remove_dir_all(test.cluster.node(1).data_dir).unwrap();
    released.join("backups")
}

pub(super) async fn restore_recorded_backup(release: u8) {
    if !super::can_open_releases() {
        return;
    }
    let test = TestCluster::minimal(1).await;
    let target = wipe_and_use_recorded_backups(&test, release).await;
    let read_target_file = || std::fs::read(target.join("target.json")).ok();
    let target_file = read_target_file();
    let run = |arguments: &[&str]| test.conclave(1, arguments).unwrap_or_else(|error| test.fail(&error));
    assert_eq!(run(&["backup", "restore"])["undecryptable_values"], json!([]));
    test.cluster.start(1).await.unwrap();
    let work = wait_for("the migrated database", super::TIMEOUT, || async {
        test.conclave(1, &["backup", "hold", "list"]).ok()
    });
    assert_eq!(work.await["held"], true);
    assert_eq!(read_target_file(), target_file, "the target changed before the claim");
    // A backup of release 3 brings the directories back in the manifest.
    let manifest_copy = test
        .cluster
        .node(1)
        .data_dir
        .join("resources/workdirs/default_tenant/child");
    test.wait_for_stored_file(1, "child", "plugins/script/stäte file").await;
    wait_for("the deletion of the manifest's copy", super::TIMEOUT, || async {
        (!manifest_copy.exists()).then_some(())
    })
    .await;
    run(&["backup", "claim"]);
    assert_eq!(run(&["backup", "create"])["has_keys"], true);
    assert_eq!(run(&["backup", "verify"])["keys_verified"], true);
}
