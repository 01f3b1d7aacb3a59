//! Commands that discard data or change the members are refused without evidence, and recorded with it.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::hosts::{Hosts, address, on_three_hosts};
use conclave_chaos_tests::resources::run_files_command;
use conclave_chaos_tests::{TestCluster, call, poll_until, wait_for};
use conclave_consensus::{IrreversibleStep, StepKind};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const RECOVER: &[&str] = &["cluster", "recover", "--i-have-lost-the-majority"];
const FILE: &str = "global-resources/only-copy";

/// Waits until the history has at least `count` steps of a kind, and returns their texts.
pub(crate) async fn wait_for_steps(test: &TestCluster, number: u8, kind: &str, count: usize) -> Vec<String> {
    let history = async || test.client(number).get_status("/v1/cluster/history").await;
    let recorded = || async {
        let page = history().await.ok()?;
        let steps = page["items"].as_array()?.iter().filter(|event| event["step"] == kind);
        let texts: Vec<String> = steps.map(|event| event["text"].to_string()).collect();
        (texts.len() >= count).then_some(texts)
    };
    match poll_until(TIMEOUT, recorded).await {
        Some(texts) => texts,
        None => test.fail(&format!("the history lacks {kind}: {:?}", history().await)),
    }
}

#[track_caller]
fn assert_refused(result: Result<Value, String>, reason: &str) {
    assert!(
        result.as_ref().is_err_and(|error| error.contains(reason)),
        "expected {reason:?}: {result:?}"
    );
}

async fn retry_command(test: &TestCluster, number: u8, arguments: &[&str]) {
    let attempt = || async {
        tokio::time::sleep(RETRY_DELAY).await;
        test.conclave(number, arguments).ok()
    };
    if poll_until(TIMEOUT, attempt).await.is_none() {
        test.fail(&format!("{arguments:?}: {:?}", test.conclave(number, arguments)));
    }
}

fn spare_dir(test: &TestCluster) -> PathBuf {
    test.dir().join("spare")
}

/// Runs a command on the third host, with a spare data directory and the name of node2.
fn run_on_spare(test: &TestCluster, arguments: &[&str]) -> Result<Value, String> {
    run_with_config(test, arguments, |config| {
        config.data_dir = spare_dir(test);
        config.node.name = "node2".into();
    })
}

