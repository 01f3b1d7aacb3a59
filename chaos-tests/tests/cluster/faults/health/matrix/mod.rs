//! Each process, disk and external service that a node uses is killed, hung and slowed in turn.
//!
//! In each cell, the cluster recovers automatically, or names a cause whose remedy the test then applies. The status
//! and the readiness must agree with what a client experiences. `faults::database::external` has the row of the
//! external database.

mod partial_faults;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::disks::{self, FrozenDisk};
use conclave_chaos_tests::suspended_processes::{FrozenProcesses, while_slow};
use conclave_chaos_tests::{Scripted, TestCluster, database_only, wait_for};
use conclave_runtime::process::{Process, Signal, find};
use conclave_testkit::{TestServer, free_port};
use serde_json::{Map, Value, json};

use super::{ALL, TIMEOUT, has_cause, make_active, others, wait_for_healthy};
use crate::api::resources::ldap::{create_certificate, start_slapd};
use crate::faults::backup::BackupDir;

/// A slowed process stands for this long at a time, which is below every timeout.
const PROCESS_STOP_TIME: Duration = Duration::from_millis(160);
const DISK_STOP_TIME: Duration = Duration::from_millis(800);

/// Suspends a process and its children.
fn freeze(process: Process) -> FrozenProcesses {
    let mut frozen = FrozenProcesses::default();
    frozen.freeze_postgres(process);
    frozen
}

fn freeze_only(process: Process) -> FrozenProcesses {
    let mut frozen = FrozenProcesses::default();
    frozen.freeze(process);
    frozen
}

/// Checks that all nodes are healthy, accept writes and run operations.
async fn assert_works(test: &TestCluster, work: &Scripted, cell: &str) {
    println!("checking the recovery from: {cell}");
    test.assert_status_matches_writes(&ALL, &[]).await;
    test.wait_for_recovery(1).await;
    work.run_on_each(&test.client(1), &ALL, "true").await;
}

