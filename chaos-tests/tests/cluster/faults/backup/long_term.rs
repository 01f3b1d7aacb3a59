//! A monthly backup restores its own time, and the target does not keep the changes that followed it.

use conclave_chaos_tests::TestCluster;
use serde_json::{Value, json};

use super::{BackupDir, api, assert_fails, files_below, run, start, wait_for_causes, wait_for_recovery_point};

const FILE: &str = "global-resources/version";
const MONTHLY: &str = "20200101T020000Z";
const EXPIRED: &str = "20200102T020000Z";

async fn write(test: &TestCluster, secret: &str, content: &[u8]) {
    let body = json!({"value": secret, "update_if_exists": true});
    api(test, 1, "PUT", "secrets/version", body).await;
    let file = test.dir().join("version");
    std::fs::write(&file, content).unwrap();
    run(test, 1, &["files", "put", file.to_str().unwrap(), FILE]);
}

/// Creates a backup, and gives it the ID of an earlier day.
fn create_dated(test: &TestCluster, backups: &BackupDir, id: &str) {
    let created = run(test, 1, &["backup", "create"]);
    let base = backups
        .target()
        .join(created["system_id"].as_str().unwrap())
        .join("base");
    let directory = base.join(created["id"].as_str().unwrap());
    let manifest_file = directory.join("manifest.json");
    let mut manifest: Value = serde_json::from_slice(&std::fs::read(&manifest_file).unwrap()).unwrap();
    manifest["id"] = json!(id);
    std::fs::write(manifest_file, manifest.to_string()).unwrap();
    std::fs::rename(directory, base.join(id)).unwrap();
}

fn has_large_chunk(backups: &BackupDir) -> bool {
    let mut files = files_below(&backups.target()).into_iter();
    files.any(|file| file.iter().any(|part| part == "chunks") && file.metadata().is_ok_and(|meta| meta.len() > 30_000))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_monthly_backup_outlives_the_changes_after_it_and_is_restored() {
    let backups = BackupDir::unencrypted();
    let test = TestCluster::one_with(backups.config(json!({}))).await;
    run(&test, 1, &["cluster", "settings", "set", "backup.keep_monthly", "12"]);
    let fewer = ["cluster", "settings", "unset", "backup.keep_monthly"];
    assert_fails(&test, 1, &fewer, "--accept-data-loss");

    write(&test, "january", b"january").await;
    create_dated(&test, &backups, MONTHLY);
    api(&test, 1, "PUT", "secrets/later", json!({"value": "later"})).await;
    wait_for_recovery_point(&test, 1).await;
    let incompressible: Vec<u8> = (0..100_000).map(|_| rand::random()).collect();
    write(&test, "between", &incompressible).await;
    let between = wait_for_recovery_point(&test, 1).await.to_string();
    assert!(has_large_chunk(&backups));
    write(&test, "today", b"today").await;
    create_dated(&test, &backups, EXPIRED);
    wait_for_recovery_point(&test, 1).await;
    run(&test, 1, &["backup", "create"]);

    let prune = ["backup", "prune", "--keep", "1"];
    assert_eq!(run(&test, 1, &prune)["backups"], json!([EXPIRED]));
    assert!(!has_large_chunk(&backups));
    assert_eq!(run(&test, 1, &prune)["changed"], false);
    let oldest = &run(&test, 1, &["backup", "list"])["databases"][0]["backups"][0];
    assert_eq!((&oldest["id"], &oldest["long_term"]), (&json!(MONTHLY), &json!(true)));
    run(&test, 1, &["backup", "verify", "--backup", MONTHLY]);
    wait_for_causes(&test, 1, &[]).await;

    test.stop(1).await;
    let restore = ["backup", "restore", "--replace-database"];
    assert_fails(&test, 1, &[&restore[..], &["--to-time", &between]].concat(), MONTHLY);
    let restored = run(&test, 1, &[&restore[..], &["--backup", MONTHLY]].concat());
    assert_eq!(restored["files_uncertain_until"], Value::Null);
    start(&test, 1).await;
    assert_eq!(test.api(1).column("/secrets", "key").await, ["version"]);
    assert_eq!(test.api(1).get("/secrets/version").await["value"], "january");
    assert_eq!(
        run(&test, 1, &["files", "ls", "global-resources"])["entries"][0]["size"],
        7
    );
}
