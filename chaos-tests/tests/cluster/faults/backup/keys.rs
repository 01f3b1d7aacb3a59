//! A backup never lacks the keys of its secrets unnoticed.

use conclave_chaos_tests::TestCluster;
use serde_json::{Value, json};

use super::{BackupDir, PASSPHRASE, assert_fails, files_below, run, start, wait_for_causes};
use super::{wait_for_recovery_point, wipe};

const LACKS_KEYS: &str = "recovery_point_late cluster/backup";

async fn put_secret(test: &TestCluster, key: &str) {
    test.api(1)
        .send(&format!("PUT /secrets/{key}"), json!({"value": "sesame"}))
        .await;
}

async fn assert_readable(test: &TestCluster, key: &str) {
    assert_eq!(test.api(1).get(&format!("/secrets/{key}")).await["value"], "sesame");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_target_without_a_passphrase_is_reported_and_restores_only_with_its_keys() {
    let backups = BackupDir::unencrypted();
    let test = TestCluster::one_with(backups.config(json!({"passphrase_file": null}))).await;
    let first_day = test.dir().join("state").display().to_string();
    run(&test, 1, &["cluster", "backup", &first_day]);
    put_secret(&test, "password").await;
    run(&test, 1, &["backup", "create"]);
    let point = wait_for_recovery_point(&test, 1).await;
    let status = wait_for_causes(&test, 1, &[LACKS_KEYS]).await;
    let why = status["causes"][0]["why"].as_str().unwrap();
    assert!(why.contains("no passphrase"), "{why}");
    run(&test, 1, &["secrets", "rotate-key"]);
    wait_for_recovery_point(&test, 1).await;

    wipe(&test).await;
    assert_fails(&test, 1, &["backup", "restore"], "needs `backup.passphrase_file`");
    run(&test, 1, &["cluster", "init"]);
    assert_fails(&test, 1, &["backup", "restore"], "--allow-missing-keys");

    wipe(&test).await;
    run(&test, 1, &["cluster", "restore", &first_day]);
    run(&test, 1, &["backup", "restore", "--to-time", &point.to_string()]);
    start(&test, 1).await;
    assert_readable(&test, "password").await;

    wipe(&test).await;
    run(&test, 1, &["cluster", "restore", &first_day]);
    assert_fails(
        &test,
        1,
        &["backup", "restore"],
        "cannot decrypt 1 values in the database: the value of the secret",
    );
    run(&test, 1, &["backup", "restore", "--allow-missing-keys"]);
    start(&test, 1).await;
    test.wait_for_cause(1, "secrets_unreadable").await;
    test.api(1).send("DELETE /secrets/password", Value::Null).await;
    let is_cleared = |status: &Value| !status["causes"].to_string().contains("secrets_unreadable");
    test.wait_for_status(1, "the end of the warning", is_cleared).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unencrypted_target_restores_with_the_newest_keys_that_the_passphrase_opens() {
    let backups = BackupDir::unencrypted();
    // The file of an upgraded node still has the key with which version 0.6 chose such a target.
    let test = TestCluster::one_with(backups.config(json!({"encrypt": false}))).await;
    put_secret(&test, "password").await;
    run(&test, 1, &["backup", "create"]);
    let mut old_keys = files_below(&backups.target());
    old_keys.retain(|file| file.parent().unwrap().ends_with("keys"));
    let old_keys = old_keys.into_iter().max().unwrap();
    let old_content = std::fs::read(&old_keys).unwrap();
    std::fs::write(backups.passphrase_file(), "another passphrase").unwrap();
    run(&test, 1, &["backup", "change-passphrase"]);
    let is_verified = || test.conclave(1, &["backup", "verify"]).is_ok();
    super::wait_for_condition("keys under the new passphrase", is_verified).await;
    wipe(&test).await;
    // The node may have pruned the keys under the first passphrase by now.
    std::fs::write(old_keys, old_content).unwrap();
    std::fs::write(backups.passphrase_file(), PASSPHRASE).unwrap();

    // A backup of a PostgreSQL version that is not installed is not mistaken for a damaged one.
    let manifest = files_below(&backups.target())
        .into_iter()
        .find(|file| file.ends_with("manifest.json"))
        .unwrap();
    let original = std::fs::read(&manifest).unwrap();
    let mut changed: Value = serde_json::from_slice(&original).unwrap();
    changed["postgres_version"] = "39".into();
    std::fs::write(&manifest, changed.to_string()).unwrap();
    for command in ["verify", "restore"] {
        assert_fails(&test, 1, &["backup", command], "Install the package postgresql-39");
    }
    assert!(!test.cluster.node(1).data_dir.exists());
    std::fs::write(&manifest, original).unwrap();

    assert!(run(&test, 1, &["backup", "restore"])["skipped_keys"].as_u64() > Some(0));
    start(&test, 1).await;
    assert_readable(&test, "password").await;
}
