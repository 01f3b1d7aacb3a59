//! Online database backups and point-in-time recovery, across a switchover.

use std::time::Duration;

use conclave_chaos_tests::{TestCluster, wait_for};
use serde_json::{Value, json};

use super::{BackupDir, set_section};
use crate::faults::nodes::irreversible::wait_for_steps;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Inserts a row and returns an LSN after its commit.
async fn insert_row(test: &TestCluster, number: u8, n: u32) -> u64 {
    let client = test.database(number);
    let sql = format!("INSERT INTO t VALUES ({n}); SELECT pg_current_wal_insert_lsn() - '0/0'::pg_lsn");
    let rows = client.run(&sql).await.unwrap_or_else(|error| test.fail(&error));
    rows.last().unwrap().parse().unwrap()
}

async fn rows(test: &TestCluster, number: u8) -> Vec<String> {
    let client = test.database(number);
    let read = || async { client.run("SELECT n FROM t ORDER BY n").await.ok() };
    wait_for("the restored database", TIMEOUT, read).await
}

fn format_lsn(lsn: u64) -> String {
    format!("{:X}/{:X}", lsn >> 32, lsn & 0xffff_ffff)
}

fn parse_lsn(text: &Value) -> u64 {
    let (high, low) = text.as_str().unwrap().split_once('/').unwrap();
    let parse_hex = |text: &str| u64::from_str_radix(text, 16).unwrap();
    parse_hex(high) << 32 | parse_hex(low)
}

fn backup(test: &TestCluster, arguments: &[&str]) -> Result<Value, String> {
    test.conclave(1, &[&["backup"], arguments].concat())
}

