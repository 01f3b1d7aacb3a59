//! The cluster remembers its target and its passphrase, and a node that differs writes nothing.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;

use conclave_chaos_tests::ledger::DatabaseAccess;
use conclave_chaos_tests::{Scripted, TestCluster};
use conclave_testkit::{Capability, require};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::{Value, json};

use super::{BackupDir, assert_fails, files_below, recovery_point, run, set_section, start, wait_for_causes};
use super::{wait_for_recovery_point, wait_for_sql};

async fn restart_with(test: &TestCluster, node: u8, section: &Value) {
    test.stop(node).await;
    set_section(test, node, section);
    start(test, node).await;
}

async fn make_active(test: &TestCluster, node: u8) {
    let is_tolerant = |status: &Value| status["failure_tolerance"] == 1;
    test.wait_for_status(node, "two standbys", is_tolerant).await;
    run(test, node, &["cluster", "set-active", &format!("node{node}")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_backup_section_is_reported_at_once_and_writes_nothing() {
    check_differing_node(&[Mistake::NoSection]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above covers the report, and `target` in `backup` the other mistakes"]
async fn a_node_that_differs_is_reported_at_once_and_writes_nothing() {
    check_differing_node(&[Mistake::NoSection, Mistake::OtherPassphrase, Mistake::OtherTarget]).await;
}

/// A way in which one node's `backup` section differs from the cluster's.
enum Mistake {
    NoSection,
    OtherPassphrase,
    OtherTarget,
}

async fn check_differing_node(mistakes: &[Mistake]) {
    let backups = BackupDir::new();
    let test = TestCluster::three_with(backups.config(json!({}))).await;
    run(&test, 1, &["backup", "create"]);
    wait_for_recovery_point(&test, 1).await;
    let other = BackupDir::new();
    std::fs::write(other.passphrase_file(), "another passphrase").unwrap();
    let section_and_error = |mistake: &Mistake| match mistake {
        Mistake::NoSection => (Value::Null, "has no `backup` section"),
        Mistake::OtherPassphrase => (
            backups.section(json!({"passphrase_file": other.passphrase_file()})),
            "not the cluster's passphrase",
        ),
        Mistake::OtherTarget => (
            backups.section(json!({"target": other.target()})),
            "Check that it is mounted",
        ),
    };
    for (section, expected) in mistakes.iter().map(section_and_error) {
        restart_with(&test, 3, &section).await;
        let cause = test.wait_for_detail(1, "backup_target_unusable", expected).await;
        assert_eq!(cause["what"], "node3/archive");
        make_active(&test, 3).await;
        let objects = files_below(&backups.target());
        // The previous primary may briefly report that its server has stopped.
        test.wait_for_detail(3, "archive_failing", expected).await;
        assert!(test.conclave(3, &["backup", "create"]).is_err());
        test.assert_status_matches_writes(&[3], &[]).await;
        let (_, metrics) = test.consul(3).get("/metrics").await.unwrap();
        for name in [
            "age_seconds ",
            "lag_seconds ",
            "recovery_point_timestamp_seconds ",
            "target_usable 0",
        ] {
            assert!(
                metrics.contains(&format!("\nconclave_backup_{name}")),
                "{name}: {metrics}"
            );
        }
        // The previous primary may still finish an object of its own timeline.
        let timeline = test.status(3).await.unwrap()["database"]["timeline"].as_u64().unwrap();
        let is_own = |file: &Path| file.to_string_lossy().contains(&format!("/{timeline:08X}"));
        assert!(
            !files_below(&backups.target())
                .iter()
                .any(|file| !objects.contains(file) && is_own(file))
        );
        assert!(!other.target().exists());
        make_active(&test, 1).await;
    }
    restart_with(&test, 3, &backups.section(json!({}))).await;
    wait_for_recovery_point(&test, 3).await;
    wait_for_causes(&test, 3, &[]).await;
    run(&test, 3, &["backup", "verify"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_passphrase_and_the_target_are_changed_as_the_manual_says() {
    let backups = BackupDir::new();
    let test = TestCluster::one_with(backups.config(json!({}))).await;
    check_changes(test, &backups).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above makes the same changes on one node"]
async fn the_passphrase_and_the_target_are_changed_through_standbys() {
    let backups = BackupDir::new();
    let test = TestCluster::three_with(backups.config(json!({}))).await;
    check_changes(test, &backups).await;
}

async fn check_changes(test: TestCluster, backups: &BackupDir) {
    let last_node = test.cluster.size();
    let middle_node = last_node.div_ceil(2);
    let first = run(&test, 1, &["backup", "create"])["id"].take();
    std::fs::write(backups.passphrase_file(), "another passphrase").unwrap();
    test.wait_for_cause(1, "archive_failing").await;
    run(&test, middle_node, &["backup", "change-passphrase"]);
    wait_for_recovery_point(&test, 1).await;
    assert_eq!(run(&test, last_node, &["backup", "verify"])["backup"], first);

    let next = BackupDir::new();
    (1..=last_node).for_each(|node| set_section(&test, node, &next.section(json!({}))));
    assert_fails(&test, 1, &["backup", "create"], "conclave backup change-target");
    assert_eq!(run(&test, 1, &["backup", "change-target"])["encrypted"], true);
    assert_eq!(recovery_point(&test.status(1).await.unwrap()), None);
    run(&test, 1, &["cluster", "restart", "--rolling"]);
    run(&test, 1, &["backup", "create"]);
    assert_eq!(
        run(&test, middle_node, &["backup", "check"])["missing_features"],
        json!([])
    );
    wait_for_recovery_point(&test, 1).await;
    wait_for_causes(&test, 1, &[]).await;

    (1..=last_node).for_each(|node| set_section(&test, node, &Value::Null));
    assert_fails(&test, 1, &["backup", "disable"], "still have a `backup` section");
    run(&test, 1, &["cluster", "restart", "--rolling"]);
    test.wait_for_cause(1, "archive_failing").await;
    run(&test, 1, &["backup", "disable"]);
    wait_for_causes(&test, 1, &[]).await;
    let access = DatabaseAccess::new(&test.cluster).await;
    for node in 1..=last_node {
        let server = access.connect_directly(node).await.unwrap();
        wait_for_sql(&server, "NOT EXISTS (SELECT FROM pg_replication_slots)").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_reaches_a_share_that_is_mounted_late() {
    let backups = BackupDir::new();
    let test = TestCluster::one_with(backups.config(json!({}))).await;
    run(&test, 1, &["backup", "create"]);
    let unmounted = backups.0.path().join("unmounted");
    std::fs::rename(backups.target(), &unmounted).unwrap();
    std::fs::create_dir(backups.target()).unwrap();
    let deployment = Scripted::create(&test.client(1), "meanwhile").await;
    deployment.run(&test.client(1), "echo kept > state").await;
    restart_with(&test, 1, &backups.section(json!({}))).await;
    test.wait_for_cause(1, "archive_failing").await;
    // The cluster is production although it could not read its claim.
    assert_eq!(test.log(1).matches(super::CLAIM_TIMEOUT_MESSAGE).count(), 1);
    assert!(test.is_ready(1).await);
    deployment.run(&test.client(1), "grep kept state").await;
    // This fails unless the directory is still empty.
    std::fs::rename(&unmounted, backups.target()).unwrap();
    wait_for_recovery_point(&test, 1).await;
    assert!(run(&test, 1, &["backup", "verify"])["files"].as_u64() > Some(0));
}

/// A file system whose server never responds, like a hard NFS mount in an outage.
struct HungShare<'a> {
    path: &'a Path,
    _device: File,
}

impl<'a> HungShare<'a> {
    fn mount(path: &'a Path) -> Self {
        let device = File::options().read(true).write(true).open("/dev/fuse").unwrap();
        let options = format!(
            "fd={},rootmode=40000,user_id=0,group_id=0,allow_other",
            device.as_raw_fd()
        );
        mount(
            Some("silent"),
            path,
            Some("fuse"),
            MsFlags::empty(),
            Some(options.as_str()),
        )
        .unwrap();
        Self { path, _device: device }
    }
}

impl Drop for HungShare<'_> {
    fn drop(&mut self) {
        umount2(self.path, MntFlags::MNT_DETACH).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_target_is_reported_and_blocks_nothing_else() {
    if !require(Capability::Namespaces) || !require(Capability::File("/dev/fuse".as_ref())) {
        return;
    }
    let test = TestCluster::minimal(1).await;
    // The sandbox of operations has a rule for each entry of a parent of `data_dir`.
    let target = test.dir().join("share");
    let backups = BackupDir::new();
    let section = backups.section(json!({"target": target, "segment_seconds": 1}));
    restart_with(&test, 1, &section).await;
    run(&test, 1, &["backup", "create"]);
    let share = HungShare::mount(&target);
    test.wait_for_detail(1, "archive_failing", "not responding").await;
    test.api(1).assert_rejected("GET /backups", Value::Null, &["503"]).await;
    test.stop(1).await;
    start(&test, 1).await;
    assert!(test.log(1).contains(super::CLAIM_TIMEOUT_MESSAGE));
    Scripted::create(&test.client(1), "meanwhile")
        .await
        .run(&test.client(1), "echo kept > state")
        .await;
    drop(share);
    wait_for_recovery_point(&test, 1).await;
    run(&test, 1, &["backup", "verify"]);
}
