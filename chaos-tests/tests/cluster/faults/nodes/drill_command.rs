//! `conclave drill` on nodes in separate network namespaces, as on an installed cluster.

use std::process::{Command, Stdio};
use std::time::Duration;

use conclave_chaos_tests::hosts::on_three_hosts;
use conclave_chaos_tests::{TestCluster, call, database_only, wait_for};
use conclave_runtime::process::{Process, Signal, find};
use conclave_status::{Availability, DrillReport, FailoverTrigger, PrimaryChangeRecord};
use conclave_status_api::EventKind;
use serde_json::{Value, json};

use crate::faults::status::contract::assert_matches_schema;
use crate::faults::status::history::wait_for_event;

const TIMEOUT: Duration = Duration::from_secs(120);

fn drill(test: &TestCluster, arguments: &[&str]) -> Command {
    let mut command = test.cluster.command(1);
    command
        .args(["drill", "--json", "--config"])
        .arg(test.cluster.layout().node(1).config_file());
    command.args(arguments).stdin(Stdio::null());
    command
}

fn assert_refused(test: &TestCluster, arguments: &[&str], reason: &str) {
    let output = drill(test, arguments).output().unwrap();
    assert!(
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(reason),
        "{output:?}"
    );
}

async fn audit_log_size(test: &TestCluster) -> Value {
    let log = call(
        &test.client(1),
        "GET",
        "/api/v3.1/audit?creator_name=admin",
        Value::Null,
    )
    .await
    .unwrap();
    json!(log["metadata"]["pagination"]["total"].as_u64().unwrap())
}

#[test]
fn drill_runs_its_plan_and_stores_its_report() {
    let plan = ["switchover:standby", "kill-database:primary", "freeze:primary"];
    check_drill(&plan, &plan);
}

#[test]
#[ignore = "extended suite `full`; the test above and `operators` inject each kind of fault"]
fn the_default_drill_injects_every_fault() {
    let steps = [
        "switchover:standby",
        "kill:primary",
        "kill-database:primary",
        "freeze:primary",
        "cut:primary",
        "kill:standby",
    ];
    check_drill(&[], &steps);
}

/// Compares the recorded outages with the pauses that the drill's client has measured.
async fn assert_outages_match_the_client(test: &TestCluster, report: &Value) {
    let report: DrillReport = serde_json::from_value(report.clone()).unwrap();
    let path = format!("/v1/cluster/availability?from={}", report.started_at);
    let record: Availability = serde_json::from_value(test.consul(2).json(&path).await.unwrap()).unwrap();
    let at = |seconds: f64| report.started_at + jiff::SignedDuration::from_secs_f64(seconds);
    let ends = report
        .steps
        .iter()
        .skip(1)
        .map(|step| step.start_seconds - 0.3)
        .chain([report.duration_seconds]);
    for (step, end) in report.steps.iter().zip(ends) {
        let pause = step.pause_seconds.unwrap();
        let outages = record
            .outages
            .iter()
            .filter(|outage| (at(step.start_seconds)..at(end)).contains(&outage.end));
        let longest = outages.max_by(|one, other| one.seconds.total_cmp(&other.seconds));
        eprintln!(
            "{}: the client measured {} s, and the cluster {longest:?}",
            step.step, pause
        );
        assert!(
            longest.is_some() || step.primary_before == step.primary_after,
            "{}: {record:?}",
            step.step
        );
        // Both measure the same pause, so a slow machine lengthens both. A shorter stall than 1 s is not recorded.
        let difference = longest.map_or(0.0, |outage| outage.seconds) - pause;
        assert!(difference.abs() < 1.5 + pause / 2.0, "{}: {record:?}", step.step);
    }
    let mut changes = record
        .outages
        .iter()
        .filter(|outage| outage.primary_before != outage.primary_after);
    assert!(changes.all(|outage| outage.drill && outage.planned), "{record:?}");
    let (_, metrics) = test.consul(2).get("/metrics").await.unwrap();
    assert!(metrics.contains("\nconclave_drill_passed 1\n"), "{metrics}");
}

async fn assert_changes_name_the_drill_and_their_trigger(test: &TestCluster) {
    let changes = test.consul(2).json("/v1/cluster/primary-changes").await.unwrap();
    let changes: Vec<PrimaryChangeRecord> = serde_json::from_value(changes).unwrap();
    for trigger in [
        None,
        Some(FailoverTrigger::PostgresStopped),
        Some(FailoverTrigger::NodeUnresponsive),
    ] {
        let is_match = |change: &PrimaryChangeRecord| change.trigger == trigger && change.drill == Some(1);
        assert!(changes.iter().any(is_match), "{trigger:?}: {changes:?}");
    }
}