/// Waits until the first backup can be restored up to the LSN `until`, on a timeline after `after_timeline`.
async fn wait_for_archive(test: &TestCluster, after_timeline: u64, until: u64) -> Value {
    let poll = || async {
        let list = backup(test, &["list"]).ok()?;
        let backup = list["databases"][0]["backups"][0].clone();
        let restorable_until = &backup["restorable_until"];
        (restorable_until["timeline"].as_u64()? > after_timeline && parse_lsn(&restorable_until["lsn"]) >= until)
            .then_some(backup)
    };
    wait_for("the WAL to be archived", TIMEOUT, poll).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `complete` and the tests of `backup` cover point-in-time restores"]
async fn database_is_restored_to_a_point_between_two_writes() {
    let test = TestCluster::minimal(3).await;
    let backups = BackupDir::new();
    for number in 1..=3 {
        test.stop(number).await;
        set_section(&test, number, &backups.section(json!({"segment_seconds": 1})));
        test.cluster.start(number).await.unwrap();
    }
    let healthy = test.cluster.wait_healthy(1, TIMEOUT).await;
    healthy.unwrap_or_else(|error| test.fail(&error));
    let create = test.database(2).run("CREATE TABLE t (n int PRIMARY KEY)").await;
    create.unwrap_or_else(|error| test.fail(&error));
    insert_row(&test, 1, 1).await;
    let created = backup(&test, &["create"]).unwrap_or_else(|error| test.fail(&error));
    assert_eq!(created["verified"], true, "{created}");
    let second = insert_row(&test, 2, 2).await;
    // A switchover starts a new timeline, and archiving continues on it.
    let primary = test.client(1).get_status("/v1/cluster/status").await.unwrap()["database"]["primary"].clone();
    let other = if primary == 2 { "node3" } else { "node2" };
    test.conclave(1, &["cluster", "set-active", other])
        .unwrap_or_else(|error| test.fail(&error));
    let third = insert_row(&test, 3, 3).await;
    let fourth = insert_row(&test, 1, 4).await;
    let listed = wait_for_archive(&test, 1, fourth).await;
    assert_eq!(listed["verified"], true, "{listed}");
    let old_timeline = listed["restorable_until"]["timeline"].as_u64().unwrap();
    assert!(
        listed["timeline"].as_u64().unwrap() < old_timeline,
        "the backup must be restorable across timelines: {listed}"
    );

    // All nodes stop, and one is restored to a point between the third and fourth writes.
    let running = backup(&test, &["restore"]).unwrap_err();
    assert!(running.contains("stop this node's manager first"), "{running}");
    for number in 1..=3 {
        test.stop(number).await;
    }
    let others = backup(&test, &["restore"]).unwrap_err();
    assert!(
        others.contains("node2, node3") && others.contains("--give-up-other-nodes"),
        "{others}"
    );
    let present = backup(&test, &["restore", "--give-up-other-nodes"]).unwrap_err();
    assert!(present.contains("--replace-database"), "{present}");
    let restore_args = ["restore", "--give-up-other-nodes", "--replace-database", "--to-lsn"];
    let beyond = backup(&test, &[&restore_args[..], &["7F/0"]].concat()).unwrap_err();
    assert!(beyond.contains("the archive has no WAL"), "{beyond}");
    let restored =
        backup(&test, &[&restore_args[..], &[&format_lsn(third)]].concat()).unwrap_or_else(|error| test.fail(&error));
    assert_eq!(restored["given_up"], json!(["node2", "node3"]), "{restored}");
    assert!(restored["timeline"].as_u64().unwrap() > old_timeline, "{restored}");
    test.cluster.start(1).await.unwrap();
    assert_eq!(rows(&test, 1).await, ["1", "2", "3"]);
    // The restored database accepts writes and archives them.
    let fifth = insert_row(&test, 1, 5).await;
    wait_for_archive(&test, old_timeline, fifth).await;

    // The abandoned timeline can still be restored, although a later one exists.
    test.stop(1).await;
    let old_timeline = old_timeline.to_string();
    let back = ["restore", "--replace-database", "--timeline", &old_timeline];
    backup(&test, &back).unwrap_or_else(|error| test.fail(&error));
    test.cluster.start(1).await.unwrap();
    assert_eq!(rows(&test, 1).await, ["1", "2", "3", "4"]);
    test.stop(1).await;
    let first = ["restore", "--replace-database", "--to-lsn", &format_lsn(second)];
    let restored = backup(&test, &first).unwrap_or_else(|error| test.fail(&error));
    test.cluster.start(1).await.unwrap();
    assert_eq!(rows(&test, 1).await, ["1", "2"]);
    let has_new_backup = || async {
        let list = backup(&test, &["list"]).ok()?;
        let mut backups = list["databases"][0]["backups"].as_array()?.iter();
        let is_new = |backup: &Value| backup["timeline"].as_u64() >= restored["timeline"].as_u64();
        backups.any(is_new).then_some(())
    };
    wait_for("the backup after the restore", TIMEOUT, has_new_backup).await;

    let kept = backup(&test, &["create", "--keep", "1"]).unwrap_or_else(|error| test.fail(&error));
    assert!(!kept["pruned"]["backups"].as_array().unwrap().is_empty(), "{kept}");
    let list = backup(&test, &["list"]).unwrap();
    let backups = list["databases"][0]["backups"].as_array().unwrap();
    assert_eq!(backups.len(), 1, "{list}");
    assert_eq!(backups[0]["id"], kept["id"]);
    let response = conclave_chaos_tests::call(&test.client(1), "GET", "/api/v3.1/backups", Value::Null)
        .await
        .unwrap();
    assert_eq!(response["items"][0]["id"], kept["id"]);
    wait_for_steps(&test, 1, "backup_restored", 1).await;

    // A new machine tests the backups as a separate cluster. It does not write to the repository until it claims it.
    test.stop(1).await;
    let node = test.cluster.layout().node(2);
    std::fs::remove_dir_all(node.data_dir()).unwrap();
    let drill = |arguments: &[&str]| test.conclave(2, arguments);
    drill(&["cluster", "init"]).unwrap_or_else(|error| test.fail(&error));
    let initialized = drill(&["backup", "restore"]).unwrap_err();
    assert!(initialized.contains("with an empty data_dir"), "{initialized}");
    std::fs::remove_dir_all(node.data_dir()).unwrap();
    let restored = drill(&["backup", "restore"]).unwrap_or_else(|error| test.fail(&error));
    assert_eq!(
        restored["backups_belong_to"], list["databases"][0]["owner"],
        "{restored}"
    );
    test.cluster.start(2).await.unwrap();
    assert_eq!(rows(&test, 2).await, ["1", "2"]);
    let rejected = drill(&["backup", "create"]).unwrap_err();
    assert!(rejected.contains("conclave backup claim"), "{rejected}");
    let reports_cause = || async {
        let status = drill(&["cluster", "status"]).ok()?;
        status["causes"]
            .to_string()
            .contains("is a restored copy")
            .then_some(())
    };
    wait_for("the reason why nothing is archived", TIMEOUT, reports_cause).await;
    assert_eq!(
        drill(&["backup", "list"]).unwrap()["databases"][0]["backups"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    drill(&["backup", "claim"]).unwrap_or_else(|error| test.fail(&error));
    drill(&["backup", "create"]).unwrap_or_else(|error| test.fail(&error));
}
