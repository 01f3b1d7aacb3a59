//! WAL retention is bounded: a dead standby or an abandoned slot does not fill the disk, and a standby that was down
//! for too long is re-cloned.

use std::time::Duration;

use conclave_chaos_tests::{TestCluster, wait_for};

const TIMEOUT: Duration = Duration::from_secs(180);
const SEGMENT_BYTES: u64 = 1 << 20;
/// Number of WAL segments that are written while a standby is down.
const SEGMENTS: u64 = 30;
/// Maximum number of retained segments: those kept for standbys, those that a checkpoint needs, and the current one.
const KEPT_SEGMENTS: u64 = 20;

async fn query_number(test: &TestCluster, node: u8, sql: &str) -> u64 {
    let rows = test.database(node).run(sql).await;
    let rows = rows.unwrap_or_else(|error| test.fail(&error));
    rows.last().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the recovery tests of `postgres` cover removed WAL"]
async fn dead_standby_does_not_fill_the_disk_and_is_recloned() {
    let test = TestCluster::minimal(3).await;
    let default_limit = test.database(1).run("SHOW max_slot_wal_keep_size").await.unwrap();
    assert_eq!(default_limit, ["2GB"], "there must be a default limit");
    for (name, value) in [
        ("wal_keep_size", "4MB"),
        ("max_slot_wal_keep_size", "4MB"),
        ("max_wal_size", "8MB"),
        ("min_wal_size", "2MB"),
    ] {
        test.conclave(1, &["cluster", "settings", "set", name, value])
            .unwrap_or_else(|error| test.fail(&error));
    }
    let is_applied = || async {
        let value_rows = test.database(1).run("SHOW max_slot_wal_keep_size").await.ok()?;
        (value_rows == ["4MB"]).then_some(())
    };
    wait_for("the settings", TIMEOUT, is_applied).await;
    let status = test.client(1).get_status("/v1/cluster/status").await.unwrap();
    let primary = u8::try_from(status["database"]["primary"].as_u64().unwrap()).unwrap();
    let killed = (1..=3).rev().find(|node| *node != primary).unwrap();
    let survivor = (1..=3).find(|node| *node != killed).unwrap();
    test.cluster.kill(killed);
    test.assert_status_matches_loss_of(killed).await;
    // A slot that has no consumer simulates a dead standby that uses slots.
    let sql = "CREATE TABLE t (n int); SELECT pg_create_physical_replication_slot('nobody', true)";
    test.database(survivor)
        .run(sql)
        .await
        .unwrap_or_else(|error| test.fail(&error));
    for n in 0..SEGMENTS {
        let sql = format!("INSERT INTO t VALUES ({n}); SELECT pg_switch_wal()");
        test.database(survivor)
            .run(&sql)
            .await
            .unwrap_or_else(|error| test.fail(&error));
        if n % 10 == 9 {
            test.database(survivor)
                .run("CHECKPOINT")
                .await
                .unwrap_or_else(|error| test.fail(&error));
        }
    }
    let lost = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'nobody' AND wal_status = 'lost'";
    assert_eq!(
        query_number(&test, survivor, lost).await,
        1,
        "the slot must have been invalidated"
    );
    let bytes = query_number(&test, survivor, "SELECT sum(size)::bigint FROM pg_ls_waldir()").await;
    assert!(bytes <= KEPT_SEGMENTS * SEGMENT_BYTES, "{} MB of WAL", bytes >> 20);

    let log = test.cluster.layout().node(killed).log_file();
    let clones = || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        text.matches("cloning the primary").count()
    };
    let before = clones();
    test.cluster.start(killed).await.unwrap();
    let healthy = test.cluster.wait_healthy(survivor, TIMEOUT).await;
    healthy.unwrap_or_else(|error| test.fail(&error));
    assert!(
        clones() > before,
        "node{killed} must have been re-cloned from the primary"
    );
    assert_eq!(query_number(&test, killed, "SELECT count(*) FROM t").await, SEGMENTS);
}
