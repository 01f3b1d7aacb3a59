//! Two backup targets do not depend on each other, and a takeover of either one holds the old site.

use std::path::Path;

use conclave_chaos_tests::{Quiet, TestCluster, database_only};
use conclave_runtime::clock;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::one_history::write;
use super::{BackupDir, RECOVER, assert_fails, run, set_section, start, wait_for_causes};

const FIRST: &str = "archive";
const SECOND: &str = "second_archive";

/// Makes a target look like a share that is not mounted, or the reverse.
fn set_mounted(backups: &BackupDir, is_mounted: bool) {
    let target = backups.target();
    let hidden = target.with_extension("unmounted");
    match is_mounted {
        true => std::fs::rename(hidden, target).unwrap(),
        false => std::fs::rename(target, hidden).unwrap(),
    }
}

fn details<'a>(status: &'a Value, node: u8, component: &str) -> &'a Value {
    &status["nodes"][usize::from(node) - 1]["report"]["parts"][component]["details"]
}

async fn wait_until_restorable(test: &TestCluster, node: u8, component: &str) -> Value {
    let now = clock::now();
    let is_later = |status: &Value| {
        let point = details(status, node, component)["recovery_point"].as_str();
        point.is_some_and(|point| point.parse::<Timestamp>().unwrap() > now)
    };
    test.wait_for_status(node, &format!("a later recovery point of {component}"), is_later)
        .await
}

fn configure(test: &TestCluster, target: &Path, options: &[&str]) -> Result<Value, String> {
    test.conclave(
        1,
        &[&["backup", "configure", target.to_str().unwrap()], options].concat(),
    )
}

fn set_up(test: &TestCluster, first: &BackupDir, second: &BackupDir) {
    let without_first = configure(test, &second.target(), &["--second"]).unwrap_err();
    assert!(without_first.contains("no first target"), "{without_first}");
    let passphrase_file = first.passphrase_file();
    configure(
        test,
        &first.target(),
        &["--passphrase-file", passphrase_file.to_str().unwrap()],
    )
    .unwrap();
    run(test, 1, &["cluster", "settings", "set", "backup.segment_seconds", "2"]);

    let alias = first.target().with_extension("alias");
    std::os::unix::fs::symlink(first.target(), &alias).unwrap();
    let same_place = configure(test, &alias, &["--second"]).unwrap_err();
    assert!(same_place.contains("the cluster's other target"), "{same_place}");
    for is_changed in [true, false] {
        assert_eq!(
            configure(test, &second.target(), &["--second"]).unwrap()["changed"],
            is_changed
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn either_target_alone_restores_everything() {
    let (first, second) = (BackupDir::new(), BackupDir::new());
    let test = TestCluster::three_with(database_only()).await;
    set_up(&test, &first, &second);

    // The second target misses a switchover, and continues without a gap, which would start another backup.
    set_mounted(&second, false);
    write(&test, 1, "early").await;
    let status = wait_until_restorable(&test, 1, FIRST).await;
    let standby = status["database"]["primary"].as_u64().unwrap() % 3 + 1;
    run(&test, 1, &["cluster", "set-active", &format!("node{standby}")]);
    test.wait_for_cause(1, "archive_failing").await;
    wait_until_restorable(&test, 1, FIRST).await;
    set_mounted(&second, true);
    wait_until_restorable(&test, 1, SECOND).await;
    let listed = run(&test, 1, &["backup", "list", "--second"]);
    assert_eq!(
        listed["databases"][0]["backups"].as_array().unwrap().len(),
        1,
        "{listed}"
    );
    wait_for_causes(&test, 1, &[]).await;

    // Only the second target gets a write that the third node misses too.
    set_mounted(&first, false);
    test.stop(3).await;
    write(&test, 1, "late").await;
    wait_until_restorable(&test, 1, SECOND).await;
    for node in [1, 2] {
        test.cluster.kill(node);
    }
    set_mounted(&first, true);
    assert_fails(&test, 3, RECOVER, "database writes on timeline");
    take_over_from_second_target(&test, &first, &second).await;
}

/// Restores the third node as a new site that cannot reach the first target. The other two then return.
async fn take_over_from_second_target(test: &TestCluster, first: &BackupDir, second: &BackupDir) {
    std::fs::remove_dir_all(test.cluster.node(3).data_dir).unwrap();
    set_mounted(first, false);
    let both = first.section(json!({"second": {"target": second.target()}}));
    set_section(test, 3, &both);
    assert_fails(test, 3, &["backup", "restore"], "add --second");
    set_section(test, 3, &second.section(json!({})));
    run(test, 3, &["backup", "restore"]);
    start(test, 3).await;
    run(test, 3, &["backup", "claim"]);
    assert_eq!(test.api(3).column("/secrets?_sort=key", "key").await, ["early", "late"]);
    let files = run(test, 3, &["files", "ls", "global-resources"]);
    assert_eq!(files["entries"].as_array().unwrap().len(), 2, "{files}");
    test.stop(3).await;
    // The old site must notice the claim even if it does not have the target's passphrase.
    let target_file = second.target().join("target.json");
    let original = std::fs::read(&target_file).unwrap();
    let mut rewrapped: Value = serde_json::from_slice(&original).unwrap();
    rewrapped["key"] = json!("bm90IHVuZGVyIHRoaXMgcGFzc3BocmFzZQ==");
    std::fs::write(&target_file, rewrapped.to_string()).unwrap();

    // The old site's own target still names it as the owner.
    set_mounted(first, true);
    for node in [1, 2] {
        test.cluster.start(node).await.unwrap();
    }
    test.wait_for_cause(1, "cluster_unclaimed").await;
    assert!(!test.is_ready(1).await);
    assert_fails(test, 1, &["backup", "claim"], "includes the second backup target");
    std::fs::write(&target_file, original).unwrap();
    assert_fails(test, 1, &["backup", "claim"], "has newer writes");
    test.cluster.down(false, &Quiet).await.unwrap();

    // The new site takes that target over without another claim.
    start(test, 3).await;
    write(test, 3, "moved").await;
    let now = clock::now();
    let is_restorable = |status: &Value| {
        let point = details(status, 1, SECOND)["recovery_point"].as_str();
        status["held"] == false && point.is_some_and(|point| point.parse::<Timestamp>().unwrap() > now)
    };
    test.wait_for_status(3, "the backups in the old site's target", is_restorable)
        .await;
    assert_eq!(run(test, 3, &["backup", "verify", "--second"])["files"], 3);

    run(test, 3, &["cluster", "settings", "unset", "backup.second"]);
    for is_changed in [true, false] {
        assert_eq!(run(test, 3, &["backup", "disable", "--second"])["changed"], is_changed);
    }
    wait_for_causes(test, 3, &[]).await;
}
