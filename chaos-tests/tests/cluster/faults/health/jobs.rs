//! The rules that hold for every background job of a node.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::{Scripted, TestCluster, database_only, program};
use conclave_config::NodeConfig;
use conclave_runtime::job::{Job, JobSettings, Round, RoundResult, Work};
use conclave_runtime::{ShutdownTrigger, Tasks};
use serde_json::{Value, json};

use super::others;
use crate::faults::backup::BackupDir;

/// The task names that released versions show in the status and in metrics.
const RELEASED_NAMES: &str = include_str!("released_jobs.txt");

#[derive(Debug, Clone, Copy)]
enum Behaviour {
    Succeeds,
    Fails,
    FailsOnceAndSkips,
    Skips,
    Hangs,
}

impl Work for Behaviour {
    async fn round(&mut self) -> RoundResult {
        // Some jobs have several rounds a second, which would make this test slow.
        tokio::time::sleep(Duration::from_secs(1)).await;
        match self {
            Self::Succeeds => Ok(Round::Done),
            Self::Fails => Err("broken".into()),
            Self::FailsOnceAndSkips => {
                *self = Self::Skips;
                Err("broken".into())
            }
            Self::Skips => Ok(Round::NotDue),
            Self::Hangs => std::future::pending().await,
        }
    }
}

/// Stops the first node, and returns a configuration for it with every optional feature.
pub(super) async fn stop_and_enable_all_jobs(test: &TestCluster, backup_target: &Path) -> NodeConfig {
    test.stop(1).await;
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem \
        -subj /CN=example.org -addext subjectAltName=DNS:example.org";
    let mut openssl = Command::new("openssl");
    openssl.args(request.split(' ')).current_dir(test.dir());
    let created = openssl.output().unwrap();
    assert!(created.status.success(), "{created:?}");
    let tls = json!({"certificate_file": test.dir().join("cert.pem"), "key_file": test.dir().join("key.pem")});
    let passphrase_file = test.dir().join("passphrase");
    std::fs::write(&passphrase_file, "correct horse battery").unwrap();
    let backup = json!({"target": backup_target, "passphrase_file": passphrase_file});
    let drills = json!({"schedule": "0 3 1 1 *"});
    test.configure(1, &format!("tls: {tls}\nbackup: {backup}\ndrills: {drills}\n"));
    let mut config = conclave_config::load(&test.cluster.layout().node(1).config_file()).unwrap();
    config.testing.database_only = false;
    config
}

/// Starts a node with every optional feature in this process, and returns the jobs that it registers.
#[tokio::main]
async fn registered_jobs() -> Vec<JobSettings> {
    let test = TestCluster::minimal(1).await;
    let target = tempfile::tempdir().unwrap();
    let config = stop_and_enable_all_jobs(&test, target.path()).await;
    let run_node = move || {
        let stop = ShutdownTrigger::new();
        let mut jobs = Vec::new();
        let mut on_start = |sets: Vec<Tasks>| {
            jobs = sets.iter().flat_map(Tasks::jobs).collect();
            stop.fire();
        };
        conclave_node::run_embedded(config, &program(), &stop.signal(), &mut on_start).unwrap();
        jobs
    };
    let thread = std::thread::Builder::new().stack_size(8 << 20).spawn(run_node);
    thread.unwrap().join().unwrap()
}

/// Runs a job with other rounds in paused time, and returns whether it is overdue afterwards.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn is_overdue_after(job: JobSettings, behaviour: Behaviour, time: Duration) -> bool {
    let tasks = Tasks::new("test");
    tasks.spawn_job(Job::from(job), behaviour);
    tokio::time::sleep(job.first_delay + time).await;
    tasks.progress()[0].overdue.is_some()
}