/// Runs a command on the third host, with a changed copy of its configuration.
fn run_with_config(
    test: &TestCluster,
    arguments: &[&str],
    change: impl FnOnce(&mut conclave_config::NodeConfig),
) -> Result<Value, String> {
    let mut config = conclave_config::load(&test.cluster.layout().node(3).config_file()).unwrap();
    change(&mut config);
    let file = test.dir().join("spare.yaml");
    std::fs::write(&file, json!(config).to_string()).unwrap();
    let mut command = test.cluster.command(3);
    let output = command
        .args(arguments)
        .args(["--json", "--config"])
        .arg(file)
        .output()
        .unwrap();
    if output.status.success() {
        return Ok(serde_json::from_slice(&output.stdout).unwrap());
    }
    Err(String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Runs the offline commands on the host of the stopped node3, while the other nodes have a quorum.
fn check_offline_commands(test: &TestCluster) {
    assert_refused(test.conclave(3, RECOVER), "the majority is not lost");
    let in_place = ["backup", "restore", "--give-up-other-nodes", "--replace-database"];
    let section = serde_json::from_value(json!({"target": test.dir()})).unwrap();
    let restored = run_with_config(test, &in_place, |config| config.backup = Some(section));
    assert_refused(restored, "the cluster is still running");

    let spare = spare_dir(test);
    let original = test.cluster.node(2).data_dir;
    std::fs::create_dir(&spare).unwrap();
    let copied = Command::new("cp")
        .current_dir(original)
        .args(["-a", "identity", "raft"])
        .arg(&spare)
        .status();
    assert!(copied.unwrap().success());
    let clone_address = format!("node2={}", address(3));
    let unused_address = format!("node3={}", address(4));
    let moved = run_on_spare(test, &["cluster", "set-addresses", &clone_address, &unused_address]);
    assert_refused(moved, "node2 is still running");
    assert!(!spare.join("identity/addresses.json").exists());

    let created = test.conclave(1, &["cluster", "join-token", "create"]).unwrap();
    let peer = address(1).to_string();
    let join = [
        "cluster",
        "join",
        "--token",
        created["token"].as_str().unwrap(),
        "--peer",
        &peer,
    ];
    std::fs::remove_dir_all(spare.join("identity")).unwrap();
    assert_refused(run_on_spare(test, &["cluster", "init"]), "the data of an earlier node");
    assert_refused(run_on_spare(test, &join), "the data of an earlier node");
    std::fs::remove_dir_all(&spare).unwrap();
    assert_refused(run_on_spare(test, &join), "is named \"node2\" already");

    let backup = test.dir().join("state.backup").display().to_string();
    test.conclave(1, &["cluster", "backup", &backup]).unwrap();
    assert_refused(
        run_on_spare(test, &["cluster", "restore", &backup]),
        "the cluster is still running",
    );
    run_on_spare(test, &["cluster", "restore", &backup, "--rehearsal"]).unwrap();
}

/// Tries to remove node1, which has the only copy of a file. The attempts run concurrently, because each one waits.
async fn check_removals(test: &TestCluster) {
    const REASON: &str = "the only copy of some files";
    let runtime = tokio::runtime::Handle::current();
    let client = test.client(2);
    std::thread::scope(|scope| {
        scope.spawn(|| assert_refused(test.conclave(1, &["cluster", "leave"]), REASON));
        scope.spawn(|| assert_refused(test.conclave(2, &["cluster", "remove", "node1"]), REASON));
        scope.spawn(|| {
            let response = runtime.block_on(call(&client, "DELETE", "/api/v3.1/cluster/nodes/node1", Value::Null));
            assert_refused(response, REASON);
        });
    });
    let response = test.consul(2).delete("/v1/operator/raft/peer?id=1").await;
    assert!(format!("{response:?}").contains(REASON), "{response:?}");
}

async fn refuse_and_record(test: &TestCluster, hosts: &Hosts) {
    let stored = run_files_command(test, 1, &["put", "-", FILE], b"vm-42");
    assert!(stored.status.success(), "{stored:?}");
    test.stop(3).await;
    check_offline_commands(test);
    assert_refused(
        test.conclave(1, &["database", "rebuild", "node2"]),
        "too few other nodes",
    );
    for action in ["first reset", "second reset"] {
        let step = IrreversibleStep::new(StepKind::BrokerReset, "node3", action, "the test queued it");
        step.queue(&test.cluster.node(3).data_dir).unwrap();
    }
    test.stop(2).await;
    assert_refused(test.conclave(3, RECOVER), "the majority may not be lost");

    hosts.block(1, "input", "tcp dport 22000");
    for number in [2, 3] {
        for dir in ["files", "resources"] {
            std::fs::remove_dir_all(test.cluster.node(number).data_dir.join(dir)).unwrap();
        }
        test.cluster.start(number).await.unwrap();
    }
    retry_command(test, 2, &["cluster", "set-active", "node2"]).await;
    let has_standby = |status: &Value| {
        let server = &status["nodes"][2]["report"]["parts"]["postgres"]["details"];
        server["streaming"] == true && server["timeline"] == status["database"]["timeline"]
    };
    test.wait_for_status(2, "node3 to follow the new primary", has_standby)
        .await;
    check_removals(test).await;

    hosts.unblock(1);
    retry_command(test, 1, &["cluster", "leave"]).await;
    let has_exited = || async { test.cluster.manager(1).is_none().then_some(()) };
    wait_for("the manager that left to exit", TIMEOUT, has_exited).await;
    assert_eq!(run_files_command(test, 2, &["cat", FILE], b"").stdout, b"vm-42");
    assert_refused(test.conclave(1, RECOVER), "did not accept this node");
    for (kind, count, last_text) in [
        ("node_admitted", 2, "a valid join token"),
        ("broker_reset", 2, "second reset"),
        ("node_removed", 1, "all files are stored on node"),
    ] {
        let texts = wait_for_steps(test, 2, kind, count).await;
        assert!(
            texts.len() == count && texts[count - 1].contains(last_text),
            "{texts:?}"
        );
    }
    // The first two joins change the voters in one step or in two.
    wait_for("the record of the last change of the voters", TIMEOUT, || async {
        let texts = wait_for_steps(test, 2, "voters_changed", 2).await;
        texts
            .last()?
            .contains("from node1, node2, node3 to node2, node3")
            .then_some(())
    })
    .await;
}

#[test]
fn irreversible_commands_are_refused_without_evidence_and_recorded_with_it() {
    on_three_hosts(json!({}), refuse_and_record);
}