async fn assert_history_marks_the_drill(test: &TestCluster, steps: usize) {
    let events = wait_for_event(test, 2, 0, EventKind::DrillFinished).await;
    let start = events.iter().position(|event| event.kind == EventKind::DrillStarted);
    let events = &events[start.unwrap()..];
    let faults = events.iter().filter(|event| event.kind == EventKind::DrillFault);
    assert_eq!(faults.count(), steps, "{events:#?}");
    let kinds = [EventKind::DrillStarted, EventKind::NodeDown, EventKind::PrimaryChanged];
    for event in events.iter().filter(|event| kinds.contains(&event.kind)) {
        assert!(
            event.planned && event.origin.drill == Some(1),
            "{event:?} in {events:#?}"
        );
        assert!(event.origin.account.is_some(), "{event:?}");
    }
}

/// Checks that the failed switchover of drill 2 has not replaced the results of drill 1.
async fn assert_each_kind_keeps_its_result(test: &TestCluster) {
    let has_result = |kind: &'static str, drill: u64| {
        move |status: &Value| {
            let mut results = status["last_drills"].as_array().unwrap().iter();
            results.any(|result| result["kind"] == kind && result["drill"] == drill)
        }
    };
    test.wait_for_status(2, "the result of drill 2", has_result("switchover", 2))
        .await;
    test.wait_for_status(2, "the result of drill 1", has_result("kill-database", 1))
        .await;
    let (_, metrics) = test.consul(2).get("/metrics").await.unwrap();
    for sample in [
        "conclave_drill_kind_passed{kind=\"switchover\"} 0",
        "conclave_drill_kind_passed{kind=\"kill-database\"} 1",
        "conclave_drill_kind_timestamp_seconds{kind=\"kill-database\"} ",
    ] {
        assert!(metrics.contains(sample), "{sample}: {metrics}");
    }
}