#[test]
fn every_registered_job_is_reported_when_its_rounds_fail_or_hang() {
    let jobs = registered_jobs();
    let names: BTreeSet<&str> = jobs.iter().map(|job| job.name).collect();
    assert_eq!(names.len(), jobs.len(), "two jobs have the same name");
    let missing: Vec<&str> = RELEASED_NAMES.lines().filter(|name| !names.contains(name)).collect();
    assert!(missing.is_empty(), "these released tasks are not jobs: {missing:?}");

    for job in jobs {
        let allowance = job.round_allowance.unwrap_or_default();
        assert!(job.max_age <= Duration::from_hours(1), "use long_rounds for {job:?}");
        assert!(allowance <= Duration::from_hours(24), "{job:?} can hang unnoticed");
        let limit = job.max_age * 3;
        for (behaviour, time, expected) in [
            (Behaviour::Succeeds, limit, false),
            (Behaviour::Fails, limit, true),
            (Behaviour::FailsOnceAndSkips, limit, true),
            (Behaviour::Hangs, limit + allowance, true),
        ] {
            assert_eq!(
                is_overdue_after(job, behaviour, time),
                expected,
                "{behaviour:?}: {job:?}"
            );
        }
    }
}

pub(crate) fn has_no_failing_job(status: &Value) -> bool {
    status["nodes"].as_array().unwrap().iter().all(|node| {
        let tasks = node["report"]["parts"]["tasks"]["details"]["tasks"].as_array();
        tasks.is_some_and(|tasks| tasks.iter().all(|task| task["failed_rounds"] == 0))
    })
}

fn is_failing(status: &Value, node: u8, job: &str) -> bool {
    let report = &status["nodes"][usize::from(node) - 1]["report"];
    let tasks = report["parts"]["tasks"]["details"]["tasks"].as_array();
    let has_failed = |task: &Value| task["name"] == job && task["failed_rounds"] != 0;
    tasks.is_some_and(|tasks| tasks.iter().any(has_failed))
}

#[tokio::test(flavor = "multi_thread")]
async fn work_whose_end_the_database_rejects_is_reported_and_finishes_after_the_repair() {
    let test = TestCluster::minimal(1).await;
    let api = test.api(1);
    let database = test.database(1);
    Scripted::create(&api.0, "app").await;
    let damage = "ALTER TABLE executions ADD CONSTRAINT broken CHECK (ended_at IS NULL) NOT VALID";
    let install = json!({"deployment_id": "app", "workflow_id": "install"});
    for (job, request, body) in [
        ("execution supervisor", "POST /executions", install),
        ("snapshots", "PUT /snapshots/first", json!({})),
    ] {
        test.wait_for_status(1, "no failing job", has_no_failing_job).await;
        database.run(damage).await.unwrap();
        let execution = api.send(request, body).await;
        test.wait_for_status(1, job, |status| is_failing(status, 1, job)).await;
        database
            .run("ALTER TABLE executions DROP CONSTRAINT broken")
            .await
            .unwrap();
        api.succeed(&execution["id"]).await;
    }
    test.wait_for_status(1, "no failing job", has_no_failing_job).await;

    database.run("ALTER VIEW api_sites RENAME TO lost").await.unwrap();
    api.assert_rejected("GET /sites", Value::Null, &["api_sites"]).await;
}

/// A job that skipped its work after a transient failure would be reported as stalled minutes later.
#[tokio::test(flavor = "multi_thread")]
async fn every_job_succeeds_again_after_an_outage() {
    let backups = BackupDir::new();
    let mut config = database_only();
    let backup = backups.section(json!({"schedule": "0 3 * * *", "segment_seconds": 60}));
    config.insert("backup".into(), backup);
    let test = TestCluster::three_with(config).await;
    let primary = test.wait_for_recovery(1).await;
    let [survivor, standby] = others(primary);
    test.stop(standby).await;
    test.stop(primary).await;
    let has_failed = |status: &Value| is_failing(status, survivor, "schedules");
    test.wait_for_status(survivor, "failing jobs", has_failed).await;
    for number in [primary, standby] {
        test.cluster.start(number).await.unwrap();
    }
    test.wait_for_status(survivor, "a success of every job", has_no_failing_job)
        .await;
}
