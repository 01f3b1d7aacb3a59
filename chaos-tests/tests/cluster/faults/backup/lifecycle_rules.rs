//! Rules that expire old objects in the target do no harm, or are reported.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime};

use conclave_chaos_tests::{Scripted, TestCluster};
use serde_json::json;

use super::{BackupDir, files_below, run, start, wait_for_causes, wait_for_condition, wait_for_recovery_point, wipe};

const MONTH: Duration = Duration::from_secs(30 * 24 * 3600);

async fn start_with_backup(backups: &BackupDir) -> (TestCluster, Scripted) {
    let test = TestCluster::one_with(backups.config(json!({}))).await;
    let shop = Scripted::create(&test.client(1), "shop").await;
    shop.run(
        &test.client(1),
        "head -c 1M /dev/urandom > state; sha256sum state > sum",
    )
    .await;
    run(&test, 1, &["backup", "create"]);
    wait_for_recovery_point(&test, 1).await;
    (test, shop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_backup_depends_on_no_old_object() {
    let backups = BackupDir::new();
    let (test, shop) = start_with_backup(&backups).await;
    test.stop(1).await;
    let month_ago = SystemTime::from(conclave_runtime::clock::now()) - MONTH;
    for file in files_below(&backups.target()) {
        File::open(file).unwrap().set_modified(month_ago).unwrap();
    }
    start(&test, 1).await;
    run(&test, 1, &["backup", "create"]);
    wait_for_recovery_point(&test, 1).await;
    wipe(&test).await;

    for file in files_below(&backups.target()) {
        if file.metadata().unwrap().modified().unwrap() < month_ago + MONTH / 2 {
            std::fs::remove_file(file).unwrap();
        }
    }
    run(&test, 1, &["backup", "restore"]);
    start(&test, 1).await;
    shop.run(&test.client(1), "sha256sum -c sum").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_puts_back_every_kind_of_object_that_it_still_has() {
    let backups = BackupDir::new();
    let (test, _) = start_with_backup(&backups).await;
    let objects_of = |kind: &str| {
        let is_of_kind = |file: &Path| file.iter().any(|part| part == kind);
        files_below(&backups.target())
            .into_iter()
            .filter(move |file| is_of_kind(file))
            .collect::<Vec<_>>()
    };
    for kind in ["target.json", "owner.json", "keys", "chunks"] {
        let objects = objects_of(kind);
        assert!(!objects.is_empty(), "{kind}");
        objects.iter().for_each(|file| std::fs::remove_file(file).unwrap());
        wait_for_condition(kind, || !objects_of(kind).is_empty()).await;
    }
    wait_for_recovery_point(&test, 1).await;
    run(&test, 1, &["backup", "verify"]);

    // Only a new backup replaces a part of a base backup.
    let is_part = |file: &&std::path::PathBuf| file.extension().is_none_or(|extension| extension != "json");
    std::fs::remove_file(objects_of("base").iter().find(is_part).unwrap()).unwrap();
    test.wait_for_cause(1, "backup_unreadable").await;
    run(&test, 1, &["backup", "create", "--keep", "1"]);
    wait_for_causes(&test, 1, &[]).await;
}
