//! Central operations survive the loss of their manager, and are stopped before another node reruns them.

use std::path::PathBuf;
use std::time::Duration;

use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::suspended_processes::FrozenProcesses;
use conclave_chaos_tests::{ScriptRun, Scripted, TestCluster, call, database_only, wait_for};
use conclave_localcluster::Signal;
use conclave_runtime::process::{self, Process};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(120);

async fn wait_for_condition(description: &str, condition: impl Fn() -> bool) {
    wait_for(description, TIMEOUT, || async { condition().then_some(()) }).await;
}

/// An execution whose operation records each start, and waits until the test lets it continue.
struct GatedExecution {
    deployment: Scripted,
    name: String,
    execution: String,
    /// The common path prefix of the files through which the script and the test communicate.
    signals: PathBuf,
}

impl GatedExecution {
    /// Starts a shell script that logs, stores a runtime property and runs `last` after the wait.
    async fn shell(test: &TestCluster, via: u8, name: &str, last: &str) -> Self {
        let script = format!(
            "echo $0 | grep -o '/node./' >> SIGNALS.starts; echo before
            until [ -e SIGNALS.go ]; do sleep 0.1; done
            echo after; ctx instance runtime-properties done yes; {last}
            echo >> SIGNALS.ends"
        );
        Self::start(test, via, name, &script).await
    }

    /// Starts a Python script that does the same through Cloudify's library and the REST API.
    async fn python(test: &TestCluster, via: u8, name: &str) -> Self {
        let script = "import os, time
from cloudify import ctx
with open('SIGNALS.starts', 'a') as starts:
    starts.write('/%s/\\n' % os.environ['MANAGER_NAME'])
ctx.logger.info('<out> before')
while not os.path.exists('SIGNALS.go'):
    time.sleep(0.1)
ctx.logger.info('<out> after')
ctx.instance.runtime_properties['done'] = 'yes'
";
        Self::start(test, via, name, script).await
    }

    async fn start(test: &TestCluster, via: u8, name: &str, script: &str) -> Self {
        let client = test.client(via);
        let signals = test.dir().join(name);
        let deployment = Scripted::create(&client, name).await;
        let execution = deployment
            .start(&client, &script.replace("SIGNALS", signals.to_str().unwrap()))
            .await;
        let gated = Self {
            deployment,
            name: name.to_owned(),
            execution,
            signals,
        };
        wait_for_condition("the start of a script", || !gated.starts().is_empty()).await;
        gated
    }

    fn read(&self, signal: &str) -> String {
        std::fs::read_to_string(self.signals.with_extension(signal)).unwrap_or_default()
    }

    /// Returns the node of each start.
    fn starts(&self) -> Vec<u8> {
        self.read("starts")
            .lines()
            .map(|node| node[5..6].parse().unwrap())
            .collect()
    }

    fn proceed(&self) {
        std::fs::write(self.signals.with_extension("go"), "").unwrap();
    }

    async fn finish(&self, test: &TestCluster, via: u8) -> ScriptRun {
        self.proceed();
        Scripted::finish(&test.client(via), &self.execution).await
    }

    /// Checks that the operation started once, and that its log and its runtime property are complete.
    async fn assert_runs_once(&self, test: &TestCluster, via: u8) {
        let run = self.finish(test, via).await;
        if !run.succeeded || self.starts().len() != 1 {
            test.fail(&format!("{} started on {:?}:\n{}", self.name, self.starts(), run.log));
        }
        for line in ["<out> before", "<out> after"] {
            assert_eq!(
                run.log.lines().filter(|logged| *logged == line).count(),
                1,
                "{line} in {}",
                run.log
            );
        }
        let instances = get(test, via, &format!("node-instances?deployment_id={}", self.name)).await;
        assert_eq!(instances["items"][0]["runtime_properties"]["done"], "yes");
    }
}

async fn get(test: &TestCluster, via: u8, path: &str) -> Value {
    let client = test.client(via);
    let path = format!("/api/v3.1/{path}");
    wait_for("a response", TIMEOUT, || async {
        call(&client, "GET", &path, Value::Null).await.ok()
    })
    .await
}

