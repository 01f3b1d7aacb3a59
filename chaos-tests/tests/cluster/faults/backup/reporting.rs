//! What the status says about pruning, trial restores and the recovery point.

use std::path::Path;

use conclave_chaos_tests::ledger::DatabaseAccess;
use conclave_chaos_tests::resources::pseudo_random_bytes;
use conclave_chaos_tests::{Scripted, TestCluster};
use conclave_cluster_state::database::Lsn;
use conclave_testkit::{Capability, require};
use nix::mount::{MsFlags, mount};
use serde_json::{Value, json};

use super::{BackupDir, assert_fails, files_below, run, set_section, start, wait_for_causes};
use super::{wait_for_condition, wait_for_recovery_point};

fn objects_in(backups: &BackupDir, directory: &str) -> Vec<std::path::PathBuf> {
    let mut files = files_below(&backups.target());
    files.retain(|file| file.iter().any(|component| component == directory));
    files.sort();
    files
}

async fn assert_metric(test: &TestCluster, sample: &str) {
    let (_, metrics) = test.consul(1).get("/metrics").await.unwrap();
    assert!(metrics.lines().any(|line| line == sample), "{sample}: {metrics}");
}

fn mount_read_only(directory: &Path) {
    let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
    mount(Some(directory), directory, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
    mount(None::<&str>, directory, None::<&str>, flags, None::<&str>).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_pruning_is_reported_across_a_restart_until_a_retry_succeeds() {
    if !require(Capability::Namespaces) {
        return;
    }
    let backups = BackupDir::new();
    let test = TestCluster::one_with(backups.config(json!({}))).await;
    run(&test, 1, &["backup", "create"]);
    let first = objects_in(&backups, "base")[0].parent().unwrap().to_owned();
    mount_read_only(&first);
    test.stop(1).await;
    set_section(&test, 1, &backups.section(json!({"schedule": "* * * * *", "keep": 1})));
    start(&test, 1).await;
    test.wait_for_detail(1, "pruning_failing", "Read-only").await;
    assert_metric(&test, "conclave_backup_pruning_failing 1").await;

    test.stop(1).await;
    // A retry follows after ten segment intervals.
    let only_retries = json!({"schedule": "0 0 29 2 *", "keep": 1, "segment_seconds": 1});
    set_section(&test, 1, &backups.section(only_retries));
    start(&test, 1).await;
    wait_for_causes(&test, 1, &["pruning_failing cluster/backup"]).await;
    conclave_chaos_tests::hosts::unmount(&first);
    wait_for_causes(&test, 1, &[]).await;
    assert!(!first.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_to_the_target_shows_in_the_status() {
    let backups = BackupDir::new();
    let never_again = "0 0 29 2 *";
    let config = backups.config(json!({"schedule": never_again, "verify_schedule": never_again, "segment_seconds": 1}));
    let test = TestCluster::one_with(config).await;
    let has_passed = |status: &Value| archive_details(status)["verification"]["passed"] == true;
    test.wait_for_status(1, "the first scheduled trial restore", has_passed)
        .await;
    assert_metric(&test, "conclave_backup_verification_passed 1").await;

    Scripted::create(&test.client(1), "app").await;
    wait_for_recovery_point(&test, 1).await;
    let chunks = objects_in(&backups, "chunks");
    let intact = std::fs::read(&chunks[0]).unwrap();
    std::fs::write(&chunks[0], "damaged").unwrap();
    assert_fails(&test, 1, &["backup", "verify"], "missing or damaged");
    wait_for_causes(&test, 1, &["verification_failed cluster/backup"]).await;
    assert_metric(&test, "conclave_backup_verification_passed 0").await;
    std::fs::write(&chunks[0], intact).unwrap();
    run(&test, 1, &["backup", "verify"]);
    wait_for_causes(&test, 1, &[]).await;

    // The node archives deleted keys and records again.
    for object in [objects_in(&backups, "keys"), objects_in(&backups, "state")].concat() {
        std::fs::remove_file(object).unwrap();
    }
    wait_for_condition("new keys", || !objects_in(&backups, "keys").is_empty()).await;
    run(&test, 1, &["backup", "create"]);
    run(&test, 1, &["backup", "verify"]);

    // A lifecycle rule deletes a segment. A restarted node finds the gap too, and needs no schedule to close it.
    super::boundaries::write(&test, 1, "before").await;
    wait_for_recovery_point(&test, 1).await;
    let segments = objects_in(&backups, "wal");
    super::boundaries::write(&test, 1, "after").await;
    wait_for_recovery_point(&test, 1).await;
    test.stop(1).await;
    std::fs::remove_file(&segments[segments.len() - 2]).unwrap();
    let count_backups = || {
        run(&test, 1, &["backup", "list"])["databases"][0]["backups"]
            .as_array()
            .unwrap()
            .len()
    };
    let count_before = count_backups();
    set_section(&test, 1, &backups.section(json!({})));
    start(&test, 1).await;
    wait_for_recovery_point(&test, 1).await;
    let status = wait_for_causes(&test, 1, &[]).await;
    assert_eq!(count_backups(), count_before + 1);
    assert_eq!(archive_details(&status)["backup"]["max_age_seconds"], 8 * 24 * 3600);
}

fn archive_details(status: &Value) -> &Value {
    &status["nodes"][0]["report"]["parts"]["archive"]["details"]
}

/// Completes this many segments, and returns the end of the last one.
async fn switch_wal(server: &tokio_postgres::Client, segments: u32) -> Lsn {
    for _ in 0..segments {
        server.batch_execute("SELECT txid_current()").await.unwrap();
        server.batch_execute("SELECT pg_switch_wal()").await.unwrap();
    }
    let row = server.query_one("SELECT pg_current_wal_flush_lsn()::text", &[]).await;
    row.unwrap().get::<_, &str>(0).parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_that_is_catching_up_is_not_reported_as_failing() {
    let backups = BackupDir::new();
    let test = TestCluster::one_with(backups.config(json!({}))).await;
    run(&test, 1, &["backup", "create"]);
    let unmounted = backups.0.path().join("unmounted");
    std::fs::rename(backups.target(), &unmounted).unwrap();
    let is_failing = |status: &Value| {
        let details = archive_details(status);
        [
            &details["target_error"],
            &details["trouble"],
            &details["files"]["error"],
        ]
        .map(Value::is_string)
            == [true; 3]
    };
    test.wait_for_status(1, "the failing archive", is_failing).await;
    let access = DatabaseAccess::new(&test.cluster).await;
    let server = access.connect_directly(1).await.unwrap();
    let early_in_backlog = switch_wal(&server, 2).await;
    switch_wal(&server, 12).await;
    // The file has about 200 chunks.
    let file = test.dir().join("large");
    std::fs::write(&file, pseudo_random_bytes(1, 50 << 20)).unwrap();
    run(
        &test,
        1,
        &["files", "put", file.to_str().unwrap(), "global-resources/large"],
    );

    std::fs::rename(&unmounted, backups.target()).unwrap();
    wait_for_condition("the first chunks", || objects_in(&backups, "chunks").len() >= 50).await;
    let status = test.status(1).await.unwrap();
    assert_eq!(archive_details(&status)["files"]["error"], Value::Null);
    let has_resumed = |status: &Value| {
        let archived_until = archive_details(status)["archived_until"].as_str();
        archived_until.is_some_and(|text| text.parse::<Lsn>().unwrap() >= early_in_backlog)
    };
    let status = test.wait_for_status(1, "the start of the backlog", has_resumed).await;
    assert_eq!(archive_details(&status)["trouble"], Value::Null);
    wait_for_recovery_point(&test, 1).await;
}
