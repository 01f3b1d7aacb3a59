//! Tests the drill itself: for each objective, a deliberately broken cluster must fail it.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use conclave_chaos_tests::hosts::{address, on_three_hosts};
use conclave_chaos_tests::{TestCluster, database_only, wait_for};
use conclave_runtime::process::{Process, Signal, find};
use conclave_status::DrillReport;
use serde_json::{Value, json};

use crate::faults::backup::BackupDir;

const TIMEOUT: Duration = Duration::from_secs(300);

fn start(test: &TestCluster, arguments: &str) -> Child {
    let mut command = test.cluster.command(1);
    command
        .args(["drill", "--json", "--dir"])
        .arg(test.cluster.layout().dir());
    command
        .args(arguments.split(' '))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Runs a drill, and calls `meanwhile` repeatedly until it has ended.
async fn run_with(test: &TestCluster, arguments: &str, meanwhile: impl Fn()) -> DrillReport {
    let runner = start(test, arguments);
    let output = tokio::task::spawn_blocking(|| runner.wait_with_output());
    let has_ended = || async {
        meanwhile();
        output.is_finished().then_some(())
    };
    wait_for("the end of the drill", TIMEOUT, has_ended).await;
    let output = output.await.unwrap().unwrap();
    let report: DrillReport =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| test.fail(&format!("{output:?}")));
    assert_eq!(output.status.success(), report.passed);
    report
}

async fn run(test: &TestCluster, arguments: &str) -> DrillReport {
    run_with(test, arguments, || {}).await
}

#[track_caller]
fn assert_misses(report: &DrillReport, expected: &[&str]) {
    let missed = report.objectives.iter().filter(|objective| !objective.passed);
    let names: Vec<&str> = missed.map(|objective| objective.name.as_str()).collect();
    assert!(
        !report.passed && expected.iter().all(|name| names.contains(name)),
        "{names:?}: {:?}, {:?}",
        report.error,
        report.steps
    );
}

