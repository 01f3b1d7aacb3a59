//! No recovery or restore on an existing node gives up data that is in the backup target, unless it is told to.

use conclave_chaos_tests::TestCluster;
use serde_json::json;

use super::{BackupDir, RECOVER, api, assert_fails, run, start, wait_for_recovery_point};

const RESTORE_IN_PLACE: &[&str] = &["backup", "restore", "--replace-database"];
const FILE: &str = "global-resources/later";

/// Returns the arguments of the first command that a message names.
fn named_command(message: &str) -> Vec<&str> {
    let command = message.split('`').nth(1).unwrap();
    command.strip_prefix("conclave ").unwrap().split(' ').collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_is_refused_unless_the_node_has_what_the_target_can_restore() {
    let backups = BackupDir::new();
    let test = TestCluster::three_with(backups.config(json!({}))).await;
    run(&test, 1, &["backup", "create"]);
    test.stop(3).await;
    api(&test, 1, "PUT", "secrets/later", json!({"value": "kept"})).await;
    run(&test, 1, &["files", "put", "/etc/passwd", FILE]);
    wait_for_recovery_point(&test, 1).await;
    test.stop(1).await;
    test.stop(2).await;

    let refusal = test.conclave(3, RECOVER).unwrap_err();
    for expected in ["database writes on timeline", "files or Consul keys"] {
        assert!(refusal.contains(expected), "{refusal}");
    }

    // A share that is not mounted stops a recovery, until the operator gives up what it may have.
    let unmounted = backups.target().with_extension("unmounted");
    std::fs::rename(backups.target(), &unmounted).unwrap();
    assert_fails(&test, 1, RECOVER, "failed to compare this node with the backup target");
    run(&test, 1, &[RECOVER, &["--discard-archived-writes"]].concat());
    std::fs::rename(&unmounted, backups.target()).unwrap();

    // The node that stopped last has everything.
    assert_eq!(run(&test, 2, RECOVER)["given_up"], json!(["node1", "node3"]));

    run(&test, 3, &named_command(&refusal));
    start(&test, 3).await;
    assert_eq!(test.api(3).get("/secrets/later").await["value"], "kept");
    let files = run(&test, 3, &["files", "ls", "global-resources"]);
    assert_eq!(files["entries"][0]["path"], FILE, "{files}");

    // The backups now belong to the restored cluster, whose settings and history the other nodes lack.
    run(&test, 3, &["backup", "create"]);
    test.stop(3).await;
    for command in [RECOVER, RESTORE_IN_PLACE] {
        assert_fails(&test, 2, command, "with an empty data_dir");
    }
}
