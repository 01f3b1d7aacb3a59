//! An idle cluster archives no WAL, but its recovery point advances.

use conclave_chaos_tests::{TestCluster, wait_for};
use serde_json::json;

use super::boundaries::{write, written};
use super::{BackupDir, TIMEOUT, run, start, wait_for_recovery_point, wipe};

async fn check_idle_restore(large_wal_segments: bool, expected_size: &str) {
    let backups = BackupDir::new();
    let mut config = backups.config(json!({"segment_seconds": 1}));
    config.insert("database".into(), json!({"large_wal_segments": large_wal_segments}));
    let test = TestCluster::one_with(config).await;
    let database = test.database(1);
    assert_eq!(database.run("SHOW wal_segment_size").await.unwrap(), [expected_size]);
    run(&test, 1, &["backup", "create"]);

    let current_segment = || database.run("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
    let idle_point = || async {
        let before = current_segment().await.unwrap();
        let point = wait_for_recovery_point(&test, 1).await;
        (current_segment().await.unwrap() == before).then_some(point)
    };
    wait_for("a recovery point without a new segment", TIMEOUT, idle_point).await;
    write(&test, 1, "after-idle").await;
    let point = wait_for("a second idle period", TIMEOUT, idle_point).await;

    test.cluster.kill(1);
    wipe(&test).await;
    run(&test, 1, &["backup", "restore", "--to-time", &point.to_string()]);
    start(&test, 1).await;
    assert_eq!(written(&test).await, ["after-idle"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_cluster_is_restored_to_its_recovery_point() {
    check_idle_restore(false, "1MB").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above covers small segments"]
async fn an_idle_cluster_with_large_segments_is_restored_to_its_recovery_point() {
    check_idle_restore(true, "16MB").await;
}
