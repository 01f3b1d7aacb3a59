//! A new primary continues an archive that had fallen behind.

use conclave_chaos_tests::ledger::DatabaseAccess;
use conclave_chaos_tests::{Scripted, TestCluster};
use serde_json::json;
use tokio_postgres::Client;

use super::{BackupDir, CLAIM_TIMEOUT_MESSAGE, run, start, wait_for_recovery_point, wait_for_sql};

/// Starts a new segment, and makes all servers remove the segments that they no longer retain. Returns its position.
async fn recycle_wal(primary: &Client, standbys: &[Client]) -> String {
    for statement in ["SELECT txid_current()", "SELECT pg_switch_wal()", "CHECKPOINT"] {
        primary.batch_execute(statement).await.unwrap();
    }
    let row = primary.query_one("SELECT pg_current_wal_flush_lsn()::text", &[]).await;
    let position: String = row.unwrap().get(0);
    for standby in standbys {
        wait_for_sql(standby, &format!("pg_last_wal_replay_lsn() >= '{position}'")).await;
        standby.batch_execute("CHECKPOINT").await.unwrap();
    }
    position
}

#[tokio::test(flavor = "multi_thread")]
async fn standbys_retain_wal_until_it_is_archived() {
    let backups = BackupDir::new();
    let test = TestCluster::three_with(backups.config(json!({"segment_seconds": 5}))).await;
    run(&test, 1, &["cluster", "settings", "set", "wal_keep_size", "2MB"]);
    run(&test, 1, &["backup", "create"]);
    let access = DatabaseAccess::new(&test.cluster).await;
    let primary = access.connect_directly(1).await.unwrap();
    let standbys = [
        access.connect_directly(2).await.unwrap(),
        access.connect_directly(3).await.unwrap(),
    ];

    // The standbys release the WAL that is archived.
    let position = recycle_wal(&primary, &standbys).await;
    let is_released = format!("(SELECT restart_lsn FROM pg_replication_slots) > '{position}'");
    for standby in &standbys {
        wait_for_sql(standby, "current_setting('wal_keep_size') = '2MB'").await;
        wait_for_sql(standby, &is_released).await;
    }

    let unmounted = backups.0.path().join("unmounted");
    std::fs::rename(backups.target(), &unmounted).unwrap();
    test.wait_for_cause(1, "archive_failing").await;
    for _ in 0..5 {
        recycle_wal(&primary, &standbys).await;
    }
    test.cluster.kill(1);
    // Neither the failover nor the return of one node waits for the target.
    test.assert_status_matches_loss_of(1).await;
    Scripted::create(&test.client(2), "app")
        .await
        .run(&test.client(2), "true")
        .await;
    start(&test, 1).await;
    for node in 1..=3 {
        assert!(!test.log(node).contains(CLAIM_TIMEOUT_MESSAGE));
    }
    std::fs::rename(&unmounted, backups.target()).unwrap();
    wait_for_recovery_point(&test, 2).await;
    run(&test, 2, &["backup", "verify"]);
}