/// Makes the database run `statement` in place of every tenth probe write, and of an early one. The tenth can coincide
/// with the switchover, which would explain its failure.
async fn break_probe_writes(test: &TestCluster, statement: &str) {
    let sql = format!(
        "CREATE OR REPLACE FUNCTION broken() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF NEW.number % 10 = 9 OR NEW.number = 2 THEN {statement}; END IF; RETURN NEW; END $$;
        CREATE OR REPLACE TRIGGER broken BEFORE INSERT ON drill_probes FOR EACH ROW EXECUTE FUNCTION broken()"
    );
    test.database(1).run(&sql).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drill_fails_if_its_fault_has_no_effect_or_writes_fail_or_vanish() {
    let test = TestCluster::minimal(1).await;
    let switchover = "switchover:primary --max-pause 60";
    assert_misses(&run(&test, switchover).await, &["faults_without_effect"]);
    break_probe_writes(&test, "RAISE 'broken'").await;
    assert_misses(&run(&test, switchover).await, &["unexpected_failures"]);
    break_probe_writes(&test, "RETURN NULL").await;
    assert_misses(&run(&test, switchover).await, &["lost_writes"]);
}

#[test]
#[ignore = "extended suite `full`; `a_fault_lasts_until_it_has_proven_something_or_does_harm` covers the decisions"]
fn a_drill_fails_without_a_failover_an_effect_or_a_recovery() {
    on_three_hosts(Value::Null, async |test, hosts| {
        // The users' address leads to one node, so the drill ends the fault after the longest allowed pause.
        let via_one_node = format!("cut:node3 --duration 20m --max-pause 3 --via https://{}", address(3));
        let report = run(test, &via_one_node).await;
        assert_misses(&report, &["pause_seconds", "faults_without_service"]);

        let reload_firewall = || {
            let namespace = format!("--net={}", hosts.namespace(3).display());
            let flushed = Command::new("nsenter")
                .args([&namespace, "nft", "flush ruleset"])
                .status();
            assert!(flushed.unwrap().success());
        };
        let report = run_with(test, "cut:node3 --duration 5 --max-pause 60", reload_firewall).await;
        assert_misses(&report, &["faults_without_effect"]);

        let standby = test.wait_for_recovery(1).await % 3 + 1;
        let runner = start(test, &format!("kill:node{standby} --max-pause 60 --max-healing 1"));
        test.wait_for_cause(standby % 3 + 1, "node_unreachable").await;
        hosts.block(standby, "output", "tcp dport 15432");
        let has_returned = |status: &Value| status["nodes"][usize::from(standby) - 1]["report"].is_object();
        test.wait_for_status(standby % 3 + 1, "the restart", has_returned).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        hosts.unblock(standby);
        let report = serde_json::from_slice(&runner.wait_with_output().unwrap().stdout).unwrap();
        assert_misses(&report, &["healing_seconds"]);
    });
}

#[test]
fn a_real_failure_ends_the_fault_of_a_drill() {
    on_three_hosts(Value::Null, async |test, _| {
        let runner = start(test, "cut:node3 --duration 20m --max-pause 1200");
        for node in [1, 3] {
            let is_disturbed = |status: &Value| status["causes"].to_string().contains("node_unreachable");
            let status = test.wait_for_status(node, "the fault", is_disturbed).await;
            assert_eq!(status["drill"], json!({"id": 1, "node": "node3"}));
            let causes = status["causes"].to_string();
            assert!(
                !causes.contains("--replace") && !causes.contains("cluster recover"),
                "{causes}"
            );
        }
        let cloudify = test.api(1).send("GET /cluster-status", Value::Null).await;
        assert!(cloudify.to_string().contains("drill 1 is running"), "{cloudify}");
        let restart = test.conclave(1, &["cluster", "restart", "--rolling"]).unwrap_err();
        assert!(restart.contains("drill 1 is running"), "{restart}");
        test.cluster.kill(2);
        test.assert_status_matches_loss_of(2).await;
        let report: DrillReport = serde_json::from_slice(&runner.wait_with_output().unwrap().stdout).unwrap();
        let last = report.latency.last().unwrap();
        assert!(last.max_ms.is_some(), "the measurement ends inside the pause: {last:?}");
        let error = report.error.unwrap_or_default();
        assert!(error.contains("because of another failure: node2"), "{error}");
    });
}

/// Returns the `sleep` processes of the workload's operations.
fn sleeping_operations() -> Vec<Process> {
    let is_probe = |pid: i32| Process::running(pid).is_some_and(|script| working_dir(script).join("probe-0").exists());
    find(|process| process.command_line_contains("sleep".as_ref()) && process.parent().is_some_and(is_probe))
}

fn working_dir(process: Process) -> std::path::PathBuf {
    format!("/proc/{}/cwd", process.pid).into()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; a regular test runs the workload on a working cluster"]
async fn a_drill_fails_if_operations_repeat_or_lose_files() {
    let test = TestCluster::minimal(1).await;
    let has_killed = std::sync::atomic::AtomicBool::new(false);
    let break_operations = || {
        for process in sleeping_operations() {
            if !has_killed.swap(true, std::sync::atomic::Ordering::Relaxed) {
                test.cluster
                    .workers(1)
                    .iter()
                    .for_each(|worker| worker.signal(Signal::SIGKILL));
            }
            let _ended_meanwhile = std::fs::write(working_dir(process).join("probe-0"), "damaged ");
        }
    };
    let report = run_with(
        &test,
        "kill-database:primary --workflows --max-pause 60",
        break_operations,
    )
    .await;
    assert_misses(&report, &["repeated_operations", "lost_files"]);
    let operations = report.steps[0]
        .operations
        .unwrap_or_else(|| panic!("{:?}", report.error));
    assert!(operations.repeated > 0 && operations.lost_files > 0, "{operations:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; a regular test runs the workload on a working cluster"]
async fn a_drill_fails_if_its_node_runs_no_operation() {
    let test = TestCluster::minimal(3).await;
    test.conclave(1, &["cluster", "drain", "node3"]).unwrap();
    let report = run(&test, "freeze:node3 --workflows --max-pause 60").await;
    assert_misses(&report, &["faults_without_operation"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `backup verify` cover the restore"]
async fn a_drill_fails_if_no_backup_can_be_restored() {
    let backups = BackupDir::new();
    let mut config = database_only();
    config.insert("backup".into(), backups.section(json!({"segment_seconds": 60})));
    let test = TestCluster::one_with(config).await;
    let report = run(&test, "freeze:primary --duration 1 --max-pause 60 --restore").await;
    assert_misses(&report, &["failed_restores"]);
}