fn check_drill(plan: &[&str], expected_steps: &[&str]) {
    on_three_hosts(Value::Null, async |test, _| {
        assert_refused(test, &[], "add --yes to confirm");
        test.conclave(1, &["cluster", "failover", "pause"]).unwrap();
        assert_refused(
            test,
            &["--yes"],
            "refusing to drill a cluster that is not healthy: cluster/failover",
        );
        test.conclave(1, &["cluster", "failover", "resume"]).unwrap();
        let anonymous = Command::new("curl")
            .args([
                "--silent",
                "--insecure",
                "--request",
                "POST",
                "--write-out",
                "%{http_code}",
                "--output",
                "/dev/null",
            ])
            .arg("https://10.77.0.11:53333/drill/faults")
            .output();
        assert_eq!(anonymous.unwrap().stdout, b"401");

        let audit_log = audit_log_size(test).await;
        let page = std::env::var_os("CONCLAVE_PICTURES")
            .map_or_else(|| test.dir().to_owned(), Into::into)
            .join("drill.html");
        let output = drill(test, &["--yes", "--max-pause", "60", "--html"])
            .arg(&page)
            .args(plan)
            .output()
            .unwrap();
        if !output.status.success() {
            test.fail(&format!("{output:?}"));
        }
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let steps = report["steps"].as_array().unwrap();
        let names: Vec<&str> = steps.iter().map(|step| step["step"].as_str().unwrap()).collect();
        assert_eq!(names, expected_steps);
        for step in steps {
            eprintln!("{step}");
            assert!(step["acknowledged"].as_u64() > Some(0) && step["lost"] == 0, "{step}");
        }
        let moves_primary = |step: &&Value| step["step"] != "kill-database:primary" && step["step"] != "kill:standby";
        for step in steps.iter().filter(moves_primary) {
            assert!(
                step["primary_before"] != step["primary_after"] && step["phases"].as_array().unwrap().len() == 5,
                "{step}"
            );
        }

        assert_eq!(report["uses_rest"], true);
        assert_changes_name_the_drill_and_their_trigger(test).await;
        assert_outages_match_the_client(test, &report).await;
        assert_history_marks_the_drill(test, expected_steps.len()).await;
        assert_eq!(test.consul(2).json("/v1/cluster/drills/1").await.unwrap(), report);
        assert_eq!(
            test.consul(3).get("/v1/cluster/drills/1/report.html").await.unwrap().1,
            std::fs::read_to_string(&page).unwrap()
        );
        assert_matches_schema(test, 2, "/v1/cluster/drills", "/v1/cluster/drills").await;
        assert_eq!(test.consul(2).get("/v1/cluster/drills/21").await.unwrap().0, 404);
        assert_eq!(audit_log_size(test).await, audit_log);

        let missed = drill(test, &["--yes", "--max-pause", "0.001", "switchover:standby"])
            .output()
            .unwrap();
        let report: Value = serde_json::from_slice(&missed.stdout).unwrap();
        assert_eq!(
            (
                missed.status.code(),
                &report["objectives"][0]["passed"],
                &report["error"]
            ),
            (Some(1), &json!(false), &Value::Null)
        );
        assert_each_kind_keeps_its_result(test).await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_drill_switches_over_and_back() {
    let mut config = database_only();
    config.insert(
        "drills".into(),
        json!({"schedule": "*/15 * * * * *", "max_pause_ms": 60_000}),
    );
    let test = TestCluster::three_with(config).await;
    // A drill that is due while the cluster is still starting is refused.
    let report = wait_for("a scheduled drill to pass", TIMEOUT, || async {
        let reports = test.client(2).get_status("/v1/cluster/drills").await.ok()?;
        reports
            .as_array()?
            .iter()
            .find(|report| report["passed"] == true)
            .cloned()
    });
    let report = report.await;
    let there = &report["steps"][0];
    let back = &report["steps"][1];
    assert!(
        there["primary_before"] != there["primary_after"] && there["primary_before"] == back["primary_after"],
        "{report}"
    );
}

fn kill_drill_during(fault: &str) {
    on_three_hosts(Value::Null, async |test, _| {
        let mut runner = drill(test, &["--yes", "--duration", "20m", &format!("{fault}:node2")])
            .spawn()
            .unwrap();
        let is_down = |status: &Value| status["nodes"][1]["status"] == "unavailable";
        test.wait_for_status(3, "the fault", is_down).await;
        runner.kill().unwrap();
        runner.wait().unwrap();
        if fault == "freeze" {
            let manager = test.cluster.manager(2).unwrap().pid;
            let is_helper = |process: &Process| {
                process.parent() == Some(manager) && process.command_line_contains("drill-fault".as_ref())
            };
            find(is_helper).iter().for_each(|helper| helper.signal(Signal::SIGKILL));
        }
        assert_refused(test, &["--yes", "kill:node3"], "another drill is running");
        test.wait_for_recovery(3).await;
        test.assert_status_matches_writes(&[1, 2, 3], &[]).await;
        let report = test.consul(3).json("/v1/cluster/drills/1").await.unwrap();
        assert!(
            report["passed"] == false && report["steps"][0]["node"] == "node2",
            "{report}"
        );
        assert!(report["steps"][0]["lost"].is_null(), "{report}");
    });
}

#[test]
fn a_freeze_ends_after_the_drill_was_killed() {
    kill_drill_during("freeze");
}

#[test]
#[ignore = "extended suite `full`; the test of a freeze covers the same deadline"]
fn a_kill_ends_after_the_drill_was_killed() {
    kill_drill_during("kill");
}

#[test]
#[ignore = "extended suite `full`; the test of a freeze covers the same deadline"]
fn a_cut_ends_after_the_drill_was_killed() {
    kill_drill_during("cut");
}

#[test]
#[ignore = "extended suite `full`; `drill_evidence` covers the options and an interruption on one node"]
fn drill_drops_packets_until_it_is_interrupted() {
    on_three_hosts(Value::Null, async |test, _| {
        let arguments = ["--yes", "loss:node2", "--loss", "30", "--duration", "20m"];
        let mut runner = drill(test, &arguments).spawn().unwrap();
        let has_loss = |status: &Value| status["causes"].to_string().contains("packet_loss");
        test.wait_for_status(3, "the packet loss", has_loss).await;
        Process::running(runner.id().cast_signed())
            .unwrap()
            .signal(Signal::SIGINT);
        assert_eq!(runner.wait().unwrap().code(), Some(1));
        let can_start = || async {
            drill(test, &["--dry-run"])
                .output()
                .unwrap()
                .status
                .success()
                .then_some(())
        };
        test.wait_for_status(3, "the end of the packet loss", |status| !has_loss(status))
            .await;
        wait_for("the release of the lock", TIMEOUT, can_start).await;
    });
}
