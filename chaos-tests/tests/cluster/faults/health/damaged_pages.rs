//! A node whose database has a damaged page is rebuilt from an intact one.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use conclave_chaos_tests::suspended_processes::FrozenProcesses;
use conclave_chaos_tests::{TestCluster, database_only, wait_for};
use conclave_runtime::process::Process;
use serde_json::{Value, json};

use super::{TIMEOUT, make_active, wait_for_healthy};

const GARBAGE: [u8; 8192] = [0xA5; 8192];

async fn cluster(verify_interval: u64) -> TestCluster {
    let mut config = database_only();
    config.insert("database".into(), json!({"verify_interval": verify_interval}));
    let test = TestCluster::three_with(config).await;
    make_active(&test, 1).await;
    // Autovacuum would change the cached copy of the damaged page, and the next checkpoint would overwrite the damage.
    let fill = "CREATE TABLE treasure WITH (autovacuum_enabled = false) AS SELECT generate_series(1, 10000) AS n";
    test.database(1).run(fill).await.unwrap();
    test
}

/// Overwrites a page of the primary, which then reads it from the disk. Returns its path below the data directory.
async fn damage_primary(test: &TestCluster) -> PathBuf {
    let sql = "CHECKPOINT; SELECT pg_relation_filepath('treasure')";
    let path = PathBuf::from(test.database(1).run(sql).await.unwrap().remove(0));
    let file = test.cluster.node(1).data_dir.join("postgres/data").join(&path);
    let file = std::fs::File::options().write(true).open(file).unwrap();
    file.write_all_at(&GARBAGE, 8192).unwrap();
    path
}

async fn assert_rebuilt(test: &TestCluster, path: &Path) {
    let kept = test
        .cluster
        .node(1)
        .data_dir
        .join("postgres/data.before-rebuild")
        .join(path);
    test.wait_for_status(2, "the rebuild", |status| {
        kept.exists() && status["status"] == "healthy"
    })
    .await;
    assert_eq!(
        std::fs::read(kept).unwrap()[8192..][..8192],
        GARBAGE,
        "the old data is kept"
    );
    make_active(test, 1).await;
    assert_eq!(
        test.database(1).run("SELECT count(*) FROM treasure").await.unwrap(),
        ["10000"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_primary_hands_over_and_is_rebuilt() {
    let test = cluster(3).await;
    let path = damage_primary(&test).await;
    assert_eq!(
        test.wait_for_cause(2, "database_damaged").await["what"],
        "node1/postgres"
    );
    assert_rebuilt(&test, &path).await;

    // An operator can also rebuild a node that looks intact, even the primary.
    let marker = test.cluster.node(1).data_dir.join("postgres/data/marker");
    std::fs::write(&marker, "").unwrap();
    let rebuilt = test.conclave(2, &["database", "rebuild", "node1"]);
    assert_eq!(rebuilt.unwrap_or_else(|error| test.fail(&error))["rebuilt"], "node1");
    assert!(!marker.exists());
    let is_verified = |status: &Value| {
        let checksums = |node: &Value| node["report"]["parts"]["postgres"]["details"]["checksums"].clone();
        status["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|node| checksums(node)["verified_at"].is_string())
    };
    test.wait_for_status(2, "a verification of all nodes", is_verified)
        .await;
    assert_ne!(wait_for_healthy(&test, 2).await["database"]["primary"], 1);

    test.stop(3).await;
    let refused = test.conclave(2, &["database", "rebuild", "node1"]).unwrap_err();
    assert!(refused.contains("too few other nodes"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the PostgreSQL simulation covers this replacement"]
async fn a_node_is_replaced_while_the_primary_is_damaged() {
    let test = cluster(3).await;
    test.conclave(1, &["cluster", "remove", "node3"]).unwrap();
    let is_pair = |status: &Value| status["database"]["cohort"] == json!([1, 2]);
    test.wait_for_status(1, "a quorum of two nodes", is_pair).await;
    test.assert_status_matches_writes(&[1], &[]).await;
    let path = damage_primary(&test).await;
    test.wait_for_cause(2, "database_damaged").await;

    test.cluster.kill(3);
    std::fs::remove_dir_all(test.cluster.node(3).data_dir).unwrap();
    test.cluster
        .join(3, &database_only(), &conclave_chaos_tests::Quiet)
        .await
        .unwrap();
    test.cluster.start(3).await.unwrap();
    assert_rebuilt(&test, &path).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_gives_way_when_commits_need_the_node() {
    let test = cluster(0).await;
    // A copy begins with a checkpoint, so it hangs while the primary's checkpointer does.
    let sql = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
    let checkpointer = test.database(1).run(sql).await.unwrap()[0].parse().unwrap();
    let mut frozen = FrozenProcesses::default();
    frozen.freeze(Process::running(checkpointer).unwrap());
    let is_copying = || async {
        let sql = "SELECT pid FROM pg_stat_progress_basebackup";
        test.database(1).run(sql).await.ok()?.pop()
    };
    let second_fault = async {
        wait_for("the copy", TIMEOUT, is_copying).await;
        test.cluster.kill(3);
        let write = || async { test.database(1).run("INSERT INTO treasure VALUES (0)").await.ok() };
        wait_for("a commit", TIMEOUT, write).await;
    };
    let error = std::thread::scope(|scope| {
        let command = scope.spawn(|| test.conclave(1, &["database", "rebuild", "node2"]));
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(second_fault));
        drop(frozen);
        command.join().unwrap().unwrap_err()
    });
    assert!(error.contains("the copy was interrupted"), "{error}");
    let is_pending_rebuild = |cause: &Value| cause["code"] == "replication_change" && cause["what"] == "node2/postgres";
    test.wait_for_status(1, "the pending rebuild", |status| {
        status["causes"].as_array().unwrap().iter().any(is_pending_rebuild)
    })
    .await;
    test.conclave(1, &["database", "rebuild", "node2", "--cancel"]).unwrap();
    test.cluster.start(3).await.unwrap();
    wait_for_healthy(&test, 1).await;
    assert!(
        !test
            .cluster
            .node(2)
            .data_dir
            .join("postgres/data.before-rebuild")
            .exists()
    );
    assert_lagging_standby_is_reported(&test).await;
}

/// Suspends one WAL sender of a healthy cluster while the primary advances by more than 64 MB.
async fn assert_lagging_standby_is_reported(test: &TestCluster) {
    let database = test.database(1);
    let find_sender = || async {
        let sql = "SELECT pid FROM pg_stat_replication WHERE application_name = 'node3' AND flush_lsn IS NOT NULL";
        database.run(sql).await.ok()?.pop()
    };
    let sender = wait_for("the WAL sender of node3", TIMEOUT, find_sender).await;
    let mut frozen = FrozenProcesses::default();
    frozen.freeze(Process::running(sender.parse().unwrap()).unwrap());
    for _ in 0..6 {
        let write_wal = "SELECT pg_logical_emit_message(true, 'test', repeat('x', 12 << 20))";
        database.run(write_wal).await.unwrap();
    }
    test.wait_for_detail(1, "replication_lag", "node3 is").await;
    frozen.resume();
    wait_for_healthy(test, 1).await;
}
