//! Supervised servers that start slowly or keep failing.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

use conclave_chaos_tests::{Scripted, TestCluster, wait_for};
use conclave_runtime::process::{Process, find};
use conclave_testkit::TestPostgres;
use serde_json::{Map, Value, json};

const TIMEOUT: Duration = Duration::from_secs(180);
const SERVERS: [&str; 4] = ["worker", "influxdb", "rabbitmq", "postgres"];

fn server_process(test: &TestCluster, server: &str) -> Option<Process> {
    match server {
        "worker" => test.cluster.workers(1).pop(),
        "rabbitmq" => test.cluster.broker(1),
        "postgres" => test.cluster.postmaster(1),
        _ => {
            let dir = test.cluster.node(1).data_dir.join("influxdb");
            find(|process| process.working_dir().as_ref() == Some(&dir)).pop()
        }
    }
}

fn names_restart_loop(status: &Value, server: &str) -> bool {
    let expected = format!("{server} is in a restart loop");
    let mut causes = status["causes"].as_array().unwrap().iter();
    causes.any(|cause| cause["code"] == "restart_loop" && cause["why"].as_str().unwrap().contains(&expected))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_names_a_restart_loop_of_the_worker_and_of_postgres() {
    check_restart_loops(TestCluster::minimal(1).await, &["worker", "postgres"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above and those of `start_monitor` cover the detection and the report"]
async fn the_status_names_a_restart_loop_of_every_server() {
    check_restart_loops(TestCluster::one().await, &SERVERS).await;
}

async fn check_restart_loops(test: TestCluster, servers: &[&str]) {
    let client = test.client(1);
    let deployment = Scripted::create(&client, "probe").await;
    for &server in servers {
        let status = test.detailed_status(1).await.unwrap();
        assert!(!names_restart_loop(&status, server), "{status}");
        for _ in 0..3 {
            let process = wait_for(server, TIMEOUT, || async { server_process(&test, server) }).await;
            process.kill().await.unwrap();
            if server == "worker" {
                // The manager replaces its worker when it needs one.
                deployment.run(&client, "true").await;
            }
        }
        test.wait_for_detail(1, "restart_loop", &format!("{server} is in a restart loop"))
            .await;
    }
}

/// Writes a script that computes for this many seconds before it runs `program`.
fn write_slow_wrapper(wrapper: &Path, program: &Path, seconds: u32) {
    let program = program.display();
    let script = format!("#!/bin/sh\nnice timeout {seconds} sh -c 'while :; do :; done'\nexec {program} \"$@\"\n");
    std::fs::create_dir_all(wrapper.parent().unwrap()).unwrap();
    std::fs::write(wrapper, script).unwrap();
    std::fs::set_permissions(wrapper, std::fs::Permissions::from_mode(0o755)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `runtime` cover the rule with short timeouts"]
async fn servers_that_need_longer_than_their_timeouts_finish_starting() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let postgres = dir.path().join("postgres");
    write_slow_wrapper(&postgres.join("initdb"), &TestPostgres::bin_dir().join("initdb"), 70);
    for program in ["postgres", "pg_controldata"] {
        symlink(TestPostgres::bin_dir().join(program), postgres.join(program)).unwrap();
    }
    let rabbitmq = dir.path().join("rabbitmq");
    symlink(
        conclave_messaging::installed_rabbitmq(dir.path(), None).unwrap(),
        &rabbitmq,
    )
    .unwrap();
    // This also outlasts the two minutes for which `conclave local up` waits after the database has started.
    write_slow_wrapper(&dir.path().join("erlang/bin/erl"), Path::new("/usr/bin/erl"), 230);

    let mut config = Map::new();
    config.insert("postgres_bin_dir".into(), json!(postgres));
    config.insert("rabbitmq_dir".into(), json!(rabbitmq));
    let test = TestCluster::one_with(config).await;
    let log = test.log(1);
    for start in ["initializing a new database cluster", "rabbitmq-server started"] {
        assert_eq!(log.matches(start).count(), 1, "{start}");
    }
}
