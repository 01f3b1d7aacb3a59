//! A rolling restart and a drill wait for custom workflows, whose code cannot outlive its manager.

use std::process::Child;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, wait_for};
use conclave_runtime::process::{Process, Signal};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(180);

const BLUEPRINT: &str = "
node_templates:
  node:
    type: cloudify.nodes.Root
    interfaces:
      test:
        run: {implementation: run.sh, executor: central_deployment_agent, max_retries: 0}
workflows:
  custom: custom.py
";

/// The second operation starts while the restart waits.
const WORKFLOW: &str = "from cloudify.workflows import ctx
for instance in ctx.node_instances:
    instance.execute_operation('test.run').get()
    instance.execute_operation('test.run').get()
";

/// Starts a script workflow whose operations wait for the file `go`. Returns the execution's ID.
async fn start_workflow(test: &TestCluster) -> Value {
    let directory = test.dir().display();
    let script = format!("#!/bin/bash\ncd {directory}; echo start >> starts; until [ -e go ]; do sleep 0.1; done");
    let api = test.api(1);
    api.deploy("custom", BLUEPRINT, &[("custom.py", WORKFLOW), ("run.sh", &script)])
        .await;
    let execution = api.start("custom", "custom", json!({})).await;
    wait_for("the first operation", TIMEOUT, || async {
        test.dir().join("starts").exists().then_some(())
    })
    .await;
    execution["id"].clone()
}

/// Starts a rolling restart, and returns its process once it waits for the workflow.
async fn start_waiting_restart(test: &TestCluster) -> Child {
    let log = test.dir().join("restart.log");
    let mut command = test.cluster.command(1);
    command.args(["cluster", "restart", "--rolling", "--config"]);
    command.arg(test.cluster.layout().node(1).config_file());
    let restart = command.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap();
    wait_for("the restart to wait", TIMEOUT, || async {
        std::fs::read_to_string(&log)
            .unwrap()
            .find("waiting for custom workflows")
    })
    .await;
    restart
}

fn has_drained_node(test: &TestCluster) -> bool {
    let status = test.conclave(1, &["status"]).unwrap();
    status["causes"].to_string().contains("node_drained")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `restarts_end_one_node_at_a_time_and_leave_no_drain` covers waits and cancelling"]
async fn restart_waits_for_a_script_workflow_and_undrains_when_interrupted() {
    let test = TestCluster::minimal(3).await;
    let execution = start_workflow(&test).await;
    let mut interrupted = start_waiting_restart(&test).await;
    wait_for("the drain", TIMEOUT, || async { has_drained_node(&test).then_some(()) }).await;
    Process::running(interrupted.id().cast_signed())
        .unwrap()
        .signal(Signal::SIGTERM);
    assert_eq!(interrupted.wait().unwrap().code(), Some(1));
    wait_for("the undrain", TIMEOUT, || async {
        (!has_drained_node(&test)).then_some(())
    })
    .await;

    let mut restart = start_waiting_restart(&test).await;
    std::fs::write(test.dir().join("go"), "").unwrap();
    let read = |name: &str| std::fs::read_to_string(test.dir().join(name)).unwrap();
    assert!(restart.wait().unwrap().success(), "{}", read("restart.log"));
    test.api(1).succeed(&execution).await;
    assert_eq!(read("starts"), "start\nstart\n");
    assert!(!has_drained_node(&test));
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_takes_work_while_waiting_and_timeout_keeps_an_operators_drain() {
    let test = TestCluster::minimal(1).await;
    start_workflow(&test).await;
    let mut restart = start_waiting_restart(&test).await;
    let api = test.api(1);
    api.send("PUT /deployments/other", json!({"blueprint_id": "custom"}))
        .await;
    api.run("other", "install", json!({})).await;
    restart.kill().unwrap();
    restart.wait().unwrap();
    let other_restart = ["cluster", "restart", "--rolling", "--postgres-only"];
    let refused = test.conclave(1, &other_restart).unwrap_err();
    assert!(
        refused.contains("already running"),
        "the restart outlives its command: {refused}"
    );
    test.conclave(1, &["cluster", "restart", "--cancel"]).unwrap();

    api.send("PUT /cluster/nodes/node1/drain", Value::Null).await;
    test.conclave(1, &["cluster", "restart", "--rolling", "--workflow-timeout", "1"])
        .unwrap();
    assert!(has_drained_node(&test));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the simulation of the rolling restart covers the loss of its driver"]
async fn restart_continues_after_its_command_and_its_leader_are_killed() {
    let test = TestCluster::minimal(3).await;
    let start_times = |status: &Value| {
        let nodes = status["nodes"].as_array().unwrap().iter();
        nodes
            .map(|node| node["report"]["started_at"].clone())
            .collect::<Vec<_>>()
    };
    let before = start_times(&test.status(1).await.unwrap());
    start_workflow(&test).await;
    let mut restart = start_waiting_restart(&test).await;
    restart.kill().unwrap();
    restart.wait().unwrap();
    let leader = test.leader(1).await.unwrap();
    test.cluster.manager(leader).unwrap().kill().await.unwrap();
    test.cluster.start(leader).await.unwrap();
    std::fs::write(test.dir().join("go"), "").unwrap();

    let api = test.api(1);
    let ended = wait_for("the restart to end", TIMEOUT, || async {
        let restart = api.try_send("GET /cluster/restart", Value::Null).await.ok()?;
        (restart["status"] != "running").then_some(restart)
    });
    assert_eq!(ended.await["status"], "finished");
    let after = test
        .wait_for_status(1, "a healthy cluster", |status| status["status"] == "healthy")
        .await;
    assert!(
        start_times(&after)
            .iter()
            .zip(&before)
            .all(|(after, before)| after != before)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; regular tests cover drills and custom workflows"]
async fn a_drill_names_a_custom_workflow_and_waits_for_it() {
    let test = TestCluster::minimal(1).await;
    let execution = start_workflow(&test).await;
    let drill = |options: &[&str]| {
        let mut command = test.cluster.command(1);
        command.args(["drill", "kill:node1", "--max-pause", "60", "--dir"]);
        command.arg(test.cluster.layout().dir()).args(options);
        command
    };
    let preview = drill(&["--dry-run"]).output().unwrap();
    assert!(String::from_utf8_lossy(&preview.stdout).contains("custom of default_tenant/custom"));

    let log = test.dir().join("drill.log");
    let mut runner = drill(&[]).stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap();
    let is_waiting = || async {
        std::fs::read_to_string(&log)
            .unwrap()
            .find("waiting for the custom workflows")
    };
    wait_for("the drill to wait", TIMEOUT, is_waiting).await;
    std::fs::write(test.dir().join("go"), "").unwrap();
    assert!(runner.wait().unwrap().success());
    test.api(1).succeed(&execution).await;
}
