//! A drill's report says who ran it and what was measured, also if the drill stops early.

use std::process::{Command, Stdio};
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, database_only, wait_for};
use conclave_runtime::process::{Process, Signal};
use conclave_status::{DrillOutcome, DrillReport};
use serde_json::json;

use crate::faults::backup::BackupDir;

const TIMEOUT: Duration = Duration::from_secs(120);
const VERIFY_SIGNATURE: &str = "openssl verify -no_check_time -CAfile \"$0\" certificate &&
    openssl dgst -sha256 -verify <(openssl x509 -in certificate -pubkey) -signature <(base64 -d signature) report";

fn drill(test: &TestCluster, arguments: &str) -> Command {
    let mut command = test.cluster.command(1);
    // The variable selects the cluster, and a local one needs no confirmation.
    command.env("CONCLAVE_CONFIG", test.cluster.layout().node(2).config_file());
    command.arg("drill");
    command.args(arguments.split(' '));
    command
}

fn run(test: &TestCluster, arguments: &str) -> DrillReport {
    let output = drill(test, arguments).arg("--json").output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| test.fail(&format!("{output:?}")))
}

async fn stored(test: &TestCluster) -> Vec<DrillReport> {
    serde_json::from_value(test.client(1).get_status("/v1/cluster/drills").await.unwrap()).unwrap()
}

async fn check_preview_and_bad_options(test: &TestCluster) {
    for (arguments, expected) in [
        ("--duration 2h", "between 1 second and 30 minutes"),
        ("--loss 5", "needs a step"),
        ("loss:primary --loss 100", "from 1 to 99"),
        ("--via http://127.0.0.1", "expected an HTTPS URL"),
        ("--restore", "no backup target"),
    ] {
        let output = drill(test, arguments).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{output:?}");
    }
    let output = drill(test, "freeze:primary --duration 2m --dry-run").output().unwrap();
    let preview = String::from_utf8_lossy(&output.stdout);
    assert!(
        preview.contains("the primary (now node1) is suspended for 120 s"),
        "{output:?}"
    );
    assert_eq!(stored(test).await, []);
}

async fn check_signature(test: &TestCluster, report: &DrillReport) {
    let signed = test.client(1).get_status("/v1/cluster/drills/1/signed").await.unwrap();
    let text = signed["report"].as_str().unwrap();
    assert_eq!(&serde_json::from_str::<DrillReport>(text).unwrap(), report);
    for name in ["report", "signature", "certificate"] {
        std::fs::write(test.dir().join(name), signed[name].as_str().unwrap()).unwrap();
    }
    let mut verify = Command::new("bash");
    verify.args(["-c", VERIFY_SIGNATURE]).current_dir(test.dir());
    verify.arg(test.cluster.node(1).data_dir.join("identity/ca.pem"));
    assert!(verify.status().unwrap().success());
    std::fs::write(test.dir().join("report"), text.replace("alice", "carol")).unwrap();
    assert!(!verify.status().unwrap().success());
}

async fn check_interruption(test: &TestCluster) {
    let mut command = drill(test, "freeze:primary kill-database:primary --duration 1 --max-pause 60");
    let runner = command.stdout(Stdio::piped()).spawn().unwrap();
    let has_second_step = || async { (stored(test).await[0].steps.len() == 2).then_some(()) };
    wait_for("the second step", TIMEOUT, has_second_step).await;
    Process::running(runner.id().cast_signed())
        .unwrap()
        .signal(Signal::SIGINT);
    let output = runner.wait_with_output().unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("the drill stopped early"),
        "{output:?}"
    );
    let report = stored(test).await.remove(0);
    assert_eq!(report.outcome, DrillOutcome::Interrupted);
    assert_eq!([report.steps[0].lost, report.steps[1].lost], [Some(0), None]);
    let (_, metrics) = test.consul(1).get("/metrics").await.unwrap();
    assert!(metrics.contains("\nconclave_drill_passed 0\n"), "{metrics}");
}

#[tokio::test(flavor = "multi_thread")]
async fn drill_reports_are_signed_and_survive_an_early_stop() {
    let test = TestCluster::minimal(1).await;
    check_preview_and_bad_options(&test).await;

    let url = &test.cluster.node(1).rest;
    let options = "--duration 1 --max-pause 0.1 --stop-on-failure --operator alice --reason audit";
    let report = run(&test, &format!("freeze:primary kill:primary --via {url} {options}"));
    assert_eq!(report.error.as_deref(), Some("freeze:primary missed an objective"));
    assert_eq!((report.steps.len(), report.plan.len()), (1, 2));
    assert!(report.steps[0].user_writes.as_ref().unwrap().acknowledged > 0);
    let page = report.to_html();
    for expected in [
        "alice (account",
        "audit",
        "PostgreSQL",
        "suspended for 1 s",
        "Not run",
        url,
    ] {
        assert!(page.contains(expected), "{expected}: {page}");
    }
    check_signature(&test, &report).await;

    check_interruption(&test).await;
    assert!(test.api(1).list("/tokens").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `backup verify` cover the restore"]
async fn drill_restores_the_latest_backup() {
    let backups = BackupDir::new();
    let mut config = database_only();
    config.insert("backup".into(), backups.section(json!({"segment_seconds": 60})));
    let test = TestCluster::one_with(config).await;
    test.conclave(1, &["backup", "create"]).unwrap();
    let has_recovery_point = |status: &serde_json::Value| status["recovery_point"].is_string();
    test.wait_for_status(1, "the first recovery point", has_recovery_point)
        .await;
    let report = run(&test, "freeze:primary --duration 1 --max-pause 60 --restore");
    assert!(report.passed, "{report:?}");
    let restore = report.restore.unwrap();
    assert!(
        restore.duration_seconds > 0.0 && restore.age_seconds.is_some(),
        "{restore:?}"
    );
}
