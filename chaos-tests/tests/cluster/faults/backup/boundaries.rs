//! Stops, repeated restores and claims leave an archive from which each point can be restored.

use conclave_chaos_tests::{Scripted, TestCluster};
use conclave_runtime::clock;
use serde_json::{Value, json};

use super::{BackupDir, run, start, wait_for_causes, wait_for_condition, wait_for_recovery_point, wipe};

/// Returns a configuration in which only a stop or a backup completes a WAL segment.
fn without_segment_switches(backups: &BackupDir) -> serde_json::Map<String, Value> {
    backups.config(json!({"segment_seconds": 3600}))
}

/// Creates a secret, and returns a time after its commit.
pub(super) async fn write(test: &TestCluster, node: u8, key: &str) -> String {
    test.api(node)
        .send(&format!("PUT /secrets/{key}"), json!({"value": "x"}))
        .await;
    clock::now().to_string()
}

pub(super) async fn written(test: &TestCluster) -> Vec<String> {
    test.api(1).column("/secrets?_sort=key", "key").await
}

pub(super) async fn restore_in_place(test: &TestCluster, options: &[&str]) -> Value {
    test.stop(1).await;
    wait_for_condition("the exit of the worker", || test.cluster.workers(1).is_empty()).await;
    let restored = run(
        test,
        1,
        &[&["backup", "restore", "--replace-database"], options].concat(),
    );
    start(test, 1).await;
    restored
}

#[tokio::test(flavor = "multi_thread")]
async fn each_restore_is_held_and_has_the_data_of_its_time() {
    let backups = BackupDir::new();
    let test = TestCluster::one_with(without_segment_switches(&backups)).await;
    run(&test, 1, &["backup", "create"]);
    let too_early = write(&test, 1, "a").await;
    let just_before_the_stop = write(&test, 1, "b").await;

    let first = restore_in_place(&test, &["--to-time", &too_early]).await;
    assert_eq!(written(&test).await, ["a"]);
    test.wait_for_cause(1, "restore_held").await;
    let original = format!("{}/global/pg_control", first["kept_database"].as_str().unwrap());
    let control_file = std::fs::read(&original).unwrap();
    run(&test, 1, &["backup", "hold", "release", "--all"]);
    write(&test, 1, "c").await;

    let second = restore_in_place(&test, &["--to-time", &just_before_the_stop]).await;
    assert_eq!(written(&test).await, ["a", "b"]);
    assert_eq!(run(&test, 1, &["backup", "hold", "list"])["held"], true);
    assert_ne!(second["kept_database"], first["kept_database"]);
    assert!(
        std::fs::read(&original).unwrap() == control_file,
        "the original database has changed"
    );
    let timelines = run(&test, 1, &["backup", "list"])["databases"][0]["timelines"].take();
    assert!(
        timelines[0]["until"].as_str() < timelines[1]["from"].as_str(),
        "{timelines}"
    );
    assert_eq!(timelines[1]["parent"]["timeline"], 1, "{timelines}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above covers the stop of a single node"]
async fn the_last_writes_are_archived_in_any_order_of_stops() {
    let backups = BackupDir::new();
    let test = TestCluster::three_with(without_segment_switches(&backups)).await;
    run(&test, 1, &["backup", "create"]);
    let mut files = 0;
    for order in ["primary-last", "primary-first", "together"] {
        let primary = u8::try_from(run(&test, 1, &["status"])["database"]["primary"].as_u64().unwrap()).unwrap();
        let path = format!("global-resources/{order}");
        run(
            &test,
            1,
            &["files", "put", backups.passphrase_file().to_str().unwrap(), &path],
        );
        let written_at = write(&test, 1, order).await;
        let mut nodes = [1, 2, 3];
        nodes.sort_by_key(|node| (*node == primary) == (order == "primary-last"));
        if order == "together" {
            tokio::join!(test.stop(1), test.stop(2), test.stop(3));
        } else {
            for node in nodes {
                test.stop(node).await;
            }
        }
        let verified = run(&test, 1, &["backup", "verify"]);
        let count = verified["files"].as_u64().unwrap();
        if verified["last_commit"].as_str() < Some(written_at.as_str()) || count <= files {
            test.fail(&format!("{order}: the writes of {written_at} are missing: {verified}"));
        }
        files = count;
        tokio::join!(start(&test, 1), start(&test, 2), start(&test, 3));
        wait_for_causes(&test, 1, &[]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the unit tests of `takeover` and `wal` cover the comparison and the histories"]
async fn a_claim_moves_above_the_timelines_that_the_original_has_used_since() {
    let backups = BackupDir::new();
    let test = TestCluster::one_with(backups.config(json!({}))).await;
    run(&test, 1, &["backup", "create"]);
    write(&test, 1, "both").await;
    test.stop(1).await;
    let data = test.cluster.node(1).data_dir;
    let original = data.with_file_name("original");
    let copy = data.with_file_name("copy");
    std::fs::rename(&data, &original).unwrap();
    assert_eq!(run(&test, 1, &["backup", "restore"])["timeline"], 2);
    std::fs::rename(&data, &copy).unwrap();

    std::fs::rename(&original, &data).unwrap();
    start(&test, 1).await;
    for timeline in [2, 3] {
        assert_eq!(restore_in_place(&test, &[]).await["timeline"], timeline);
    }
    run(&test, 1, &["secrets", "rotate-key"]);
    write(&test, 1, "original").await;
    wipe(&test).await;

    std::fs::rename(&copy, &data).unwrap();
    start(&test, 1).await;
    let claimed = run(&test, 1, &["backup", "claim", "--discard-archived-writes"]);
    assert_eq!(claimed["newer_writes"]["timeline"], 3, "{claimed}");
    assert_eq!(run(&test, 1, &["status"])["database"]["timeline"], 4);
    Scripted::create(&test.client(1), "app").await;
    write(&test, 1, "copy").await;
    wait_for_recovery_point(&test, 1).await;
    wait_for_causes(&test, 1, &[]).await;
    wipe(&test).await;

    run(&test, 1, &["backup", "restore"]);
    start(&test, 1).await;
    assert_eq!(written(&test).await, ["both", "copy"]);
    assert_eq!(run(&test, 1, &["backup", "claim"])["newer_writes"], Value::Null);
    restore_in_place(&test, &["--timeline", "3"]).await;
    assert_eq!(written(&test).await, ["both", "original"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the unit tests of `wal` cover the history"]
async fn a_restore_to_a_time_before_a_later_timeline_can_itself_be_restored() {
    let backups = BackupDir::new();
    let test = TestCluster::one_with(backups.config(json!({}))).await;
    run(&test, 1, &["backup", "create"]);
    let early = write(&test, 1, "a").await;
    wait_for_recovery_point(&test, 1).await;
    write(&test, 1, "b").await;
    restore_in_place(&test, &[]).await;
    assert_eq!(
        restore_in_place(&test, &["--to-time", &early]).await["source_timeline"],
        2
    );
    write(&test, 1, "c").await;
    let restored = restore_in_place(&test, &[]).await;
    assert_eq!(written(&test).await, ["a", "c"]);
    assert_eq!(restored["abandoned_timelines"], json!([2]));
    restore_in_place(&test, &["--timeline", "2"]).await;
    assert_eq!(written(&test).await, ["a", "b"]);
}
