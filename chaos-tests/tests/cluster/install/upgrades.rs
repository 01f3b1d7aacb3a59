//! Upgrades of Conclave, PostgreSQL and RabbitMQ. `deploy/test --extended` obtains the other versions.

use std::cell::Cell;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_chaos_tests::{Quiet, TestCluster, cached, call, package_dir, program, wait_for};
use conclave_localcluster::run_demo;
use serde_json::{Map, Value, json};

use crate::faults::backup::set_section;

const TIMEOUT: Duration = Duration::from_secs(120);

async fn tenant_request(test: &TestCluster, number: u8, method: &str, name: &str) -> Result<Value, String> {
    call(
        &test.client(number),
        method,
        &format!("/api/v3.1/tenants/{name}"),
        Value::Null,
    )
    .await
}

pub(super) async fn start(test: &TestCluster, number: u8) {
    test.cluster
        .start(number)
        .await
        .unwrap_or_else(|error| test.fail(&error));
    test.cluster
        .wait_serving(number, TIMEOUT)
        .await
        .unwrap_or_else(|error| test.fail(&error));
}

pub(super) async fn wait_healthy(test: &TestCluster) {
    test.cluster
        .wait_healthy(1, TIMEOUT)
        .await
        .unwrap_or_else(|error| test.fail(&error));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of release 1: deploy/test --extended"]
async fn release_1_makes_backups_that_restore() {
    restore_backup_of(1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of release 2: deploy/test --extended"]
async fn release_2_makes_backups_that_restore() {
    restore_backup_of(2).await;
}

/// The regular tests restore recorded backups of the later releases.
async fn restore_backup_of(release: u8) {
    let (test, dir) = start_with_script(&release_script(release)).await;
    let run = |arguments: &[&str]| test.conclave(1, arguments).unwrap_or_else(|error| test.fail(&error));
    for number in 1..=3 {
        test.stop(number).await;
        set_section(
            &test,
            number,
            &json!({"target": test.dir().join("backups"), "segment_seconds": 1}),
        );
        start(&test, number).await;
        wait_healthy(&test).await;
    }
    tenant_request(&test, 1, "POST", "kept").await.unwrap();
    let state = test.dir().join("state").display().to_string();
    run(&["cluster", "backup", &state]);
    run(&["backup", "create"]);
    test.cluster.down(false, &Quiet).await.unwrap();
    std::fs::remove_dir_all(test.cluster.node(1).data_dir).unwrap();

    install_this_build(&dir);
    run(&["cluster", "restore", &state]);
    assert_eq!(run(&["backup", "restore"])["held"], true);
    start(&test, 1).await;
    tenant_request(&test, 1, "GET", "kept").await.unwrap();
    run(&["backup", "claim"]);
    run(&["backup", "create"]);
}

/// Returns a script that runs the program of a release.
pub(super) fn release_script(release: u8) -> String {
    let program = cached(&format!("release-{release}/conclave"));
    let program = program.display();
    if release > 1 {
        return format!("#!/bin/sh\nexec '{program}' \"$@\"\n");
    }
    // Release 1 supports neither the `operations` key that local clusters set nor a join token in the environment.
    format!(
        r#"#!/bin/sh
for word; do case $word in *.yaml) sed -i '/^operations:/d; /^  python:/d' "$word";; esac; done
exec '{program}' "$@" ${{CONCLAVE_JOIN_TOKEN:+--token "$CONCLAVE_JOIN_TOKEN"}}
"#
    )
}

/// Writes a script as the program `conclave` in a directory, and returns its path.
pub(super) fn install_script(dir: &Path, script: &str) -> PathBuf {
    let installed = dir.join("conclave");
    std::fs::write(&installed, script).unwrap();
    std::fs::set_permissions(&installed, Permissions::from_mode(0o755)).unwrap();
    installed
}

pub(super) async fn start_with_script(wrapper_script: &str) -> (TestCluster, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let installed = install_script(dir.path(), wrapper_script);
    (TestCluster::three_with_program(&installed, Map::new()).await, dir)
}

fn install_this_build(dir: &tempfile::TempDir) {
    let installed = dir.path().join("conclave");
    std::fs::remove_file(&installed).unwrap();
    std::fs::copy(program(), &installed).unwrap();
}

/// Runs `work` while a client writes through all nodes in turn, and asserts that no acknowledged write is lost.
pub(super) async fn assert_no_writes_lost_during(test: &TestCluster, work: impl Future<Output = ()>) {
    // A test may call this function several times.
    let started = conclave_runtime::clock::now().as_millisecond();
    let is_done = Cell::new(false);
    let work = async {
        work.await;
        is_done.set(true);
    };
    let write = async {
        let mut acknowledged = Vec::new();
        for (count, number) in (1..=3).cycle().enumerate().take_while(|_| !is_done.get()) {
            let name = format!("tenant-{started}-{count}");
            if tenant_request(test, number, "POST", &name).await.is_ok() {
                acknowledged.push(name);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        acknowledged
    };
    let ((), acknowledged) = tokio::join!(work, write);
    assert!(!acknowledged.is_empty());
    for name in acknowledged {
        tenant_request(test, 1, "GET", &name).await.unwrap();
    }
}

/// Restarts a node with the newer PostgreSQL configured, and returns its major version.
async fn install_newer_postgres(test: &TestCluster, number: u8) -> String {
    let newer = std::env::var("CONCLAVE_NEWER_POSTGRES")
        .expect("set CONCLAVE_NEWER_POSTGRES to the bin directory of a newer PostgreSQL");
    test.stop(number).await;
    test.configure(number, &format!("postgres_bin_dir: {newer}\n"));
    start(test, number).await;
    wait_healthy(test).await;
    wait_for("the newer version in the status", TIMEOUT, || async {
        let status = test.client(1).get_status("/v1/cluster/status").await.ok()?;
        let details = &status["nodes"][usize::from(number) - 1]["report"]["parts"]["postgres"]["details"];
        Some(details["newer_version"].as_u64()?.to_string())
    })
    .await
}

async fn runs_postgres_version(test: &TestCluster, version: &str) -> bool {
    wait_healthy(test).await;
    test.database(1).run("SHOW server_version").await.unwrap()[0].starts_with(version)
}

/// Runs `conclave database upgrade` without blocking the test, and returns its output or its error message.
async fn upgrade_database(test: &TestCluster) -> Result<Value, String> {
    let mut command = test.cluster.command(1);
    command.args(["database", "upgrade", "--json", "--config"]);
    command.arg(test.cluster.layout().node(1).config_file());
    let output = tokio::process::Command::from(command).output().await.unwrap();
    serde_json::from_slice(&output.stdout).map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a newer PostgreSQL: deploy/test --extended"]
async fn the_database_is_upgraded_through_a_standby_or_left_unchanged() {
    let test = TestCluster::three().await;
    let set_active = |number| {
        let moved = test.conclave(1, &["cluster", "set-active", &format!("node{number}")]);
        moved.unwrap_or_else(|error| test.fail(&error));
    };
    assert_no_writes_lost_during(&test, async {
        let version = install_newer_postgres(&test, 1).await;
        assert!(
            upgrade_database(&test)
                .await
                .unwrap_err()
                .contains("node2 has no newer")
        );
        install_newer_postgres(&test, 2).await;
        install_newer_postgres(&test, 3).await;

        set_active(1);
        wait_healthy(&test).await;
        test.database(1).run("CREATE TABLE odd (name regproc)").await.unwrap();
        let rejected = upgrade_database(&test).await.unwrap_err();
        assert!(
            rejected.contains("keeps running unchanged") && rejected.contains("reg*"),
            "{rejected}"
        );
        assert!(!runs_postgres_version(&test, &version).await);
        test.database(1).run("DROP TABLE odd").await.unwrap();

        // Node 2 is killed once while it fills the new database, and once after that database has replaced its data
        // directory.
        let postgres = test.cluster.node(2).data_dir.join("postgres");
        let is_filling = || postgres.join("upgrade/data/postmaster.pid").exists();
        let is_replaced =
            || std::fs::read_to_string(postgres.join("data/PG_VERSION")).is_ok_and(|text| text.trim() == version);
        for is_kill_point in [&is_filling as &dyn Fn() -> bool, &is_replaced] {
            set_active(1);
            wait_healthy(&test).await;
            let kill = async {
                wait_for("the upgrade", TIMEOUT, || async { is_kill_point().then_some(()) }).await;
                test.cluster.manager(2).unwrap().kill().await.unwrap();
            };
            let (interrupted, ()) = tokio::join!(upgrade_database(&test), kill);
            assert!(interrupted.unwrap_err().contains("keeps running unchanged"));
            start(&test, 2).await;
            assert!(!runs_postgres_version(&test, &version).await && !postgres.join("upgrade").exists());
        }

        let upgraded = upgrade_database(&test).await.unwrap_or_else(|error| test.fail(&error));
        println!("upgraded in {} ms", upgraded["milliseconds"]);
        for number in [3, 1, 2] {
            assert!(runs_postgres_version(&test, &version).await);
            set_active(number);
        }
        test.cluster.kill(2);
        test.assert_status_matches_loss_of(2).await;
        start(&test, 2).await;
        assert!(runs_postgres_version(&test, &version).await);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a newer PostgreSQL: deploy/test --extended"]
async fn the_database_of_a_single_node_is_upgraded_offline() {
    check_offline_upgrade(false, "1MB").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a newer PostgreSQL: deploy/test --extended"]
async fn the_database_keeps_its_large_wal_segments_in_an_upgrade() {
    check_offline_upgrade(true, "16MB").await;
}

async fn check_offline_upgrade(large_wal_segments: bool, expected_size: &str) {
    let mut config = conclave_chaos_tests::database_only();
    config.insert("database".into(), json!({"large_wal_segments": large_wal_segments}));
    let test = TestCluster::one_with(config).await;
    let version = install_newer_postgres(&test, 1).await;
    tenant_request(&test, 1, "POST", "before").await.unwrap();
    assert!(
        upgrade_database(&test)
            .await
            .unwrap_err()
            .contains("in a single-node cluster")
    );
    test.stop(1).await;
    let postgres = test.cluster.node(1).data_dir.join("postgres");
    let version_in = |directory: &str| std::fs::read_to_string(postgres.join(directory).join("PG_VERSION")).unwrap();
    let old_version = version_in("data");
    upgrade_database(&test).await.unwrap();
    assert_eq!(version_in("data.old"), old_version);
    assert_eq!(upgrade_database(&test).await.unwrap()["changed"], false);
    start(&test, 1).await;
    assert!(runs_postgres_version(&test, &version).await);
    assert_eq!(
        test.database(1).run("SHOW wal_segment_size").await.unwrap(),
        [expected_size]
    );
    tenant_request(&test, 1, "GET", "before").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a newer RabbitMQ: deploy/test --extended"]
async fn the_brokers_are_upgraded_to_a_newer_rabbitmq() {
    let newer = std::env::var("CONCLAVE_NEWER_RABBITMQ")
        .expect("set CONCLAVE_NEWER_RABBITMQ to the directory of a newer RabbitMQ");
    let test = TestCluster::three().await;
    for number in 1..=3 {
        test.stop(number).await;
        test.configure(number, &format!("rabbitmq_dir: {newer}\n"));
        start(&test, number).await;
        wait_healthy(&test).await;
        let broker = test.cluster.broker(number).unwrap().pid;
        let environment = std::fs::read_to_string(format!("/proc/{broker}/environ")).unwrap();
        assert!(environment.contains(&format!("RABBITMQ_HOME={newer}")), "{environment}");
    }
    let example = package_dir().join("../docs/examples/hello-world");
    run_demo(
        &test.client(1),
        &example,
        json!({"work_dir": test.dir().join("page")}),
        &Quiet,
    )
    .await
    .unwrap();
}
