//! Each remedy of docs/operations/backup.md#a-full-target works while the target has no free block.

use std::io::Write;

use conclave_chaos_tests::TestCluster;
use conclave_chaos_tests::resources::pseudo_random_bytes;
use conclave_testkit::{Capability, require};
use nix::mount::{MsFlags, mount};
use serde_json::{Value, json};

use super::{BackupDir, assert_fails, files_below, run, start, wait_for_causes, wait_for_recovery_point, wipe};

struct SmallTarget {
    test: TestCluster,
    backups: BackupDir,
}

impl SmallTarget {
    async fn start() -> Self {
        let backups = BackupDir::new();
        std::fs::create_dir(backups.target()).unwrap();
        mount(
            Some("tmpfs"),
            &backups.target(),
            Some("tmpfs"),
            MsFlags::empty(),
            Some("size=48m"),
        )
        .unwrap();
        let test = TestCluster::one_with(backups.config(json!({}))).await;
        let target = Self { test, backups };
        target.put_file("kept", 1);
        target.backup(&["create"]);
        target
    }

    fn backup(&self, arguments: &[&str]) -> Value {
        run(&self.test, 1, &[&["backup"], arguments].concat())
    }

    fn put_file(&self, name: &str, mebibytes: u8) {
        let file = self.test.dir().join(name);
        std::fs::write(
            &file,
            pseudo_random_bytes(mebibytes.into(), usize::from(mebibytes) << 20),
        )
        .unwrap();
        let path = format!("global-resources/{name}");
        run(&self.test, 1, &["files", "put", file.to_str().unwrap(), &path]);
    }

    fn remove_file(&self, name: &str) {
        run(&self.test, 1, &["files", "rm", &format!("global-resources/{name}")]);
    }

    /// Uses up the remaining space with a file that does not belong to the cluster.
    fn fill(&self) {
        let mut filler = std::fs::File::create(self.backups.target().join("filler")).unwrap();
        while filler.write_all(&[1; 4096]).is_ok() {}
    }

    async fn assert_backups_fail(&self) {
        self.test.wait_for_cause(1, "archive_failing").await;
        assert_fails(&self.test, 1, &["backup", "create"], "No space left");
    }

    async fn assert_backups_work(&self) {
        self.backup(&["create"]);
        wait_for_recovery_point(&self.test, 1).await;
        assert!(self.backup(&["verify"])["files"].as_u64() > Some(0));
        wait_for_causes(&self.test, 1, &[]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_target_recovers_when_deleted_files_are_dropped() {
    if !require(Capability::Namespaces) {
        return;
    }
    let target = SmallTarget::start().await;
    // One temporary file is archived completely, and the other one does not fit.
    target.put_file("archived", 12);
    wait_for_recovery_point(&target.test, 1).await;
    let mut chunks = files_below(&target.backups.target());
    chunks.retain(|file| file.iter().any(|component| component == "chunks"));
    target.fill();
    target.put_file("waiting", 13);
    target.assert_backups_fail().await;
    target.remove_file("archived");
    target.remove_file("waiting");
    target.backup(&["prune", "--keep", "1"]);
    assert!(
        chunks.iter().all(|chunk| chunk.exists()),
        "an ordinary pruning keeps the history"
    );
    target.backup(&["prune", "--keep", "1", "--drop-file-history"]);
    assert!(chunks.iter().any(|chunk| !chunk.exists()));
    target.assert_backups_work().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above covers the cleanup"]
async fn a_full_target_can_be_claimed_and_recovers_when_old_backups_are_pruned() {
    if !require(Capability::Namespaces) {
        return;
    }
    let target = SmallTarget::start().await;
    target.backup(&["create"]);
    target.backup(&["create"]);
    wipe(&target.test).await;
    target.fill();
    target.backup(&["restore"]);
    start(&target.test, 1).await;
    target.backup(&["claim"]);
    target.assert_backups_fail().await;
    target.backup(&["prune", "--keep", "1"]);
    target.assert_backups_work().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the first test covers the cleanup"]
async fn a_full_target_recovers_with_more_space_or_without_any_backup() {
    if !require(Capability::Namespaces) {
        return;
    }
    let target = SmallTarget::start().await;
    target.fill();
    target.assert_backups_fail().await;
    // A stop waits only for a limited time, and a stopped cluster keeps its backups.
    target.test.stop(1).await;
    assert!(target.test.log(1).contains("failed to archive the last writes"));
    assert_fails(
        &target.test,
        1,
        &["backup", "prune", "--delete-all-backups"],
        "nothing was removed",
    );
    std::fs::remove_file(target.backups.target().join("filler")).unwrap();
    start(&target.test, 1).await;
    target.assert_backups_work().await;

    target.backup(&["prune", "--keep", "1"]);
    target.put_file("temporary", 5);
    wait_for_recovery_point(&target.test, 1).await;
    target.remove_file("temporary");
    target.fill();
    target.assert_backups_fail().await;
    target.backup(&["prune", "--delete-all-backups"]);
    target.assert_backups_work().await;
}