async fn kill_manager(test: &TestCluster, node: u8) {
    test.cluster.manager(node).unwrap().kill().await.unwrap();
}

async fn restart(test: &TestCluster, node: u8) {
    test.cluster.start(node).await.unwrap();
    test.cluster
        .wait_healthy(node, TIMEOUT)
        .await
        .unwrap_or_else(|error| test.fail(&error));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_and_a_drain_repeat_no_operation() {
    let test = TestCluster::minimal(3).await;
    let operations = [
        GatedExecution::shell(&test, 1, "plain", "true").await,
        GatedExecution::shell(&test, 1, "files", "echo kept > state").await,
        GatedExecution::python(&test, 1, "python").await,
    ];
    let restarted = test.conclave(1, &["cluster", "restart", "--rolling"]);
    restarted.unwrap_or_else(|error| test.fail(&error));
    for operation in &operations {
        operation.assert_runs_once(&test, 1).await;
    }
    let check = "[ $(cat state) = kept ]";
    operations[1]
        .deployment
        .run_on_each(&test.client(1), &[1, 2, 3], check)
        .await;
    wait_for_condition("the exit of the former workers", || {
        (1..=3).all(|node| test.cluster.workers(node).len() == 1)
    })
    .await;

    let long_running = GatedExecution::shell(&test, 1, "long", "echo kept > state").await;
    let node = long_running.starts()[0];
    let name = format!("node{node}");
    let other = node % 3 + 1;
    test.conclave(other, &["cluster", "set-active", &name])
        .unwrap_or_else(|error| test.fail(&error));
    let timeout = test
        .conclave(other, &["cluster", "drain", &name, "--timeout", "2"])
        .unwrap_err();
    assert!(timeout.contains("timed out waiting for 1 operations"), "{timeout}");
    let status = test.conclave(other, &["status"]).unwrap();
    assert!(
        status["leader"]["name"] != name && status["database"]["primary"] != node,
        "{status}"
    );
    assert!(status["causes"].to_string().contains("cluster undrain"), "{status}");
    for _ in 0..12 {
        assert_ne!(
            operations[0].deployment.run(&test.client(node), "true").await.node,
            node
        );
    }
    // The drain must also wait while a result is being stored.
    let slow_results =
        "CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1.5); RETURN NEW; END';
        CREATE TRIGGER delay BEFORE UPDATE OF reply ON remote_tasks FOR EACH ROW EXECUTE FUNCTION delay()";
    let database = test.database(other);
    database.run(slow_results).await.unwrap();
    long_running.proceed();
    assert_eq!(
        test.conclave(other, &["cluster", "drain", &name]).unwrap()["drained"],
        name
    );
    let unfinished = format!(
        "SELECT count(*) FROM remote_tasks WHERE execution_id = '{}' AND reply IS NULL",
        long_running.execution
    );
    assert_eq!(database.run(&unfinished).await.unwrap(), ["0"]);
    database.run("DROP FUNCTION delay CASCADE").await.unwrap();
    test.cluster.kill(node);
    long_running.assert_runs_once(&test, other).await;
    long_running.deployment.run(&test.client(other), check).await;
    test.assert_status_matches_loss_of(node).await;
    test.conclave(other, &["cluster", "undrain", &name]).unwrap();
    restart(&test, node).await;
    long_running
        .deployment
        .run_on_each(&test.client(other), &[node], check)
        .await;
    let unknown = test.conclave(other, &["cluster", "drain", "node9"]).unwrap_err();
    assert!(unknown.contains("no node is named \"node9\""), "{unknown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_delivers_to_other_managers_when_its_own_is_dead_or_frozen() {
    let test = TestCluster::minimal(3).await;
    let python = GatedExecution::python(&test, 1, "python").await;
    let node = python.starts()[0];
    kill_manager(&test, node).await;
    python.assert_runs_once(&test, node % 3 + 1).await;
    wait_for_condition("the exit of the worker", || test.cluster.workers(node).is_empty()).await;
    restart(&test, node).await;

    let shell = GatedExecution::shell(&test, 1, "shell", "echo kept > state").await;
    let node = shell.starts()[0];
    let mut frozen = FrozenProcesses::default();
    frozen.freeze(test.cluster.manager(node).unwrap());
    shell.assert_runs_once(&test, node % 3 + 1).await;
    frozen.resume();
    // The resumed manager may not have noticed a failover yet, so another node must confirm that it has rejoined.
    for witness in [node % 3 + 1, node] {
        test.cluster.wait_healthy(witness, TIMEOUT).await.unwrap();
    }

    shell
        .deployment
        .run_on_each(&test.client(node), &[node], "[ $(ls) = state ]")
        .await;

    // The worker stores its files through another manager.
    let last = "head -c 2M /dev/urandom > packed; echo kept > state";
    let files = GatedExecution::shell(&test, 1, "files", last).await;
    let node = files.starts()[0];
    let other = node % 3 + 1;
    kill_manager(&test, node).await;
    files.assert_runs_once(&test, other).await;
    files
        .deployment
        .run_on_each(&test.client(other), &[other], "[ $(cat state) = kept ]")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_result_survives_a_reboot_and_a_crashed_or_hung_worker_is_replaced() {
    let test = TestCluster::minimal(1).await;
    let spooled = GatedExecution::start(
        &test,
        1,
        "spooled",
        "echo /node1/ >> SIGNALS.starts; until [ -e SIGNALS.go ]; do sleep 0.1; done; seq 3000; echo kept > state",
    )
    .await;
    test.stop(1).await;
    spooled.proceed();
    let workers = test.cluster.layout().node(1).data_dir().join("workers");
    wait_for_condition("the spooled result", || {
        let mut files = workers
            .read_dir()
            .unwrap()
            .flat_map(|worker| worker.unwrap().path().read_dir())
            .flatten();
        files.any(|file| {
            file.unwrap()
                .path()
                .extension()
                .is_some_and(|extension| extension == "result")
        })
    })
    .await;
    for worker in test.cluster.workers(1) {
        worker.kill().await.unwrap();
    }
    restart(&test, 1).await;
    assert!(spooled.finish(&test, 1).await.succeeded);
    assert_eq!(spooled.starts(), [1]);
    let events = get(
        &test,
        1,
        &format!("events?execution_id={}&_size=5000", spooled.execution),
    )
    .await;
    assert_eq!(events.to_string().matches("\"message\":\"<out> ").count(), 3000);
    spooled.deployment.run(&test.client(1), "[ $(cat state) = kept ]").await;

    let crashed = GatedExecution::shell(&test, 1, "crashed", "true").await;
    test.cluster
        .workers(1)
        .iter()
        .for_each(|worker| worker.signal(Signal::SIGKILL));
    let run = Scripted::finish(&test.client(1), &crashed.execution).await;
    assert!(
        !run.succeeded && run.log.contains("the management worker exited"),
        "{run:?}"
    );

    let hung = GatedExecution::shell(&test, 1, "hung", "true").await;
    test.cluster
        .workers(1)
        .iter()
        .for_each(|worker| worker.signal(Signal::SIGSTOP));
    let run = Scripted::finish(&test.client(1), &hung.execution).await;
    assert!(
        !run.succeeded && test.log(1).contains("is not responding; killing it"),
        "{run:?}"
    );

    // A worker that receives SIGTERM hands its operations back, which does not count as a failed attempt.
    let stopped = GatedExecution::shell(&test, 1, "stopped", "true").await;
    test.cluster
        .workers(1)
        .iter()
        .for_each(|worker| worker.signal(Signal::SIGTERM));
    wait_for_condition("the second start", || stopped.starts().len() == 2).await;
    assert!(stopped.finish(&test, 1).await.succeeded);
    assert_eq!(stopped.read("ends"), "\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_off_worker_stops_its_operation_before_another_node_repeats_it() {
    let Some(hosts) = Hosts::new(3) else { return };
    let test = TestCluster::on_hosts(&hosts, 2048, database_only()).await;
    // The ticks come from a process outside the script's process group.
    let script = "echo $(ctx --json-output resume) >> SIGNALS.resume
        node=$(echo $0 | grep -o '/node./'); echo $node >> SIGNALS.starts; echo $$ >> SIGNALS.pids
        timeout 600 sh -c 'until [ -e SIGNALS.go ]; do echo $0 >> SIGNALS.ticks; sleep 0.1; done' $node";
    let operation = GatedExecution::start(&test, 1, "ticking", script).await;
    let first = operation.starts()[0];
    let is_suspended = |attempt: usize| {
        let pids = operation.read("pids");
        let status = std::fs::read_to_string(format!("/proc/{}/status", pids.lines().nth(attempt)?));
        Some(status.ok()?.contains("(stopped)"))
    };
    hosts.isolate(first);
    wait_for_condition("the second start", || operation.starts().len() == 2).await;
    assert_eq!(is_suspended(0), Some(true));
    let second = operation.starts()[1];
    let tick = |node| format!("/node{node}/");
    wait_for_condition("ticks of the second attempt", || {
        operation.read("ticks").matches(&tick(second)).count() > 5
    })
    .await;
    test.assert_status_matches_writes(&[second], &[first]).await;
    hosts.heal();
    wait_for_condition("the end of the first attempt", || is_suspended(0).is_none()).await;
    let ticks = operation.read("ticks");
    assert!(
        ticks.rfind(&tick(first)) < ticks.find(&tick(second)),
        "the attempts overlapped"
    );
    test.cluster.wait_healthy(first, TIMEOUT).await.unwrap();

    // Without a quorum no other node can repeat the operation, so it continues afterwards.
    (1..=3).for_each(|node| hosts.isolate(node));
    wait_for_condition("the suspension", || is_suspended(1) == Some(true)).await;
    hosts.heal();
    let run = operation.finish(&test, second).await;
    assert!(
        run.succeeded && run.log.contains(&format!("interrupted on node{first}")),
        "{run:?}"
    );
    assert_eq!(operation.starts(), [first, second]);
    assert_eq!(operation.read("resume"), "false\ntrue\n");
}

/// Returns a node's workers and all of their descendants, parents first.
fn worker_processes(test: &TestCluster, node: u8) -> Vec<Process> {
    let mut processes = test.cluster.workers(node);
    let mut next = 0;
    while let Some(parent) = processes.get(next).map(|process| process.pid) {
        processes.extend(process::find(|process| process.parent() == Some(parent)));
        next += 1;
    }
    processes
}

/// systemd stops the manager, and then signals all remaining processes together. They continue in any order.
#[tokio::test(flavor = "multi_thread")]
async fn an_orderly_shutdown_of_the_machine_fails_no_operation() {
    let test = TestCluster::minimal(1).await;
    let trapping = "trap 'exit 0' TERM HUP; echo /node1/ >> SIGNALS.starts
        until [ -e SIGNALS.go ]; do sleep 0.1 || true; done; ctx instance runtime-properties done yes";
    for is_worker_last in [true, false] {
        let operations = [
            GatedExecution::shell(&test, 1, &format!("shell-{is_worker_last}"), "true").await,
            GatedExecution::python(&test, 1, &format!("python-{is_worker_last}")).await,
            GatedExecution::start(&test, 1, &format!("trapping-{is_worker_last}"), trapping).await,
        ];
        test.stop(1).await;
        let mut processes = worker_processes(&test, 1);
        if is_worker_last {
            processes.reverse();
        }
        for signal in [Signal::SIGSTOP, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGCONT] {
            processes.iter().for_each(|process| process.signal(signal));
        }
        wait_for_condition("the exit of all processes", || {
            !processes.iter().any(Process::is_running)
        })
        .await;
        restart(&test, 1).await;
        for operation in &operations {
            let run = operation.finish(&test, 1).await;
            assert!(
                run.succeeded && operation.starts() == [1, 1],
                "{}: {run:?}",
                operation.name
            );
            let instances = get(&test, 1, &format!("node-instances?deployment_id={}", operation.name)).await;
            assert_eq!(instances["items"][0]["runtime_properties"]["done"], "yes");
        }
    }
}