/// Tests the row of a server that its manager supervises. Each cell must heal without the test's help.
async fn check_supervised(test: &TestCluster, name: &str, server: impl Fn() -> Option<Process>, cause: Option<&str>) {
    let work = Scripted::create(&test.client(1), "work").await;
    let running = async || wait_for(name, TIMEOUT, || async { server() }).await;
    let replaced = async |old: Process| {
        let is_replaced = || async { server().filter(|new| new.pid != old.pid) };
        wait_for(&format!("a new {name}"), TIMEOUT * 2, is_replaced).await;
    };
    make_active(test, 1).await;
    let killed = running().await;
    killed.signal(Signal::SIGKILL);
    replaced(killed).await;
    assert_works(test, &work, &format!("{name} killed")).await;

    make_active(test, 1).await;
    let hung = running().await;
    let frozen = freeze(hung);
    if let Some(code) = cause {
        test.wait_for_cause(2, code).await;
    }
    test.assert_status_matches_writes(&ALL, &[]).await;
    replaced(hung).await;
    assert_works(test, &work, &format!("{name} hung")).await;
    drop(frozen);

    make_active(test, 1).await;
    let slowed = running().await;
    while_slow(
        PROCESS_STOP_TIME,
        || freeze(slowed),
        test.assert_status_matches_writes(&ALL, &[]),
    )
    .await;
    assert_works(test, &work, &format!("{name} slowed")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended matrix"]
async fn postgres() {
    let test = TestCluster::minimal(3).await;
    check_supervised(&test, "PostgreSQL", || test.cluster.postmaster(1), None).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended matrix"]
async fn rabbitmq() {
    let test = TestCluster::three().await;
    check_supervised(&test, "RabbitMQ", || test.cluster.broker(1), Some("broker_unavailable")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended matrix"]
async fn influxdb() {
    let test = TestCluster::three().await;
    let manager = test.cluster.manager(1).unwrap().pid;
    let is_server =
        |process: &Process| process.name().as_deref() == Some("influxd") && process.parent() == Some(manager);
    check_supervised(&test, "InfluxDB", || find(is_server).pop(), Some("metrics_unavailable")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended matrix"]
async fn worker() {
    let test = TestCluster::minimal(3).await;
    check_supervised(&test, "the worker", || test.cluster.workers(1).pop(), None).await;
}

/// These hangs leave the server's other processes running, so the driver's own session keeps working.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended matrix"]
async fn single_processes_of_postgres() {
    let test = TestCluster::minimal(3).await;
    let work = Scripted::create(&test.client(1), "work").await;
    for (number, kind) in [(1, "postmaster"), (2, "walreceiver"), (2, "startup")] {
        make_active(&test, 1).await;
        let server = test.cluster.postmaster(number).unwrap();
        let is_kind = |process: &Process| {
            let title = std::fs::read_to_string(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default();
            process.parent() == Some(server.pid) && title.contains(kind)
        };
        let _frozen = freeze_only(find(is_kind).pop().unwrap_or(server));
        test.wait_for_cause(3, "postgres_hung").await;
        test.assert_status_matches_writes(&ALL, &[]).await;
        let is_replaced = || async { test.cluster.postmaster(number).filter(|new| new.pid != server.pid) };
        wait_for("a new server", TIMEOUT, is_replaced).await;
        assert_works(&test, &work, &format!("PostgreSQL's {kind} hung")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended matrix"]
async fn manager() {
    let test = TestCluster::minimal(3).await;
    let work = Scripted::create(&test.client(1), "work").await;
    make_active(&test, 1).await;
    test.cluster.manager(1).unwrap().kill().await.unwrap();
    test.assert_status_matches_loss_of(1).await;
    test.cluster.start(1).await.unwrap();
    assert_works(&test, &work, "the manager killed").await;

    make_active(&test, 1).await;
    let manager = test.cluster.manager(1).unwrap();
    let frozen = freeze_only(manager);
    test.assert_status_matches_loss_of(1).await;
    drop(frozen);
    assert_works(&test, &work, "the manager hung").await;

    make_active(&test, 1).await;
    while_slow(
        PROCESS_STOP_TIME,
        || freeze_only(manager),
        test.assert_status_matches_writes(&ALL, &[]),
    )
    .await;
    assert_works(&test, &work, "the manager slowed").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended matrix"]
async fn data_disk() {
    if !disks::are_available() {
        return;
    }
    let test = TestCluster::on_real_disks(database_only()).await;
    let work = Scripted::create(&test.client(1), "work").await;
    let disk = |number| test.cluster.node(number).data_dir;
    for (hung, role) in [(1, "the active node"), (2, "a standby")] {
        make_active(&test, 1).await;
        let frozen = FrozenDisk::freeze(&disk(hung));
        test.assert_status_matches_writes(&others(hung), &[hung]).await;
        test.wait_for_cause(3, "disk_hung").await;
        work.run_on_each(&test.client(3), &others(hung), "true").await;
        drop(frozen);
        assert_works(&test, &work, &format!("the disk of {role} hung")).await;
    }

    make_active(&test, 1).await;
    while_slow(
        DISK_STOP_TIME,
        || FrozenDisk::freeze(&disk(1)),
        test.assert_status_matches_writes(&ALL, &[]),
    )
    .await;
    assert_works(&test, &work, "the disk slowed").await;

    // Each sync then takes longer than the timeout for a hang, on all nodes alike.
    let epoch = test.status(1).await.unwrap()["database"]["epoch"].clone();
    let freeze_all = || ALL.map(|number| FrozenDisk::freeze(&disk(number)));
    while_slow(
        Duration::from_secs(5),
        freeze_all,
        tokio::time::sleep(Duration::from_secs(30)),
    )
    .await;
    assert_works(&test, &work, "all disks slowed").await;
    assert_eq!(
        test.status(1).await.unwrap()["database"]["epoch"],
        epoch,
        "the primary has changed"
    );

    make_active(&test, 1).await;
    disks::abort(&disk(1));
    test.assert_status_matches_writes(&[2, 3], &[1]).await;
    test.wait_for_status(2, "a cause", |status| status["nodes"][0]["status"] != "healthy")
        .await;
    test.cluster.kill(1);
    let node = test.cluster.layout().node(1).dir;
    let uses_disk = |process: &Process| process.working_dir().is_some_and(|dir| dir.starts_with(&node));
    conclave_runtime::process::kill_all(uses_disk).await.unwrap();
    disks::remount(&disk(1));
    test.cluster.start(1).await.unwrap();
    assert_works(&test, &work, "the disk failed").await;
}

/// A disk that is unmounted when this value is dropped.
struct Mounted<'a>(&'a Path);

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        conclave_chaos_tests::hosts::unmount(self.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended matrix"]
async fn backup_target() {
    if !disks::are_available() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().join("target");
    disks::mount_new(&target);
    let _mounted = Mounted(&target);
    let mut config = database_only();
    let backups = BackupDir::new();
    let section = json!({"target": target, "schedule": "0 3 * * *", "segment_seconds": 1});
    config.insert("backup".into(), backups.section(section));
    let test = TestCluster::one_with(config).await;
    let assert_archives = async || {
        test.conclave(1, &["backup", "create"])
            .unwrap_or_else(|error| test.fail(&error));
        wait_for_healthy(&test, 1).await;
    };
    wait_for_healthy(&test, 1).await;

    let frozen = FrozenDisk::freeze(&target);
    let is_reported = |status: &Value| has_cause(status, "archive_failing") || has_cause(status, "task_stalled");
    wait_for("the hung target's cause", TIMEOUT * 4, || async {
        test.status(1).await.filter(is_reported)
    })
    .await;
    test.assert_status_matches_writes(&[1], &[]).await;
    drop(frozen);
    assert_archives().await;

    while_slow(
        DISK_STOP_TIME,
        || FrozenDisk::freeze(&target),
        test.assert_status_matches_writes(&[1], &[]),
    )
    .await;
    assert_archives().await;

    disks::abort(&target);
    test.wait_for_cause(1, "archive_failing").await;
    test.assert_status_matches_writes(&[1], &[]).await;
    disks::remount(&target);
    assert_archives().await;
}

/// Starts a server that accepts webhooks, and responds to every other request as Vault does.
fn start_http_server(port: u16) -> (TestServer, Process) {
    let script = conclave_chaos_tests::package_dir().join("clients/http_service.py");
    let server = TestServer::listening(Command::new("python3").arg(&script).arg(port.to_string()), port);
    let process = find(|process| process.command_line_contains(&script)).pop().unwrap();
    (server, process)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended matrix"]
async fn webhook_receiver() {
    let port = free_port();
    let (server, process) = start_http_server(port);
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "a secret of more than 16 bytes").unwrap();
    let webhook = json!({"url": format!("http://127.0.0.1:{port}/"), "secret_file": secret.path()});
    let mut config: Map<String, Value> = database_only();
    config.insert("status_api".into(), json!({"webhooks": [webhook]}));
    let test = TestCluster::one_with(config).await;
    let assert_reported = async || {
        test.conclave(1, &["cluster", "failover", "pause"]).unwrap();
        test.wait_for_cause(1, "webhook_failing").await;
        test.conclave(1, &["cluster", "failover", "resume"]).unwrap();
        test.assert_status_matches_writes(&[1], &[]).await;
    };
    let frozen = freeze_only(process);
    assert_reported().await;
    drop(frozen);
    while_slow(PROCESS_STOP_TIME, || freeze_only(process), async {
        drop(wait_for_healthy(&test, 1).await)
    })
    .await;

    drop(server);
    assert_reported().await;
    let _server = start_http_server(port);
    wait_for_healthy(&test, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended matrix"]
async fn ldap_server() {
    let test = TestCluster::minimal(1).await;
    let dir = test.dir().join("ldap");
    let ports = [free_port(), free_port()];
    std::fs::create_dir(&dir).unwrap();
    create_certificate(&dir);
    let server = start_slapd(&dir, ports, "lin");
    let is_server = |process: &Process| process.working_dir().as_ref() == Some(&dir);
    let process = find(is_server).pop().unwrap();
    let settings = json!({"ldap_server": format!("ldap://127.0.0.1:{}", ports[0]), "ldap_domain": "example.org"});
    test.api(1).send("POST /ldap", settings).await;
    // This user is in no mapped group, so a server that works rejects him.
    let log_in = async || {
        test.client(1)
            .as_user("max", "of-max")
            .get("/api/v3.1/user")
            .await
            .unwrap()
            .status
    };
    let assert_reported = async || {
        assert_eq!(log_in().await, 503);
        test.wait_for_cause(1, "ldap_unavailable").await;
        test.assert_status_matches_writes(&[1], &[]).await;
    };
    let assert_recovered = async || {
        wait_for_healthy(&test, 1).await;
        assert_eq!(log_in().await, 401);
    };
    let frozen = freeze_only(process);
    assert_reported().await;
    drop(frozen);
    while_slow(PROCESS_STOP_TIME, || freeze_only(process), assert_recovered()).await;

    drop(server);
    assert_reported().await;
    let _server = start_slapd(&dir, ports, "lin");
    assert_recovered().await;
}

/// A provider belongs to one tenant, so its failure is only a warning in the status.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended matrix"]
async fn secrets_provider() {
    let port = free_port();
    let (server, process) = start_http_server(port);
    let mut config = database_only();
    config.insert("uploads".into(), json!({"allowed_addresses": ["127.0.0.1"]}));
    let test = TestCluster::one_with(config).await;
    let api = test.api(1);
    let connection = json!({"url": format!("http://127.0.0.1:{port}"), "token": "token", "path": "apps"});
    api.send(
        "PUT /secrets-providers",
        json!({"name": "vault", "type": "vault", "connection_parameters": connection}),
    )
    .await;
    api.send("PUT /secrets/password", json!({"provider_name": "vault"}))
        .await;
    let assert_readable = async || assert_eq!(api.get("/secrets/password").await["value"], "sesame");
    let assert_only_provider_fails = async || {
        api.assert_rejected("GET /secrets/password", Value::Null, &["vault"])
            .await;
        test.wait_for_failing_providers(1, 1).await;
        test.assert_status_matches_writes(&[1], &[]).await;
    };
    while_slow(PROCESS_STOP_TIME, || freeze_only(process), assert_readable()).await;
    let frozen = freeze_only(process);
    assert_only_provider_fails().await;
    drop(frozen);
    assert_readable().await;

    drop(server);
    assert_only_provider_fails().await;
    let _server = start_http_server(port);
    assert_readable().await;
}
