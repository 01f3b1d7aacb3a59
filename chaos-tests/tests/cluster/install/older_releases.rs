//! This build opens the data of version 0.5 and earlier, but never runs beside their programs.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use conclave_chaos_tests::{Quiet, Scripted, TestCluster, package_dir, program, wait_for};
use conclave_net::{NodeIdentity, ServerTls};
use conclave_runtime::Tasks;
use conclave_types::CLUSTER_VERSION;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use super::rollback::wait_for_upgrade;
use super::upgrades::{install_script, release_script, start, start_with_script, wait_healthy};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Responds on a node's peer port like a release that has none of today's calls, and records their paths.
struct OldPeer {
    tasks: Tasks,
    paths: Arc<Mutex<BTreeSet<String>>>,
}

impl OldPeer {
    async fn start(test: &TestCluster, number: u8) -> Self {
        let node = test.cluster.node(number);
        let identity = NodeIdentity::load(&conclave_consensus::identity_dir(&node.data_dir)).unwrap();
        let address = format!("{}:8300", node.address).parse().unwrap();
        let listener = conclave_net::bind(address).await.unwrap();
        let paths = Arc::<Mutex<BTreeSet<String>>>::default();
        let recorded = Arc::clone(&paths);
        let router = axum::Router::new().fallback(async move |uri: http::Uri| {
            recorded.lock().insert(uri.path().to_owned());
            http::StatusCode::NOT_FOUND
        });
        let tasks = Tasks::new("old peer");
        let tls = ServerTls::for_peers_and_joiners(&identity).unwrap();
        conclave_net::serve(&tasks, "peers", listener, tls, router);
        Self { tasks, paths }
    }

    /// Stops the server, and returns the calls of the Raft service that it has received.
    async fn stop(self) -> Vec<String> {
        self.tasks.stop(TIMEOUT).await;
        let paths = self.paths.lock();
        let calls = paths.iter().filter_map(|path| path.split_once(".Raft/"));
        calls.map(|(_, call)| call.to_owned()).collect()
    }
}

/// Returns the hash of each file of a node, except for the lock file with the process ID.
fn file_hashes(test: &TestCluster, number: u8) -> BTreeSet<String> {
    let mut find = Command::new("find");
    find.arg(test.cluster.node(number).data_dir);
    find.args(["-type", "f", "!", "-name", "manager.lock", "-exec", "md5sum", "{}", "+"]);
    let output = find.output().unwrap();
    assert!(output.status.success());
    let listing = String::from_utf8_lossy(&output.stdout);
    listing.lines().map(str::to_owned).collect()
}

/// Starts a stopped node, which must name the running node 3, exit and change nothing.
async fn assert_start_changes_nothing(test: &TestCluster, number: u8) {
    let before = file_hashes(test, number);
    test.cluster.start(number).await.unwrap();
    wait_for("the exit of the manager", TIMEOUT, || async {
        test.cluster.manager(number).is_none().then_some(())
    })
    .await;
    let log = test.log(number);
    let refusal = log.lines().last().unwrap();
    let names_the_node = refusal.contains(&format!("node 3 at {}", test.cluster.node(3).address));
    assert!(refusal.contains("older release") && names_the_node, "{log}");
    let after = file_hashes(test, number);
    let changed: Vec<&String> = before.symmetric_difference(&after).collect();
    assert!(changed.is_empty(), "{changed:?}");
}

async fn start_two_nodes(test: &TestCluster) {
    tokio::join!(start(test, 1), start(test, 2));
    wait_for_upgrade(test, "upgraded_nodes", json!(["node1", "node2"])).await;
}

