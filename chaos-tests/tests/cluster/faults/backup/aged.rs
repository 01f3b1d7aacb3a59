//! A cluster with hundreds of timelines, full WAL retention and a renewed CA.

use conclave_chaos_tests::{TestCluster, aged};
use serde_json::json;

use super::{BackupDir, TIMEOUT, api, files_below, run, start, wait_for, wait_for_recovery_point, wipe};

fn history_files(directory: &std::path::Path) -> usize {
    let files = files_below(directory);
    files
        .iter()
        .filter(|file| file.extension().is_some_and(|extension| extension == "history"))
        .count()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_aged_cluster_fails_over_and_is_restored_without_its_past_timelines() {
    let backups = BackupDir::new();
    let test = TestCluster::aged(backups.config(json!({}))).await;
    run(&test, 1, &["backup", "create", "--keep", "1"]);
    let churn = "CREATE TABLE churn WITH (autovacuum_enabled = off) AS SELECT generate_series(1, 50000) AS number;
        DELETE FROM churn WHERE number < 20000";
    test.database(1).run(churn).await.unwrap();

    test.cluster.kill(1);
    test.assert_status_matches_loss_of(1).await;
    start(&test, 1).await;
    test.cluster.wait_healthy(1, TIMEOUT).await.unwrap();
    test.wait_for_recovery(1).await;
    let wal = test.cluster.node(1).data_dir.join("postgres/data/pg_wal");
    assert!(history_files(&wal) <= 3, "{} history files", history_files(&wal));
    let database = test.database(1);
    let is_vacuumed = || async {
        let rows = database.run("SELECT pg_stat_get_vacuum_count('churn'::regclass)").await;
        rows.ok().filter(|counts| counts[0] != "0")
    };
    wait_for("a vacuum of the table", TIMEOUT, is_vacuumed).await;

    api(&test, 1, "PUT", "secrets/last", json!({"value": "kept"})).await;
    wait_for_recovery_point(&test, 1).await;
    assert_eq!(history_files(&backups.target()), 2);
    wipe(&test).await;
    assert!(run(&test, 1, &["backup", "restore"])["timeline"].as_u64() > Some(aged::TIMELINE.into()));
    start(&test, 1).await;
    assert_eq!(test.api(1).get("/secrets/last").await["value"], "kept");
}