async fn assert_node_3_is_reported_and_the_others_serve(test: &TestCluster) {
    let cause = test.wait_for_cause(1, "older_release").await;
    assert!(cause.to_string().contains("runs on node3"), "{cause}");
    test.api(2).send("POST /tenants/beside-an-old-node", Value::Null).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_older_node_is_named_and_gets_no_raft_messages() {
    if !super::released::can_open_releases() {
        return;
    }
    let test = TestCluster::stopped_from_archive(&package_dir().join("released/5/cluster.tar.xz")).await;
    for number in 1..=3 {
        test.configure(number, "testing: {database_only: true}\n");
    }
    let old = OldPeer::start(&test, 3).await;
    assert_start_changes_nothing(&test, 1).await;
    assert_eq!(old.stop().await, ["Probe"]);

    start_two_nodes(&test).await;
    let old = OldPeer::start(&test, 3).await;
    assert_node_3_is_reported_and_the_others_serve(&test).await;
    // The upgrade cannot be undone any more, so the old node must not keep the majority from returning.
    test.stop(2).await;
    start(&test, 2).await;
    let calls = old.stop().await;
    let changes_state = |call: &String| ["Append", "Vote", "Snapshot"].iter().any(|name| call.contains(name));
    assert!(!calls.is_empty() && !calls.iter().any(changes_state), "{calls:?}");

    start(&test, 3).await;
    wait_for_upgrade(&test, "cluster_version", json!(CLUSTER_VERSION)).await;
    test.api(3).get("/tenants/beside-an-old-node").await;
}

fn install_this_build(dir: &Path) {
    install_script(dir, &format!("#!/bin/sh\nexec '{}' \"$@\"\n", program().display()));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of release 5: deploy/test --extended"]
async fn release_5_is_upgraded_only_while_all_its_nodes_are_stopped() {
    let (test, installation) = start_with_script(&release_script(5)).await;
    let dir = installation.path();
    let deployment = Scripted::create(&test.client(1), "app").await;
    deployment.run(&test.client(1), "echo kept > state").await;

    test.stop(2).await;
    install_this_build(dir);
    assert_start_changes_nothing(&test, 2).await;
    install_script(dir, &release_script(5));
    start(&test, 2).await;
    install_this_build(dir);
    // The removal of the first attempt's node rotates the members' keys.
    for _ in 0..3 {
        let refusal = test.cluster.join(4, &Map::new(), &Quiet).await.unwrap_err().to_string();
        assert!(refusal.contains("this node has not joined"), "{refusal}");
        wait_healthy(&test).await;
    }
    assert_eq!(test.status(1).await.unwrap()["nodes"].as_array().unwrap().len(), 3);

    test.cluster.down(false, &Quiet).await.unwrap();
    start_two_nodes(&test).await;
    install_script(dir, &release_script(5));
    test.cluster.start(3).await.unwrap();
    assert_node_3_is_reported_and_the_others_serve(&test).await;
    test.stop(3).await;
    install_this_build(dir);
    start(&test, 3).await;
    wait_for_upgrade(&test, "cluster_version", json!(CLUSTER_VERSION)).await;
    deployment
        .run_on_each(&test.client(3), &[1, 2, 3], "grep kept state")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of release 5: deploy/test --extended"]
async fn release_5_with_two_nodes_counts_its_learner_after_the_upgrade() {
    let (test, installation) = start_with_script(&release_script(5)).await;
    test.conclave(1, &["cluster", "remove", "node3"]).unwrap();
    let voters = |status: &Value| status["nodes"][0]["report"]["parts"]["raft"]["details"]["voters"].clone();
    test.wait_for_status(1, "one voter", |status| voters(status) == json!([1]))
        .await;
    test.cluster.down(false, &Quiet).await.unwrap();

    install_this_build(installation.path());
    tokio::join!(start(&test, 1), start(&test, 2));
    wait_for_upgrade(&test, "cluster_version", json!(CLUSTER_VERSION)).await;
    test.wait_for_status(1, "two voters", |status| voters(status) == json!([1, 2]))
        .await;
    test.api(2).send("POST /tenants/on-both", Value::Null).await;
}
